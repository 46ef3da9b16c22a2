"""Verify the reason for which a node gave up an honest group, against what really happened in the swarm."""

from collections.abc import Iterator

from p2prl.groups.outcomes import REMOVED, SCREENED_OUT, UNDONE
from p2prl.records import Hash, Version
from p2prl.step_records import RESTORED_STEP
from p2prl.versions.chain.manifest import short_id
from tests.sim.scenarios import BadJudge, Remove, Scenario
from tests.sim.trace import GivenUp, Recorder


def false_reasons(recorder: Recorder, scenario: Scenario) -> Iterator[GivenUp]:
    """A worker may repeat the reason that a learner gave before."""
    stated = set[tuple[Hash, str]]()
    for each in recorder.given_up:
        is_repeated = each.node == recorder.made[each.group].node and (each.group, each.reason) in stated
        if not is_repeated and not _is_true(each, recorder, scenario):
            yield each
        stated.add((each.group, each.reason))


def _is_true(end: GivenUp, recorder: Recorder, scenario: Scenario) -> bool:
    made = recorder.made[end.group]
    if end.reason == "too_old":
        ages = [_distance(recorder, end.head, version) for version in made.versions]
        goes_back = scenario.learning.is_dictated and any(version.step < made.step for version in made.versions)
        is_on_lost_branch = not end.knows_versions and not set(made.versions) <= _ancestry(recorder, end.head)
        return max(ages) > scenario.learning.max_age or goes_back or is_on_lost_branch
    if end.reason == "unknown_version":
        return not end.knows_versions
    if end.reason == "weights_gone":
        return scenario.learning.is_dictated and not end.has_weights
    if end.reason == "unscored":  # an outage of the whole judge must cost no group
        faults = (each for each in scenario.events if isinstance(each, BadJudge) and each.fails_one_in > 1)
        return any(each.at <= end.at and each.fails(made.prompt_index) for each in faults)
    if end.reason == "unknown_host":
        removals = (each for each in scenario.events if isinstance(each, Remove) and each.at <= end.at)
        return any(each.node in scenario.learning.scorers for each in removals)
    if end.reason == REMOVED:
        return any(
            isinstance(each, Remove) and each.at <= end.at and each.node == made.node for each in scenario.events
        )
    if end.reason == UNDONE:
        manifests = (each.manifest for each in recorder.published.values())
        return any(RESTORED_STEP in each.metrics and made.step < each.version.step for each in manifests)
    if end.reason == SCREENED_OUT:
        listed = (name for version in recorder.published.values() for name in version.manifest.screened_out)
        return short_id(end.group) in map(short_id, listed)
    return False


def _distance(recorder: Recorder, head: Version, version: Version) -> int:
    """Count the versions between the two, through their common ancestor."""
    return len(_ancestry(recorder, head) ^ _ancestry(recorder, version))


def _ancestry(recorder: Recorder, version: Version) -> set[Version]:
    parents = {each.manifest.version: each.manifest.parent for each in recorder.published.values()}
    found = {version}
    while version in parents:
        version = parents[version]
        found.add(version)
    return found

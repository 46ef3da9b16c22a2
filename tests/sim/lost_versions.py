"""Compare the versions that nodes really gave up with what they report, and with the owner's removals."""

from collections.abc import Iterator

from p2prl.node.notices import branch_notices
from tests.sim.swarm import Swarm
from tests.sim.trace import Switch

SEVERAL = 3


def losses_of(swarm: Swarm, number: int) -> list[Switch]:
    return [each for each in swarm.recorder.switches if each.node == number and len(each.lost) >= SEVERAL]


def was_left_behind(swarm: Swarm, number: int) -> bool:
    """Whether a successor lacks several versions of the node's first recipe, at steps whose ancestors it names."""
    life = swarm.lives[number]
    recorder = swarm.recorder
    start = life.context.recipe.start
    own = recorder.ancestry(life.stores.versions.table.head(swarm.world.recipe.swarm_id))
    starts = (name for name, each in recorder.published.items() if each.manifest.version.hash == start.hash)
    if not life.context.recipe.is_successor:
        return False
    num_named = len(life.context.lineage.path_to(life.context.swarm)[0].record.ancestors)
    lacking = own.keys() - recorder.ancestry(next(starts, b""))
    return sum(recorder.published[name].manifest.version.step > start.step - num_named for name in lacking) >= SEVERAL


def unreported(swarm: Swarm) -> Iterator[str]:
    """A loss needs its number in the log, a notice, and its last version on the disk, unless the versions came back."""
    recorder = swarm.recorder
    for number, life in swarm.lives.items():
        lines = [line for line in recorder.lines if line.node == number]
        kept = {branch.head for branch in life.stores.versions.dropped.branches if branch.is_kept}
        for loss in losses_of(swarm, number):
            last = recorder.published[loss.lost[0]].manifest.version
            later = (each for each in recorder.switches if each.node == number and each.at >= loss.at)
            is_settled = loss.swarm != life.context.swarm or any(loss.lost[0] in each.gained for each in later)
            is_settled |= swarm.now - loss.at > branch_notices.DAY_S - branch_notices.POLL_S
            is_logged = any(
                line.values.get("last") == str(last) and line.values["num_versions"] >= len(loss.lost) for line in lines
            )
            has_no_deltas = swarm.places[number].has_lost_deltas
            is_logged |= has_no_deltas and any(line.values.get("code") == "versions_lost" for line in lines)
            is_kept = last in kept or (kept and swarm.scenario.cache_bytes) or has_no_deltas
            if not is_logged or not (is_settled or (is_kept and branch_notices.DROPPED in life.context.log.notices)):
                yield f"{loss.at:.0f} s: node {number} lost {len(loss.lost)} versions, up to {last}"
        is_told = any(line.values.get("code") == branch_notices.LEFT_BEHIND for line in lines)
        if swarm.scenario.is_invite_only and number and was_left_behind(swarm, number) and not is_told:
            yield f"the successor lacks versions of node {number}"


def replaced_by_removed(swarm: Swarm) -> Iterator[str]:
    for loss in losses_of(swarm, 0):
        for version in map(swarm.recorder.published.get, loss.gained):
            since, until = swarm.removals.get(version.node, (0, 0))
            if since < version.at < until:
                yield f"{loss.at:.0f} s: the owner lost {len(loss.lost)} versions to node {version.node}"

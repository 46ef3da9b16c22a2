"""The report of versions on the disk agrees with what is deleted."""

from hypothesis import given
from hypothesis import strategies as st

from p2prl.records import Content, Manifest, Roster, RosterLearner
from p2prl.versions.chain.publish_plan import KEYFRAME
from p2prl.versions.chain.retention import DiskUsage, RetentionRules
from p2prl.versions.disk_report import CHAIN, GARBAGE, NEWEST, OLDER, PULLED, Files, make_disk_report
from tests import factories

STATE = 1000
BASE = factories.version(0)


def delta(step: int, num_bytes: int = 10) -> Content:
    return factories.content(b"delta %d" % step, num_bytes, factories.version(step - 1))


def chain(length: int, keyframes: frozenset[int]) -> list[Manifest]:
    """The newest first."""
    made = []
    for step in range(length, 0, -1):
        contents = (factories.keyframe(step),) if step == 1 else (delta(step),)
        contents += (factories.keyframe(step),) if step in keyframes and step > 1 else ()
        made.append(factories.manifest(step, contents=contents))
    return made


def held(manifests: list[Manifest], states: tuple[int, ...]) -> DiskUsage:
    """All deltas, and the states of these steps."""
    deltas = {
        each.content_hash: each.content_bytes for one in manifests for each in one.contents if each.kind == "delta"
    }
    return DiskUsage({factories.version(step).hash: STATE for step in states}, deltas)


def test_each_version_has_a_reason() -> None:
    manifests = chain(30, frozenset({1, 10, 20}))
    found = make_disk_report(
        manifests, held(manifests, (1, 10, 20, 25, 30)), RetentionRules(max_age=4, budget=10**9), BASE
    )
    kept = {each.version.step: each.kept for each in found.versions}
    assert (kept[30], kept[20], kept[10]) == (NEWEST, KEYFRAME, KEYFRAME)
    assert (kept[28], kept[21], kept[25], kept[5]) == (OLDER, CHAIN, CHAIN, GARBAGE)
    assert kept[1] == GARBAGE  # a third keyframe
    first = found.versions[0]
    assert (first.state_bytes, first.held_bytes, first.parts[0].base_step) == (STATE, STATE + 10, 29)
    keyframe = found.versions[10]
    assert keyframe.held_bytes == STATE + 10  # the keyframe is the state file
    assert [part.is_held for part in keyframe.parts] == [True, True]


def test_a_branch_that_the_founder_revoked_is_not_waited_for() -> None:
    branch = chain(3, frozenset({1}))
    learners = (RosterLearner(peer_id=branch[0].learner, expires_at=2**40),)

    def awaited(roster):
        return make_disk_report([], DiskUsage({}, {}), RetentionRules(4, 10**9), BASE, branch, roster).awaited

    assert awaited(Roster(number=1, learners=learners)).version == branch[0].version
    assert awaited(Roster(number=2, learners=())) is None
    assert awaited(Roster(number=2, learners=learners, since=2)) is None


def test_unknown_files_are_counted() -> None:
    manifests = chain(2, frozenset({1}))
    found = make_disk_report(manifests, DiskUsage({bytes(32): 7}, {bytes(32): 5}), RetentionRules(4, 10**9), BASE)
    assert found.others == Files(2, 12) and found.awaited is None and found.num_bytes == 12
    assert [each.kept for each in found.versions] == ["", ""]
    assert make_disk_report([], DiskUsage({}, {}), RetentionRules(4, 10**9), BASE).versions == ()


def test_the_version_that_a_newcomer_waits_for_is_reported() -> None:
    """On its disk are two deltas of the path, half of the keyframe, and an unknown file."""
    ahead = chain(30, frozenset({10, 20}))[:-1]  # nothing leads to the first
    deltas = {delta(step).content_hash: 10 for step in (21, 22, 3)}
    keyframe = next(content for content in ahead[10].contents if content.kind == "anchor")
    here = DiskUsage({}, deltas | {bytes(32): 7}, {keyframe.content_hash: keyframe.content_bytes // 2})
    found = make_disk_report([], here, RetentionRules(4, 10**9), BASE, ahead)
    assert found.versions == () and found.others == Files(1, 7)
    assert found.ahead == Files(4, 30 + keyframe.content_bytes // 2), "they belong to known versions"
    awaited = found.awaited
    assert awaited is not None and awaited.version == ahead[0].version
    assert awaited.total == Files(11, keyframe.content_bytes + 100) and awaited.whole == Files(2, 20)
    assert awaited.here_bytes == 20 + keyframe.content_bytes // 2
    assert make_disk_report(ahead[:1], here, RetentionRules(4, 10**9), BASE, ahead[1:]).awaited is None, (
        "the newest is here"
    )


def test_what_a_peer_downloads_is_kept() -> None:
    manifests = chain(30, frozenset({1, 10, 20}))
    needs = RetentionRules(max_age=4, budget=10**9, pulled=frozenset({delta(5).content_hash}))
    kept = {
        each.version.step: each.kept
        for each in make_disk_report(manifests, held(manifests, (10, 20, 30)), needs, BASE).versions
    }
    assert (kept[4], kept[5], kept[6], kept[20]) == (GARBAGE, PULLED, CHAIN, KEYFRAME)


@given(
    length=st.integers(1, 40),
    keyframes=st.frozensets(st.integers(1, 40)),
    states=st.sets(st.integers(1, 40)),
    max_age=st.integers(1, 50),
    budget=st.integers(0, 5000),
)
def test_the_reason_agrees_with_what_is_deleted(length, keyframes, states, max_age, budget) -> None:
    manifests = chain(length, keyframes)
    here = held(manifests, tuple(sorted(step for step in states if step <= length)))
    found = make_disk_report(manifests, here, RetentionRules(max_age, budget), BASE)
    for each in found.versions:
        names = {delta(each.version.step).content_hash} & here.contents.keys()
        lost = (not each.state_bytes or each.version.hash in found.garbage.states) and names <= found.garbage.contents
        assert (each.kept in ("", GARBAGE)) == lost

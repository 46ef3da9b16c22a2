"""The cheapest path to a version, what is published with the next one, what is deleted."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.records import Content, Manifest, Version
from p2prl.runtime.codec import content_hash
from p2prl.versions.chain import download_plan, publish_plan, retention
from p2prl.versions.chain.download_plan import Path, WeightSource
from p2prl.versions.chain.publish_plan import NextContents
from p2prl.versions.chain.retention import DiskUsage, Garbage, RetentionRules
from tests import factories
from tests.factories import BASE, version

STATE_BYTES = 1000
EVERYTHING = RetentionRules(max_age=0, budget=2**60)


def content(name: str, num_bytes: int, base: Version | None = None) -> Content:
    return factories.content(name.encode(), num_bytes, base)


def delta(step: int, num_bytes: int = 100, base: int | None = None) -> Content:
    since = step - 1 if base is None else base
    return content(f"delta {since} {step}", num_bytes, version(since))


def keyframe(step: int, num_bytes: int = STATE_BYTES) -> Content:
    return content(f"anchor {step}", num_bytes)


def chain_of(*contents: tuple[Content, ...]) -> list[Manifest]:
    """Versions 1, 2 ... with these contents, the newest first."""
    return [factories.manifest(step, contents=some) for step, some in enumerate(contents, 1)][::-1]


def path_to(step: int, manifests: list[Manifest], *states: int, contents=(), without=()) -> Path | None:
    names = {content.content_hash for content in contents}, {content.content_hash for content in without}
    return download_plan.cheapest_path(
        version(step), download_plan.sources_of(manifests), {version(s).hash for s in states}, *names
    )


# -- the cheapest path ----------------------------------------------------------------------------------------------


def test_a_follower_takes_the_delta_and_a_newcomer_the_anchor_with_later_deltas() -> None:
    manifests = chain_of((keyframe(1),), (delta(2),), (delta(3), keyframe(3)), (delta(4),), (delta(5),))
    assert path_to(5, manifests, 4) == Path(
        version(4), (WeightSource(version(5), delta(5), factories.identity(0).peer_id),), 100
    )
    joining = path_to(5, manifests)
    assert joining is not None
    assert [source.content for source in joining.sources] == [keyframe(3), delta(4), delta(5)]
    assert (joining.base, joining.num_bytes) == (None, STATE_BYTES + 200)


def test_a_cumulative_delta_is_taken_when_it_is_cheaper() -> None:
    manifests = chain_of((keyframe(1),), (delta(2),), (delta(3),), (delta(4), delta(4, 150, base=1)), (delta(5),))
    behind = path_to(5, manifests, 1)
    assert behind is not None
    assert [source.content for source in behind.sources] == [delta(4, 150, base=1), delta(5)]
    near = path_to(5, manifests, 1, 3)
    assert near is not None
    assert [source.content for source in near.sources] == [delta(4), delta(5)]


def test_contents_on_the_disk_cost_nothing_and_failed_ones_are_not_used() -> None:
    manifests = chain_of((keyframe(1),), (delta(2),), (delta(3), keyframe(3)))
    held = path_to(3, manifests, 1, contents=[delta(2), delta(3)])
    assert held is not None and held.num_bytes == 0 and held.base == version(1)
    other = path_to(3, manifests, 1, without=[delta(3)])
    assert other is not None and [source.content for source in other.sources] == [keyframe(3)]
    assert path_to(3, manifests, 1, without=[delta(2), keyframe(3)]) is None
    assert path_to(3, manifests, 3) == Path(version(3), (), 0)
    assert path_to(9, manifests, 1) is None


def test_half_an_anchor_costs_the_other_half() -> None:
    manifests = chain_of((keyframe(1),), (delta(2, 300),), (delta(3, 300), keyframe(3)))
    ways, parts = download_plan.sources_of(manifests), {keyframe(1).content_hash: 700}
    fresh, begun = (
        download_plan.cheapest_path(version(3), ways, set()),
        download_plan.cheapest_path(version(3), ways, set(), parts=parts),
    )
    assert fresh is not None and begun is not None
    assert ([source.content for source in fresh.sources], fresh.num_bytes) == ([keyframe(3)], STATE_BYTES)
    assert [source.content for source in begun.sources] == [keyframe(1), delta(2, 300), delta(3, 300)]
    assert begun.num_bytes == STATE_BYTES - 700 + 600


def test_a_wrong_source_bars_its_content_only_for_that_version() -> None:
    shared = delta(3, base=1)
    manifests = chain_of((keyframe(1),), (delta(2),), (shared,))
    ways = download_plan.sources_of(manifests)
    (way,) = ways[version(3)]
    other = msgspec.structs.replace(way, version=version(9))
    ways[version(9)] = (other,)
    states = {version(1).hash}
    assert download_plan.cheapest_path(version(9), ways, states, bad_sources={other.id}) is None
    found = download_plan.cheapest_path(version(3), ways, states, bad_sources={other.id})
    assert found is not None and found.sources == (way,)


def test_versions_with_the_same_weights_share_a_state() -> None:
    same = msgspec.structs.replace(version(2), term=7)
    found = download_plan.cheapest_path(same, {}, {version(2).hash}, frozenset())
    assert found == Path(same, (), 0)


@st.composite
def webs(draw: st.DrawFn) -> tuple[list[Manifest], set[int], set[int]]:
    """Versions with any contents, even deltas from versions that nobody has; steps whose state or delta is on the disk."""
    num = draw(st.integers(1, 7))
    manifests = []
    for step in range(1, num + 1):
        bases = draw(st.lists(st.none() | st.integers(0, step - 1), min_size=1, max_size=3, unique=True))
        sizes = [draw(st.integers(1, 50)) for _ in bases]
        pairs = zip(bases, sizes, strict=True)
        ways = [keyframe(step, size) if base is None else delta(step, size, base) for base, size in pairs]
        manifests.append(factories.manifest(step, contents=tuple(ways)))
    return manifests, draw(st.sets(st.integers(1, num))), draw(st.sets(st.integers(0, num)))


def all_costs(target: Version, ways: dict[Version, tuple[WeightSource, ...]], states: set[bytes], contents: set[bytes]):
    """Costs of all paths."""
    if target.hash in states:
        yield 0
        return
    for way in ways.get(target, ()):
        cost = 0 if way.content.content_hash in contents else way.content.content_bytes
        rest = [0] if way.content.base is None else all_costs(way.content.base, ways, states, contents)
        yield from (cost + more for more in rest)


@given(webs())
def test_no_path_is_cheaper(web) -> None:
    manifests, held_steps, fetched = web
    ways, target = download_plan.sources_of(manifests), manifests[-1].version
    states = {version(step).hash for step in held_steps}
    contents = {m.contents[0].content_hash for m in manifests if m.version.step in fetched}
    found = download_plan.cheapest_path(target, ways, states, contents)
    costs = list(all_costs(target, ways, states, contents))
    if found is None:
        assert costs == []
        return
    assert found.num_bytes == min(costs)
    assert found.num_bytes == sum(
        w.content.content_bytes for w in found.sources if w.content.content_hash not in contents
    )
    if found.base is not None:
        assert found.base.hash in states
    ends = [found.base, *(way.version for way in found.sources)]
    assert [way.content.base for way in found.sources] == ends[:-1]
    assert ends[-1] == target


def test_a_long_chain_is_searched_quickly() -> None:
    manifests = chain_of(*[(delta(step),) for step in range(1, 3001)])
    found = path_to(3000, manifests, 0)
    assert found is not None and len(found.sources) == 3000


def test_a_newcomer_takes_no_deltas_that_others_have_deleted() -> None:
    """Each delta is 1 % of a state, so that those since version 0 cost less than a keyframe until version 100."""
    manifests: list[Manifest] = []
    states: dict[bytes, int] = {}
    contents: dict[bytes, int] = {}
    num_from_base = 0
    for step in range(1, 90):
        due = publish_plan.to_publish(manifests, BASE, STATE_BYTES)
        deltas = [delta(step, 10 if base.step == step - 1 else 60, base.step) for base in due.bases]
        manifests.insert(0, factories.manifest(step, contents=(*deltas, *([keyframe(step)] if due.keyframe else []))))
        states[version(step).hash] = STATE_BYTES
        contents |= {each.content_hash: each.content_bytes for each in deltas}
        garbage = retention.find_garbage(
            manifests, DiskUsage(states, contents), RetentionRules(max_age=16, budget=2**60)
        )
        states = {name: size for name, size in states.items() if name not in garbage.states}
        contents = {name: size for name, size in contents.items() if name not in garbage.contents}
        path = download_plan.cheapest_path(version(step), download_plan.sources_of(manifests), {BASE.hash})
        assert path is not None
        for source in path.sources:
            is_keyframe = source.content.base is None
            is_here = source.version.hash in states if is_keyframe else source.content.content_hash in contents
            assert is_here, f"nobody has the {source.content.kind} of version {source.version.step} at version {step}"
        num_from_base += path.base is not None
    assert 50 < num_from_base < 60, "until the second anchor, deltas since version 0 are cheapest"


def test_a_newcomer_takes_old_deltas_when_there_is_nothing_else() -> None:
    contents = [(delta(step, 10), *([keyframe(step)] if step in (3, 6) else [])) for step in range(1, 9)]
    path = path_to(8, chain_of(*contents), 0, without=[keyframe(3), keyframe(6)])
    assert path is not None and len(path.sources) == 8


def test_the_deltas_since_a_state_that_was_downloaded_lately_are_taken() -> None:
    """Peers keep them for a slow node, see `recent_uploads.py`."""
    contents = [(delta(step, 10), keyframe(step)) for step in range(1, 9)]
    path = path_to(8, chain_of(*contents), 0, 2)
    assert path is not None and (path.base, len(path.sources)) == (version(2), 6)


# -- what to publish ------------------------------------------------------------------------------------------------


def test_anchors_and_cumulative_deltas_come_when_they_are_due() -> None:
    manifests: list[Manifest] = []
    seen = []
    for step in range(1, 80):
        wanted = publish_plan.to_publish(manifests, BASE, STATE_BYTES)
        assert wanted.bases[0] == version(step - 1)
        seen.append((step, wanted.keyframe, wanted.bases[1:]))
        ways = [delta(step, 10), *([keyframe(step)] if wanted.keyframe else [])]
        manifests = [factories.manifest(step, contents=tuple(ways)), *manifests]
    assert [step for step, due, _ in seen if due] == [27, 54]  # more than a quarter of 1000 bytes since the last
    assert [(step, bases) for step, _, bases in seen if bases] == [
        (16, (BASE,)),
        (43, (version(27),)),
        (70, (version(54),)),
    ]


def test_the_first_version_is_a_delta_from_the_base() -> None:
    assert publish_plan.to_publish([], BASE, STATE_BYTES) == NextContents((BASE,), keyframe=False)


# -- what to collect ------------------------------------------------------------------------------------------------


def held_of(states: dict[int, int], contents: list[Content]) -> DiskUsage:
    return DiskUsage(
        {version(step).hash: size for step, size in states.items()},
        {content.content_hash: content.content_bytes for content in contents},
    )


def test_the_head_and_two_anchors_with_the_deltas_since_are_kept() -> None:
    ways = [(delta(step, 10), *([keyframe(step)] if step % 10 == 0 else [])) for step in range(1, 36)]
    manifests = chain_of(*ways)
    held = held_of(dict.fromkeys(range(1, 36), STATE_BYTES), [way[0] for way in ways])
    garbage = retention.find_garbage(manifests, held, EVERYTHING)
    assert garbage.states == {version(step).hash for step in range(1, 36)} - {version(s).hash for s in (20, 30, 35)}
    assert garbage.contents == {delta(step, 10).content_hash for step in range(1, 20)}


def test_recent_deltas_and_files_in_use_are_kept() -> None:
    ways = [(delta(step, 10), keyframe(step)) for step in range(1, 31)]
    held = held_of(dict.fromkeys(range(1, 31), STATE_BYTES), [way[0] for way in ways])
    needs = RetentionRules(12, 2**60, frozenset({version(3).hash}), frozenset({delta(4, 10).content_hash}))
    garbage = retention.find_garbage(chain_of(*ways), held, needs)
    assert set(held.states) - garbage.states == {version(step).hash for step in (3, 29, 30)}
    assert set(held.contents) - garbage.contents == {delta(s, 10).content_hash for s in (4, *range(18, 31))}


def test_an_anchor_is_deleted_when_the_deltas_since_are_larger_than_a_state() -> None:
    ways = [(delta(step, 300), *([keyframe(step)] if step == 1 else [])) for step in range(1, 10)]
    held = held_of({1: STATE_BYTES, 9: STATE_BYTES}, [way[0] for way in ways])
    assert retention.find_garbage(chain_of(*ways), held, EVERYTHING).states == {version(1).hash}


def test_versions_beside_the_chain_are_kept() -> None:
    manifests = chain_of((delta(1),), (delta(2),))
    other = factories.manifest(2, contents=(content("side", 90, version(1)), keyframe(2)))
    beside = [msgspec.structs.replace(other, version=msgspec.structs.replace(version(7), step=2))]
    held = held_of({2: STATE_BYTES, 7: STATE_BYTES}, [delta(1), delta(2), content("side", 90, version(1)), delta(9)])
    assert retention.find_garbage(manifests, held, EVERYTHING, beside) == Garbage(
        frozenset(), frozenset({delta(9).content_hash})
    )


@st.composite
def homes(draw: st.DrawFn) -> tuple[list[Manifest], DiskUsage, RetentionRules]:
    num = draw(st.integers(1, 20))
    ways = []
    for step in range(1, num + 1):
        more = [keyframe(step)] if draw(st.booleans()) else []
        ways.append((delta(step, draw(st.integers(1, 400))), *more))
    strange = {content_hash(b"strange %d" % number): 7 for number in range(draw(st.integers(0, 3)))}
    states = {version(step).hash: STATE_BYTES for step in {num, *draw(st.sets(st.integers(1, num)))}}
    contents = {w[0].content_hash: w[0].content_bytes for w in ways if draw(st.booleans())}
    names = st.sets(st.sampled_from(sorted([*states, *contents, bytes(32)])))
    everything = sorted(each.content_hash for way in ways for each in way)
    pulled, parts = draw(st.sets(st.sampled_from(everything))), draw(st.sets(st.sampled_from(everything)))
    needs = RetentionRules(
        draw(st.integers(0, 10)),
        draw(st.integers(0, 8000)),
        states=frozenset(draw(names)),
        contents=frozenset(draw(names)),
        pulled=frozenset(pulled),
    )
    return chain_of(*ways), DiskUsage(states | strange, contents | strange, dict.fromkeys(parts, 5)), needs


@given(homes())
def test_what_is_kept_fits_the_budget_and_what_is_in_use_is_kept(home) -> None:
    manifests, held, needs = home
    garbage = retention.find_garbage(manifests, held, needs)
    head = manifests[0]
    assert garbage.states <= held.states.keys() and garbage.contents <= held.contents.keys()
    fixed_states = ({head.version.hash} | needs.states) & held.states.keys()
    fixed_contents = ({way.content_hash for way in head.contents} | needs.contents) & held.contents.keys()
    assert not garbage.states & fixed_states
    assert not garbage.contents & fixed_contents
    states, contents = held.states.keys() - garbage.states, held.contents.keys() - garbage.contents
    kept = sum(held.states[name] for name in states) + sum(held.contents[name] for name in contents)
    least = sum(held.states[n] for n in fixed_states) + sum(held.contents[n] for n in fixed_contents)
    assert kept <= max(needs.budget, least)
    again = DiskUsage({n: held.states[n] for n in states}, {n: held.contents[n] for n in contents})
    assert retention.find_garbage(manifests, again, needs) == Garbage(frozenset(), frozenset())
    assert garbage.parts == held.parts.keys() - needs.contents, "what is on our chain is not on its way"


def test_an_anchor_that_a_peer_downloads_is_kept_with_the_deltas_since() -> None:
    """A slow peer has half of keyframe 10. With little room, the newest keyframe stays for newcomers."""
    ways = [(delta(step, 10), *([keyframe(step)] if step % 10 == 0 else [])) for step in range(1, 36)]
    manifests, states = chain_of(*ways), {step: STATE_BYTES for step in (10, 20, 30, 35)}
    held = held_of(states, [way[0] for way in ways])
    pulled = frozenset({keyframe(10).content_hash})
    garbage = retention.find_garbage(manifests, held, RetentionRules(0, 2**60, pulled=pulled))
    assert garbage.states == frozenset()
    assert garbage.contents == {delta(step, 10).content_hash for step in range(1, 10)}
    small = retention.find_garbage(manifests, held, RetentionRules(0, 3 * STATE_BYTES + 300, pulled=pulled))
    assert small.states == {version(20).hash}
    assert small.contents == garbage.contents
    smaller = retention.find_garbage(manifests, held, RetentionRules(0, 2 * STATE_BYTES + 300, pulled=pulled))
    assert smaller.states == {version(10).hash, version(20).hash}
    smallest = retention.find_garbage(manifests, held, RetentionRules(0, STATE_BYTES + 300, pulled=pulled))
    assert smallest.states == {version(step).hash for step in (10, 20, 30)}, "the owner's budget comes first"


def test_a_peer_that_downloads_old_deltas_displaces_no_anchor() -> None:
    ways = [(delta(step, 10), *([keyframe(step)] if step % 10 == 0 else [])) for step in range(1, 36)]
    held = held_of({step: STATE_BYTES for step in (20, 30, 35)}, [way[0] for way in ways])
    needs = RetentionRules(0, 2 * STATE_BYTES + 200, pulled=frozenset({delta(5, 10).content_hash}))
    garbage = retention.find_garbage(chain_of(*ways), held, needs)
    assert garbage.states == {version(20).hash}
    assert garbage.contents == {delta(step, 10).content_hash for step in range(1, 16)}


def test_downloading_the_delta_of_a_version_does_not_keep_its_anchor() -> None:
    ways = [(delta(step, 10), *([keyframe(step)] if step % 10 == 0 else [])) for step in range(1, 36)]
    held = held_of({step: STATE_BYTES for step in (20, 30, 35)}, [way[0] for way in ways])
    needs = RetentionRules(0, 2 * STATE_BYTES + 200, pulled=frozenset({delta(20, 10).content_hash}))
    assert retention.find_garbage(chain_of(*ways), held, needs).states == {version(20).hash}


@pytest.mark.parametrize(
    ("every", "num_bytes", "budget"),
    [(3, 80, 2300), (3, 80, 3300), (3, 120, 2900), (20, 10, 2300), (20, 10, 3300), (40, 10, 3300)],
)
@pytest.mark.parametrize("oldest", [1, -12])
def test_a_peer_that_downloads_old_anchors_for_ever_leaves_one_to_newcomers(
    every: int, num_bytes: int, budget: int, oldest: int
) -> None:
    """`oldest` -12: all keyframes of the last 12 versions, in turn."""
    manifests: list[Manifest] = []
    states, contents, names = {}, {}, {}
    for step in range(1, 100):
        ways = (delta(step, num_bytes), *([keyframe(step)] if step % every == 1 else []))
        manifests.insert(0, factories.manifest(step, contents=ways))
        states[version(step).hash], contents[ways[0].content_hash] = STATE_BYTES, num_bytes
        names |= {version(step).hash: ways[1].content_hash} if len(ways) > 1 else {}
        taken = [1] if oldest == 1 else range(max(1, step + oldest), step)
        pulled = frozenset(keyframe(each).content_hash for each in taken)
        garbage = retention.find_garbage(
            manifests, DiskUsage(states, contents), RetentionRules(2, budget, pulled=pulled)
        )
        states = {name: size for name, size in states.items() if name not in garbage.states}
        contents = {name: size for name, size in contents.items() if name not in garbage.contents}
        here = {*contents, *(names[name] for name in states if name in names)}
        ways_here = download_plan.sources_of(manifests)
        lost = frozenset(way.content.content_hash for each in ways_here.values() for way in each) - here
        assert download_plan.cheapest_path(version(step), ways_here, set(), unserved=lost) is not None, (
            f"after step {step}"
        )


def test_peers_can_not_make_us_keep_all_anchors() -> None:
    ways = [(delta(step, 10), keyframe(step)) for step in range(1, 31)]
    held = held_of(dict.fromkeys(range(1, 31), STATE_BYTES), [])
    pulled = frozenset(way[1].content_hash for way in ways)
    kept = (
        held.states.keys()
        - retention.find_garbage(chain_of(*ways), held, RetentionRules(0, 2**60, pulled=pulled)).states
    )
    assert kept == {version(step).hash for step in range(30, 30 - retention.KEEP_PULLED, -1)}


def test_a_partial_download_of_a_better_version_outlives_old_ones() -> None:
    manifests = chain_of((delta(1, 10), keyframe(1)), (delta(2, 10),))
    beside = [factories.manifest(3, contents=(keyframe(3),))]
    states = held_of({1: STATE_BYTES, 2: STATE_BYTES}, [])
    parts = {keyframe(3).content_hash: 600, keyframe(9).content_hash: 500}
    held = DiskUsage(states.states, {}, parts)
    wide = retention.find_garbage(manifests, held, EVERYTHING, beside)
    assert wide == Garbage(frozenset(), frozenset(), frozenset({keyframe(9).content_hash}))
    tight = retention.find_garbage(manifests, held, RetentionRules(0, STATE_BYTES + 700), beside)
    assert tight.states == {version(1).hash} and tight.parts == {keyframe(9).content_hash}


def test_states_rebuilt_for_an_audit_do_not_displace_the_deltas_that_later_audits_need() -> None:
    chain = chain_of(*((delta(step, 10),) for step in range(1, 9)))
    states = {version(step).hash: STATE_BYTES for step in (3, 4, 5, 7, 8)}
    held = DiskUsage(states, {manifest.contents[0].content_hash: 10 for manifest in chain}, {})
    rebuilt = frozenset(version(step).hash for step in (3, 4, 5))
    garbage = retention.find_garbage(chain, held, RetentionRules(64, 3 * STATE_BYTES, states=rebuilt, audits=True))
    assert garbage.states == {version(7).hash} and not garbage.contents

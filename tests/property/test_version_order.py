"""The order of chains, over random trees and rosters: total, transitive, and the same on every node."""

import random

import msgspec
from blake3 import blake3
from hypothesis import given, settings
from hypothesis import strategies as st

from p2prl.records import Manifest, Roster, RosterLearner, Version
from p2prl.versions.chain.tree import BASE_ID, VersionTree

BASE = Version(0, 0, bytes(32))
LEARNERS = [f"12D3KooW{letter * 44}" for letter in "abc"]


class Plan(msgspec.Struct, frozen=True):
    """One version: its parent is `back` versions before it in the list."""

    back: int
    learner: int
    roster: int
    num_groups: int
    raises_term: bool


plans = st.builds(
    Plan, st.integers(1, 6), st.integers(0, 2), st.integers(0, 4), st.integers(1, 3), st.booleans()
)  # fmt: skip
trees = st.lists(plans, min_size=1, max_size=25)


def manifests(tree: list[Plan]) -> list[tuple[bytes, Manifest]]:
    made: list[tuple[bytes, Manifest]] = []
    for number, plan in enumerate(tree):
        parent_id, parent = made[number - plan.back] if plan.back <= number else (BASE_ID, None)
        before, num_before = (parent.version, parent.num_groups) if parent else (BASE, 0)
        groups = tuple(blake3(b"group %d %d" % (number, each)).digest() for each in range(plan.num_groups))
        name = blake3(b"manifest %d" % number).digest()
        version = Version(before.term + plan.raises_term, before.step + 1, blake3(name).digest())
        manifest = Manifest(
            version, before, parent_id, LEARNERS[plan.learner], (), groups, (0.5,) * len(groups), (8,) * len(groups),
            num_before + len(groups), 0.0, (), {}, 0.0, plan.roster,
        )  # fmt: skip
        made.append((name, manifest))
    return made


def roster_of(made: list[tuple[bytes, Manifest]], start: int, since: int, named: set[int]) -> Roster:
    go_on_from = made[start % len(made)][0] if start else BASE_ID
    return Roster(4, tuple(RosterLearner(LEARNERS[each], 0) for each in sorted(named)), go_on_from, since)


rosters = st.tuples(st.integers(0, 30), st.integers(0, 4), st.sets(st.integers(0, 2)))


@settings(max_examples=200, deadline=None)
@given(tree=trees, drawn=rosters, seed=st.integers(0, 2**32))
def test_two_nodes_that_heard_everything_in_another_order_agree_on_every_choice(tree, drawn, seed) -> None:
    made, rng = manifests(tree), random.Random(seed)
    roster = roster_of(made, *drawn)
    one, other = VersionTree(BASE), VersionTree(BASE)
    one.obey(roster)
    for name, manifest in made:
        one.add(name, manifest)
    waiting, told_at = dict(made), rng.randrange(len(made) + 1)
    while waiting:
        if len(made) - len(waiting) == told_at:
            other.obey(roster)
        known = [name for name, manifest in waiting.items() if manifest.parent_id in other]
        name = rng.choice(known)
        other.add(name, waiting.pop(name))
    if told_at == len(made):
        other.obey(roster)
    names = [BASE_ID, *(name for name, _ in made)]
    keys = [one.key(name) for name in names]
    assert keys == [other.key(name) for name in names]
    assert len(set(keys)) == len(keys), "no two versions are equal"
    ranked = sorted(names, key=one.key)
    for place, name in enumerate(ranked):  # a pair is chosen as the whole order says, so the order is transitive
        assert one.best(ranked[: place + 1]) == other.best(ranked[: place + 1]) == name
        assert all(one.best((lower, name)) == name for lower in ranked[:place])


@settings(max_examples=200, deadline=None)
@given(tree=trees, drawn=rosters)
def test_a_head_counts_only_by_the_rosters_learners_since_its_start_and_then_beats_all_others(tree, drawn) -> None:
    made = manifests(tree)
    roster, node = roster_of(made, *drawn), VersionTree(BASE)
    for name, manifest in made:
        node.add(name, manifest)
    node.obey(roster)
    by_name, named = dict(made), {learner.peer_id for learner in roster.learners}
    counting = set()
    for name in (BASE_ID, *by_name):
        path = list(node.ancestors(name))
        after = path[: path.index(roster.go_on_from)] if roster.go_on_from in path else None
        chain = [by_name[each] for each in after or ()]
        if after is not None and all(each.learner in named and each.roster >= roster.since for each in chain):
            counting.add(name)
    assert counting == {name for name in (BASE_ID, *by_name) if node.is_valid(name)}
    assert node.best((BASE_ID, *by_name)) in counting


def test_without_a_roster_every_version_counts() -> None:
    node = VersionTree(BASE)
    for name, manifest in manifests([Plan(1, 0, 0, 2, False), Plan(1, 1, 0, 1, True)]):
        node.add(name, manifest)
        assert node.is_valid(name)

import itertools
import random
from collections import Counter

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl import recipe
from p2prl.groups.batch_selection import (
    NEW,
    Entry,
    SelectionRules,
    age_quantiles,
    choose,
    num_left_to,
    rules_of,
)
from p2prl.records import Segment, Trajectory
from tests.factories import completion, group, version

RULES = SelectionRules(groups_per_step=4, longest_wait_s=10.0, max_age=5)


def entry(
    number: int, worker: str = "a", age: int | None = 0, waiting_since: float = 0.0, has_advantage: bool = True
) -> Entry:
    return Entry(bytes([number]) * 32, worker, age, waiting_since, has_advantage)


def numbers(ids: tuple[bytes, ...]) -> list[int]:
    return [group_id[0] for group_id in ids]


@given(
    st.dictionaries(st.sampled_from([NEW, "a", "b", "c"]), st.integers(1, 20)),
    st.integers(1, 16),
    st.sets(st.sampled_from("abc")),
)
def test_the_groups_that_are_left_to_the_leader_complete_a_batch(slots, size, strangers):
    while (num_left := num_left_to("me", slots, size, strangers.__contains__)) > slots.get("me", 0):
        slots["me"] = num_left
    sources = enumerate(Counter(slots).elements())
    waiting = [
        msgspec.structs.replace(entry(number, source), is_new=source == NEW, is_stranger=source in strangers)
        for number, source in sources
    ]
    assert len(choose(waiting, 0.0, SelectionRules(size, 10.0, 5)).batch) == size


entries = st.lists(
    st.builds(entry, st.integers(0, 40), st.sampled_from("abcd"), st.none() | st.integers(0, 8), st.floats(0, 100)),
    max_size=40,
    unique_by=lambda made: made.id,
)
rules = st.builds(SelectionRules, st.integers(1, 12), st.floats(0.1, 50), st.integers(1, 8))


@given(entries, st.floats(100, 200), rules, st.floats(0, 150), st.randoms(use_true_random=False))
def test_bounds(
    given_entries: list[Entry], now: float, limits: SelectionRules, since: float, source: random.Random
) -> None:
    choice = choose(given_entries, now, limits, since=since)
    by_id = {made.id: made for made in given_entries}
    batch = [by_id[group_id] for group_id in choice.batch]
    usable = [made for made in given_entries if made.age is not None and made.age <= limits.max_age]
    assert len(batch) <= limits.groups_per_step
    assert len(set(choice.batch)) == len(batch)
    assert all(made in usable for made in batch)
    assert set(choice.dropped) == {made.id for made in given_entries} - {made.id for made in usable}
    if len({made.worker for made in usable}) >= 3 and batch:
        most = max(Counter(made.worker for made in batch).values())
        assert most <= max(1, len(batch) // 2)
    assert bool(batch) == (choice.wait_s == 0.0)
    if not batch and usable:  # it comes at the time it names
        assert 0 < choice.wait_s <= limits.longest_wait_s
        assert choose(given_entries, now + choice.wait_s + 1e-6, limits, since=min(since, now)).batch
    shuffled = list(given_entries)
    source.shuffle(shuffled)
    assert choose(shuffled, now, limits, since=since) == choice


def test_with_a_surplus_the_chance_to_be_trained_on_depends_on_neither_length_nor_speed() -> None:
    """Three times more than needed; answers arrive 0 to 6 versions old, from workers with 2 to 10 groups a step."""
    limits, workers = (
        SelectionRules(groups_per_step=16, longest_wait_s=10.0, max_age=8),
        {"a": 10, "b": 8, "c": 6, "d": 2},
    )
    workers |= {"e": 10, "f": 8, "g": 2, "h": 2}
    ages, number = (0, 0, 1, 3, 6), itertools.count()
    made, trained = Counter[str | int](), Counter[str | int]()
    pool: dict[bytes, tuple[str, int, int]] = {}  # worker, age at arrival, step of its version
    for step in range(300):
        for worker in (worker for worker, num in workers.items() for _ in range(num)):
            age = ages[next(number) % len(ages)]
            pool[next(number).to_bytes(32)] = worker, age, step - age
            made.update((worker, age))
        entries = [Entry(group_id, worker, step - drawn, step) for group_id, (worker, _, drawn) in pool.items()]
        choice = choose(entries, step, limits)
        for group_id in choice.batch:
            trained.update(pool[group_id][:2])
        pool = {key: kept for key, kept in pool.items() if key not in (*choice.batch, *choice.dropped)}
    for kind, num in made.items():
        assert trained[kind] / num == pytest.approx(1 / 3, abs=0.07), kind


def test_the_order_is_secret() -> None:
    found = [entry(number, "ab"[number % 2]) for number in range(40)]
    batches = {choose(found, 0.0, RULES, secret=secret).batch for secret in (b"", b"1", b"2")}
    assert len(batches) == 3


def test_a_small_batch_waits_its_time() -> None:
    found = [entry(1, waiting_since=3.0), entry(2, waiting_since=5.0)]
    early = choose(found, 9.0, RULES)
    assert (early.batch, early.wait_s) == ((), 4.0)
    assert sorted(numbers(choose(found, 13.0, RULES).batch)) == [1, 2]
    assert choose(found, 13.0, RULES, since=12.0).wait_s == 9.0


def test_one_stranger_gets_at_most_half_of_a_step() -> None:
    crowd = [entry(number, "a") for number in range(10)]
    assert len(choose(crowd, 0.0, RULES).batch) == 4
    assert len(choose([*crowd, entry(20, "b", age=5)], 0.0, RULES).batch) == 4
    found = [*crowd, entry(20, "b", age=5), entry(21, "c", age=4)]
    assert sorted(numbers(choose(found, 0.0, RULES).batch))[-2:] == [20, 21]
    wide = SelectionRules(groups_per_step=8, longest_wait_s=10.0, max_age=5)
    assert choose(found, 0.0, wide).batch == ()
    assert len(choose(found, 10.0, wide).batch) == 4  # two of a, and what the others gave


def test_a_friend_fills_what_slow_workers_leave_at_once():
    fast = [msgspec.structs.replace(entry(number, "a"), is_stranger=False) for number in range(10)]
    assert len(choose([*fast, entry(20, "b"), entry(21, "c")], 0.0, SelectionRules(8, 10.0, 5)).batch) == 8


def test_what_is_too_old_or_unknown_is_dropped() -> None:
    choice = choose([entry(1, age=6), entry(2, age=None), entry(3, age=5)], 100.0, RULES)
    assert numbers(choice.dropped) == [1, 2]
    assert numbers(choice.batch) == [3]
    assert choose([entry(1, age=6)], 100.0, RULES).batch == ()


def test_rules_come_from_the_recipe() -> None:
    addition, _ = recipe.find("addition")
    assert rules_of(addition) == SelectionRules(
        addition.learner.groups_per_step, addition.learner.longest_wait_s, addition.learner.max_age, num_awaited=32
    )


@pytest.mark.parametrize("limit", [1, 2, 3, 5])
def test_small_steps_with_many_makers(limit: int) -> None:
    found = [entry(number, "abcdef"[number]) for number in range(6)]
    assert len(choose(found, 0.0, SelectionRules(limit, 10.0, 5)).batch) == limit


def test_age_quantiles_count_tokens_not_groups() -> None:
    young, old = group(rewards=(1.0,)), group(rewards=(1.0, 0.0, 0.0))
    assert age_quantiles([young, old], [(0,), (7,)], (0.25, 0.26, 0.5, 0.95)) == (0.0, 7.0, 7.0, 7.0)
    assert age_quantiles([], [], (0.5, 0.95)) == (0.0, 0.0)


def test_age_quantiles_follow_the_segments() -> None:
    mixed = completion(3, 4, 5, 6, segments=(Segment(0, 3), Segment(1, 1)))
    one = group(versions=(version(1), version(5)), trajectories=(Trajectory(mixed, 1.0),))
    assert age_quantiles([one], [(4, 0)], (0.25, 0.5)) == (0.0, 4.0)


@given(entries, st.sets(st.sampled_from("abcd")), rules, st.floats(0, 300))
def test_new_makers_together_have_a_quarter_of_a_batch(
    given_entries: list[Entry], new: set[str], limits: SelectionRules, now: float
) -> None:
    marked = [msgspec.structs.replace(made, is_new=made.worker in new) for made in given_entries]
    by_id = {made.id: made for made in marked}
    batch = [by_id[group_id] for group_id in choose(marked, now, limits).batch]
    num_new = sum(made.is_new for made in batch)
    is_old_usable = any(made.age is not None and made.age <= limits.max_age and not made.is_new for made in marked)
    if is_old_usable:
        assert num_new <= len(batch) // 4


def test_a_thousand_new_keys_wait_for_one_old_one_and_train_alone_when_there_is_none() -> None:
    limits = SelectionRules(groups_per_step=32, longest_wait_s=30.0, max_age=8)
    new = [Entry(number.to_bytes(32), f"new {number}", 0, 0.0, is_new=True) for number in range(1000)]
    old = [Entry(number.to_bytes(32), f"old {number % 20}", 0, 0.0) for number in range(1000, 1080)]
    batch = choose([*new, *old], 1.0, limits).batch
    assert len(batch) == 32 and sum(int.from_bytes(name) < 1000 for name in batch) == 8
    assert choose(new, 1.0, limits).batch == () and len(choose(new, 31.0, limits).batch) == 32


def test_the_newcomers_quarter_goes_to_the_keys_that_have_come_furthest() -> None:
    def waiting(worker, count, **values):
        return [Entry(f"{worker} {number}".encode(), worker, 0, 0.0, **values) for number in range(count)]

    entries = waiting("leader", 16, is_stranger=False) + waiting("far", 2, is_new=True, num_checked=7, queued=50)
    entries += waiting("begun", 1, is_new=True, num_checked=1, queued=51)
    entries += [each for number in range(50) for each in waiting(f"key{number}", 4, is_new=True, queued=number)]
    batch = choose(entries, 0.0, SelectionRules(16, 10.0, 8)).batch
    assert [each.split()[0] for each in batch if b"leader" not in each] == [b"far", b"far", b"begun", b"key0"]

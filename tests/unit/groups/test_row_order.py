"""An epoch reaches the rows of a data set, alone and among workers whose groups arrive late or never."""

import random
from collections import Counter, deque
from statistics import fmean

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from p2prl.groups.row_order import RowOrder
from tests import factories
from tests.unit.allocation.test_supply import with_surplus

BATCH = 8
RECIPE = with_surplus(groups_per_step=BATCH)
GROUP = factories.group()


def trained(num_rows, epochs=1, num_workers=1, is_lost=lambda row: False):
    """Return the rows of all steps, while three batches are in flight."""
    source = random.Random(0)
    counters = Counter()
    in_flight = deque()
    rows = []
    table = b""
    for step in range(int(epochs * num_rows / BATCH)):
        order = RowOrder(RECIPE, num_rows, table)
        while len(in_flight) < 3 * BATCH:
            worker = f"worker {source.randrange(num_workers)}"
            counters[worker] += 1
            if not is_lost(row := order.row(worker, counters[worker])):
                in_flight.append(replace(GROUP, prompt_index=row, versions=(factories.version(step),)))
        batch = [in_flight.popleft() for _ in range(BATCH)]
        rows += [group.prompt_index for group in batch]
        table = order.after(batch, step + 1)
    assert set(rows) <= set(range(num_rows))
    return rows


@pytest.mark.parametrize("num_rows", [8, 40, 160, 1000])
def test_a_lone_node_has_every_row_once_in_each_epoch(num_rows):
    rows = trained(num_rows, epochs=3)
    assert [len(set(rows[at : at + num_rows])) for at in range(0, len(rows), num_rows)] == [num_rows] * 3


@pytest.mark.parametrize(
    ("num_rows", "num_workers", "lost", "share"),
    [(7473, 1, 0, 0.99), (7473, 4, 0, 0.9), (7473, 500, 0.5, 0.9), (1000, 4, 0.75, 0.88), (160, 4, 0, 0.8)],
)
def test_an_epoch_reaches_far_more_than_the_63_percent_of_independent_draws(num_rows, num_workers, lost, share):
    source = random.Random(1)
    rows = trained(num_rows, num_workers=num_workers, is_lost=lambda row: source.random() < lost)
    assert len(set(rows)) / num_rows >= share


def test_the_start_of_a_run_is_a_fair_sample_of_a_sorted_or_alternating_file():
    rows = trained(8192, epochs=0.05)
    assert fmean(rows) / 8192 == pytest.approx(0.5, abs=0.05)
    assert fmean(row % 2 for row in rows) == pytest.approx(0.5, abs=0.07)


def test_rows_that_never_give_a_group_do_not_stall_the_run():
    counts = Counter(trained(400, epochs=2, is_lost=lambda row: row % 2))
    assert len(counts) == 200 and min(counts.values()) >= 3


def test_a_row_without_a_reward_is_not_tried_again_and_again():
    order = RowOrder(RECIPE, 200, RowOrder(RECIPE, 200).after([GROUP], 6, unscored=range(100)))
    assert sum(order.row("worker", counter) < 100 for counter in range(200)) < 15


@given(st.binary(min_size=27, max_size=28) | st.just(b"\xff" * 27))
def test_any_table_of_a_leader_gives_valid_rows(table):
    order = RowOrder(RECIPE, 77, table)
    assert 0 <= order.row("worker", 2**53) < 77 and len(order.after([GROUP], 6)) == 27

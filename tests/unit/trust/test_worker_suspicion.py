"""Makers whose groups all go to a member: a cheat is found, and an honest one can't be framed."""

import random
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from p2prl.records import PartReceipt
from p2prl.trust.logprob_check import LogprobCheck
from p2prl.trust.suspicion import NUM_RECOMPUTED_GROUPS, WorkerSuspicion

Ratios = Sequence[float]


def play(num_steps: int, true: Callable[[int], Ratios], tell: Callable[[Ratios], Ratios]) -> tuple[list[int], int]:
    """Return the steps, of one group each, after which the worker was blamed, and how many the leader scored."""
    test, blamed, num_scored, number = LogprobCheck(), [], 0, 0

    def check_logprobs(worker: str, group_id: bytes, ratios: Ratios) -> None:
        if test.is_implausible(worker, ratios):
            blamed.append(number)

    suspicion = WorkerSuspicion("leader", test, check_logprobs)
    for number in range(num_steps):
        step: Any = SimpleNamespace(
            groups=(SimpleNamespace(worker="maker"),), group_ids=(number.to_bytes(32),), kept={}
        )
        told = tell(ratios := true(number))
        suspicion.begin()
        if suspicion.must_recompute(step, [told]):
            suspicion.scored(step, [ratios])
            num_scored += 1
        suspicion.assess(step, [PartReceipt("member", bytes(32), 1, 0, False)], [told])
    return blamed, num_scored


@pytest.mark.parametrize("excess", [3.0, 1.0, 0.13], ids=["gross", "plain", "slight"])
def test_a_cheat_is_blamed_after_at_most_twice_the_groups_that_one_learner_needs(excess: float) -> None:
    alone = LogprobCheck()
    needed = next(number for number in range(1, 999) if alone.is_implausible("maker", [excess] * 8))
    assert play(200, lambda _: [excess] * 8, list)[0][0] < 2 * needed


def test_one_group_that_is_proof_by_itself_is_enough() -> None:
    assert play(100, lambda number: [30.0 * (number == 7)] * 8, list) == ([7], 1 + NUM_RECOMPUTED_GROUPS)


def test_an_honest_maker_costs_no_checks_and_no_member_can_frame_it() -> None:
    source = random.Random(0)

    def honest(_: int) -> Ratios:
        return [source.gauss(-0.125, 0.5) for _ in range(8)]  # the mean ratio is 1

    assert play(2000, honest, list) == ([], 0)
    assert play(2000, honest, lambda ratios: [30.0] * 8) == ([], 2000)
    blamed, num_scored = play(20_000, honest, lambda ratios: [30.0] * 8 if sum(ratios) > 3 else ratios)
    assert not blamed and num_scored > 30 * NUM_RECOMPUTED_GROUPS, "the member chose the luckiest groups"

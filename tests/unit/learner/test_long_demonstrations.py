"""A demonstration that is too long for the leader's memory does not stop the warm start."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from p2prl.errors import OutOfMemory
from p2prl.learner.warm_start import FittingSteps, imitation_requests, length_of
from p2prl.recipe import find
from p2prl.step_records import Episode
from p2prl.trainer import protocol
from tests import factories


class SmallTrainer:
    def __init__(self, max_length: int) -> None:
        self.max_length = max_length
        self.made: list[protocol.Imitate] = []

    async def request(self, make: Callable[[int], protocol.Imitate]) -> protocol.Imitated:
        request = make(len(self.made))
        if max(map(length_of, request.episodes)) > self.max_length:
            raise OutOfMemory("the trainer's memory ran out")
        self.made.append(request)
        return protocol.Imitated(request.id, 1.0)


async def warm_start(trainer: Any, lengths: list[int]) -> FittingSteps:
    episodes = [Episode((5,) * (length - 1), ((number,),)) for number, length in enumerate(lengths)]
    steps = FittingSteps(episodes, trainer.request)
    for request in imitation_requests(find("addition")[0], episodes, factories.BASE, 1, Path("snapshot")):
        await steps.step(request)
    return steps


@pytest.mark.parametrize("num_short", [5, 300])
async def test_all_but_the_long_ones_are_trained_on(num_short: int) -> None:
    trainer = SmallTrainer(100)
    steps = await warm_start(trainer, [900, *(10 + row % 7 for row in range(num_short)), 500])
    assert steps.num_left_out == 2
    assert len({episode for request in trainer.made if request.rate for episode in request.episodes}) == num_short
    assert [request.number for request in trainer.made] == list(range(len(trainer.made)))
    assert trainer.made[-1].snapshot


async def test_long_ones_are_trained_on_once_a_shortage_has_passed() -> None:
    class Recovering(SmallTrainer):
        async def request(self, make: Callable[[int], protocol.Imitate]) -> protocol.Imitated:
            self.max_length = 100 if len(self.made) < 10 else 1000
            return await super().request(make)

    assert (await warm_start(Recovering(100), [10] * 20 + [500] * 10)).num_left_out == 0


async def test_a_trainer_without_room_for_most_of_them_fails() -> None:
    with pytest.raises(OutOfMemory):
        await warm_start(SmallTrainer(12), list(range(10, 60)))

"""Masters split in two take the steps of torch's AdamW on whole ones, or those of the schedule-free paper."""

import copy

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2prl.recipe.sections import LearnerSection
from p2prl.trainer.optimiser import Optimiser, Rate, _join, _split

LEARNER = LearnerSection(learning_rate=1e-3, weight_decay=0.1)
FREE = LEARNER.model_copy(update={"optimiser": "schedule_free"})
SHAPES = {"matrix": (7, 5), "vector": (9,)}


def draw(seed: int) -> dict[str, torch.Tensor]:
    source = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=source) for name, shape in SHAPES.items()}


def make(dtype: torch.dtype, learner: LearnerSection = LEARNER) -> tuple[dict[str, torch.nn.Parameter], Optimiser]:
    trained = {name: torch.nn.Parameter(value.bfloat16().to(dtype)) for name, value in draw(0).items()}
    return trained, Optimiser(trained, learner, torch.device("cpu"))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_steps_are_those_of_torch(monkeypatch: pytest.MonkeyPatch, dtype: torch.dtype) -> None:
    monkeypatch.setattr("p2prl.trainer.bundles.GPU_VALUES", 8)
    trained, mine = make(dtype)
    masters = {name: value.detach().float().clone().requires_grad_() for name, value in trained.items()}
    theirs = torch.optim.AdamW(masters.values(), lr=1e-3, betas=LEARNER.betas, weight_decay=0.1)
    for seed in range(1, 20):
        gradients = draw(seed)
        for name, master in masters.items():
            master.grad = gradients[name].clone()
        mine.step(gradients, Rate(1e-3))
        theirs.step()
        for name, master in masters.items():
            torch.testing.assert_close(mine.master(name), master.detach(), rtol=1e-6, atol=1e-9)
            assert torch.equal(mine.master(name).bfloat16(), trained[name].detach().bfloat16())


@pytest.mark.parametrize("first", [0, 200], ids=["from the start", "after a loss of the state"])
def test_schedule_free_steps_are_those_of_the_papers_three_sequences(
    monkeypatch: pytest.MonkeyPatch, first: int
) -> None:
    monkeypatch.setattr("p2prl.trainer.bundles.GPU_VALUES", 8)
    trained, mine = make(torch.bfloat16, FREE)
    fast = mean = between = trained["matrix"].detach().double()
    square = torch.zeros_like(fast)
    for count in range(1, 20):
        gradients, rate = draw(count), Rate(1e-2 / count**0.5, first + count - 1)
        square = 0.99 * square + 0.01 * gradients["matrix"].double() ** 2
        scaled = gradients["matrix"] / ((square / (1 - 0.99**count)).sqrt() + 1e-8)
        fast = fast - rate.learning_rate * (scaled + 0.1 * between)
        mean = mean + (fast - mean) / (first + count)
        between = 0.9 * mean + 0.1 * fast
        mine.step(gradients, rate)
        torch.testing.assert_close(mine.master("matrix").double(), between, rtol=0, atol=3e-6)
        assert torch.equal(trained["matrix"].detach(), mine.master("matrix").bfloat16())


def test_a_schedule_free_step_at_a_rate_of_0_stands_still() -> None:
    _, mine = make(torch.bfloat16, FREE)
    for number in range(3):
        mine.step(draw(number), Rate(1e-3, number))
    before = mine.master("matrix")
    mine.step(draw(3), Rate(0.0, 3))
    assert torch.equal(mine.master("matrix"), before)


def test_moments_move_to_another_optimiser() -> None:
    _, one = make(torch.bfloat16)
    one.step(draw(1), Rate(1e-3))
    _, other = make(torch.bfloat16)
    for name in SHAPES:
        other.set_master(name, one.master(name))
    other.set_moments(copy.deepcopy(one.moments))  # it takes them over
    for each in (one, other):
        each.step(draw(2), Rate(1e-3))
    assert all(torch.equal(one.master(name), other.master(name)) for name in SHAPES)


@given(st.lists(st.integers(0, 0x7F7F0000), min_size=1), st.booleans())
def test_a_split_loses_at_most_one_unit_in_the_last_place(bits: list[int], negative: bool) -> None:
    master = torch.tensor(bits, dtype=torch.int32).view(torch.float32) * (-1 if negative else 1)
    rounded, rest = _split(master)
    again = _join(rounded, rest)
    distance = (again.view(torch.int32) - master.view(torch.int32)).abs()
    halfway = master.view(torch.int32) & 0xFFFF == 0x8000
    assert distance.max() <= 1 and not distance[~halfway].any()
    assert torch.equal(again.bfloat16(), rounded) and torch.equal(rounded, master.bfloat16())

"""The effective sample size of fresh answers, by the precision of the engines that drew them."""

import msgspec
import pytest
import torch

from p2prl.objectives.ess import EssState
from p2prl.trainer.collate import collate
from p2prl.trainer.fresh_ess import ENOUGH, measure_on_policy_ess
from p2prl.trainer.step import apply_gradient, compute_gradient


def drawn_in(step, precision: str, *places: int):
    """Stamp groups with an engine."""
    groups = list(step.groups)
    for place in places:
        groups[place] = msgspec.structs.replace(groups[place], engine=f"transformers 5 {precision}")
    return msgspec.structs.replace(step, groups=tuple(groups))


def disturb(policy, factor: float = 1.1) -> None:
    """Make the learner disagree with the engine that drew the answers."""
    with torch.no_grad():
        next(policy.module.parameters()).mul_(factor)


def test_on_policy_ess_is_measured_on_all_the_fresh_answers_at_hand(policy, recipe, tools) -> None:
    """Answers of the step and waiting ones count as one batch; rho is never averaged."""
    whole = tools.make_step(policy, 5, 8, on_policy_ess=0.0)
    disturb(policy)
    expected = compute_gradient(policy, collate(whole, 64), recipe, passes_all=True).ess
    step = msgspec.structs.replace(
        whole, groups=whole.groups[:2], group_ids=whole.group_ids[:2], ages=whole.ages[:2], fresh=whole.groups[2:]
    )
    on_policy_ess, known = measure_on_policy_ess(policy, step, recipe)
    assert on_policy_ess == pytest.approx(expected.rho, rel=1e-4)
    assert known[""] == pytest.approx(msgspec.structs.astuple(expected), rel=1e-4)
    alone = msgspec.structs.replace(step, fresh=())
    assert measure_on_policy_ess(policy, alone, recipe)[0] != pytest.approx(on_policy_ess, rel=1e-3)


def test_on_policy_ess_without_a_usable_answer_is_not_measured(policy, recipe, tools) -> None:
    step = tools.make_step(policy, 2, 5, age=recipe.learner.max_age + 1, on_policy_ess=0.0)
    assert measure_on_policy_ess(policy, step, recipe)[0] == 0.0


def test_a_mixed_batch_is_compared_with_a_fresh_one_of_the_same_mixture(policy, recipe, tools) -> None:
    """Each precision's state is scaled to its answers, then they are merged; a known one is not measured again."""
    good, poor = EssState(0.0, 256.0, 260.0, ENOUGH), EssState(1.0, 100.0, 80.0, ENOUGH)
    known = {"float32": msgspec.structs.astuple(good), "int8": msgspec.structs.astuple(poor)}
    step = drawn_in(drawn_in(tools.make_step(policy, 4, 1, on_policy_ess=0.0), "float32", 0, 1, 2), "int8", 3)
    found, after = measure_on_policy_ess(policy, msgspec.structs.replace(step, fresh_ess=known), recipe)
    assert found == pytest.approx(good.scaled(24).merge(poor.scaled(8)).rho)
    assert poor.rho < found < good.rho
    assert after == known


def test_one_coarse_volunteer_does_not_brake_the_step(policy, recipe, tools) -> None:
    """A batch with poor, but fresh answers of int8 has the full learning rate, in whatever step int8 comes first."""
    step = drawn_in(tools.make_step(policy, 4, 1, on_policy_ess=0.0), "float32", 0, 1, 2, 3)
    _, known = measure_on_policy_ess(policy, step, recipe)
    mixed = drawn_in(step, "int8", 3)
    answers = [
        msgspec.structs.replace(each, completion=_noisy(each.completion, number))
        for number, each in enumerate(mixed.groups[3].trajectories)
    ]
    changed = msgspec.structs.replace(mixed.groups[3], trajectories=tuple(answers))
    mixed = msgspec.structs.replace(mixed, groups=(*mixed.groups[:3], changed), fresh_ess=known)
    part = compute_gradient(policy, collate(mixed, 64), recipe)
    assert part.ess.rho < 0.9
    for step in (mixed, msgspec.structs.replace(mixed, ages=((0,), (0,), (0,), (1,)))):
        on_policy_ess, after = measure_on_policy_ess(policy, step, recipe)
        assert on_policy_ess == pytest.approx(part.ess.rho, rel=0.02)
        assert ("int8" in after) == (step is mixed), "what was never fresh is not remembered"
    done = apply_gradient(policy, part, recipe, on_policy_ess)
    assert done.metrics["lr_multiplier"] > 0.97


def _noisy(completion, number: int):
    """Change an answer's log-probs, as rounded weights do."""
    values = torch.frombuffer(bytearray(completion.logprobs), dtype=torch.float32)
    noise = 0.4 * torch.randn(len(values), generator=torch.Generator().manual_seed(number))
    return msgspec.structs.replace(completion, logprobs=(values + noise).clamp(max=0.0).numpy().tobytes())

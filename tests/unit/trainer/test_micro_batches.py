"""A prompt runs once however many micro-batches its group needs, with the gradient of whole rows."""

import random

import pytest
import torch

from p2prl.models.lora_rule import lora_of
from p2prl.recipe.presets import HUB_OBJECTIVE, TINY_OBJECTIVE
from p2prl.recipe.sections import LearnerSection, ObjectiveSection
from p2prl.records import Completion, Segment, Trajectory
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.model.layers import narrow
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.packing import packed_states
from p2prl.trainer.step import compute_gradient
from tests import factories
from tests.live_bytes import LiveBytes
from tests.unit.trainer.test_packing import model


def group(first_token, prompt_tokens, rewards):
    dice = random.Random(first_token)
    trajectories = []
    for length, reward in zip((12, 1, 9, 11), rewards, strict=True):
        logprobs = torch.full((length,), -2.5).numpy().tobytes()
        completion = Completion(tuple(dice.choices(range(9), k=length)), logprobs, (Segment(0, length),), "stop")
        trajectories.append(Trajectory(completion, reward))
    prompt = (first_token, *dice.choices(range(9), k=prompt_tokens - 1))
    return factories.group(prompt_ids=prompt, versions=(factories.BASE,), trajectories=tuple(trajectories))


@pytest.mark.slow
@pytest.mark.parametrize("objective", [TINY_OBJECTIVE, HUB_OBJECTIVE], ids=lambda each: each["name"])
@pytest.mark.parametrize(
    ("window", "learner"), [(None, {}), (7, {"gradient_checkpointing": True}), (None, {"training": "lora"})]
)
def test_each_prompt_runs_once(recipe, objective, window, learner):
    learner = LearnerSection(**learner).model_copy(update={"micro_batch_tokens": 45})
    recipe = recipe.model_copy(update={"objective": ObjectiveSection(**objective), "learner": learner})
    module = model(window)
    narrow(module)
    policy = Policy(module, learner, factories.BASE, lora=lora_of(recipe))
    groups = (group(0, 30, (0, 1, 1, 0)), group(1, 90, (1, 0, 0, 1)), group(2, 3, (0, 0, 1, 0)), group(3, 30, (1,) * 4))
    rows = collate(StepInput(groups, tuple(bytes([n]) for n in range(4)), ((0,),) * 4, factories.BASE, 1, 1.0), 8)
    starts = []
    with module.register_forward_pre_hook(
        lambda _, __, given: starts.extend(given["input_ids"][given["position_ids"] == 0].tolist()), with_kwargs=True
    ):
        shared = compute_gradient(policy, rows, recipe)
    assert sorted(starts) == [0, 1, 2], "the last group has no gradient"
    policy.shares_prompts = False
    plain = compute_gradient(policy, rows, recipe)
    assert any(each.any() for each in plain.gradient)
    assert shared.sums == pytest.approx(plain.sums, rel=1e-3, abs=1e-3)
    torch.testing.assert_close(shared.gradient, plain.gradient, rtol=1e-3, atol=1e-4)


def test_branches_keep_no_copies_of_a_long_prompts_keys(monkeypatch):
    monkeypatch.setattr("p2prl.trainer.packing.BLOCK_TOKENS", 1)
    monkeypatch.setattr("p2prl.trainer.packing.CPU_KEY_BLOCK", 1)
    module = model()

    def bytes_kept(num_branches):
        ids = torch.tensor([[2] * 500 + [branch, 3] for branch in range(num_branches)])
        with LiveBytes() as live:
            states = packed_states(module, ids, torch.arange(num_branches), torch.full((num_branches,), 501))
            assert states.requires_grad
            return live.now

    assert bytes_kept(9) < 1.1 * bytes_kept(1)

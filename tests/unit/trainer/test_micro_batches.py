"""A prompt runs once however many micro-batches its group needs, with the gradient of whole rows."""

import random
from dataclasses import replace

import pytest
import torch

from benchmarks.gpu.process_arms import made_up_step
from benchmarks.gpu.workload import TINY
from p2prl.models.lora_rule import lora_of
from p2prl.objectives.batch import Batch
from p2prl.recipe.presets import HUB_OBJECTIVE, TINY_OBJECTIVE
from p2prl.recipe.sections import LearnerSection, ObjectiveSection
from p2prl.records import Completion, Segment, Trajectory
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import all_logprobs
from p2prl.trainer.model.layers import narrow
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.packing import packed_states
from p2prl.trainer.step import compute_gradient
from p2prl.trainer.whole_groups import backward_oversized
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


LONG = TINY._replace(vocabulary=9, num_groups=3, prompt_tokens=100, max_tokens=1024, end_chance=1 / 440)


def long_step(recipe, budget, rewards=None, **objective):
    """Return a LoRA policy, a recipe and the rows of groups with about 3,000 tokens each."""
    learner = LearnerSection(training="lora", micro_batch_tokens=budget)
    recipe = recipe.model_copy(update={"objective": ObjectiveSection(**HUB_OBJECTIVE | objective), "learner": learner})
    module = model()
    narrow(module)
    policy = Policy(module, learner, factories.BASE, lora=lora_of(recipe))
    rows = collate(made_up_step(LONG, recipe, factories.BASE), 8)
    behaviour = all_logprobs(policy, rows, 8192) + 0.3 * torch.randn(rows.batch.mask.shape)
    reward = rows.batch.reward if rewards is None else torch.tensor(rewards).repeat(LONG.num_groups)
    batch = Batch(rows.batch.group, rows.batch.mask, behaviour, reward, rows.batch.age)
    return policy, recipe, replace(rows, batch=batch.prepare())


def gradient_and_tokens_run(policy, recipe, rows):
    sizes = []
    with policy.module.get_input_embeddings().register_forward_pre_hook(
        lambda _, given: sizes.append(given[0].numel())
    ):
        result = compute_gradient(policy, rows, recipe)
    return result, sum(sizes) / result.num_tokens


def assert_is_that_of_whole_groups(found, policy, recipe, rows):
    roomy = recipe.model_copy(update={"learner": LearnerSection(training="lora", micro_batch_tokens=10**5)})
    wanted = compute_gradient(policy, rows, roomy)
    assert found.sums == pytest.approx(wanted.sums, rel=1e-3, abs=1e-3)
    ours, whole = (torch.cat([part.flatten() for part in each.gradient]) for each in (found, wanted))
    assert (ours - whole).norm() < 1e-4 * whole.norm()


@pytest.mark.slow
@pytest.mark.parametrize("budget", [700, 1430])
def test_a_group_beyond_the_micro_batch_runs_each_token_once(recipe, budget):
    step = long_step(recipe, budget)
    found, tokens_run = gradient_and_tokens_run(*step)
    assert 1 < tokens_run <= 1.1
    assert_is_that_of_whole_groups(found, *step)


@pytest.mark.slow
def test_a_completion_runs_again_where_its_gradient_was_guessed_wrongly(recipe, monkeypatch):
    """No factor scales a penalty, so each guess fails."""
    step = long_step(recipe, 1430, rewards=[0.1, 0.5, 0.45, 0.9, 0.5, 0.55, 0.3, 0.7], kl_base=0.5)
    for adapter in step[0].adapters.values():
        adapter.b.data.normal_(std=0.01)
    step[0].merge_adapters()
    without_guesses = gradient_and_tokens_run(*step)[1]
    monkeypatch.setattr(
        "p2prl.trainer.step.backward_oversized", lambda *given, may_guess: backward_oversized(*given, may_guess=True)
    )
    found, tokens_run = gradient_and_tokens_run(*step)
    assert tokens_run > 2.4 and without_guesses > 2.4, "the base model's pass counts too"
    assert_is_that_of_whole_groups(found, *step)


@pytest.mark.slow
def test_graded_rewards_get_the_gradient_of_whole_groups(recipe):
    step = long_step(recipe, 1430, rewards=[0.1, 0.5, 0.45, 0.9, 0.5, 0.55, 0.3, 0.7])
    assert_is_that_of_whole_groups(gradient_and_tokens_run(*step)[0], *step)

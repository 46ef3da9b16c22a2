"""Tokens that the environment gave between turns are context: no objective and no metric learns from them."""

import struct

import msgspec
import pytest
import torch

from p2prl.models.chat.char_tokenizer import END_ID
from p2prl.objectives.registry import BUILT_IN
from p2prl.recipe import Recipe
from p2prl.records import Completion, Segment, Trajectory
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import token_logprobs
from p2prl.trainer.step import compute_gradient

GIVEN = (4, 9, 3)


def with_turns(step: StepInput, given_logprob: float = 0.0) -> StepInput:
    """Return the step with a second turn in each answer: three given tokens, then the same tokens as before."""
    groups = []
    for group in step.groups:
        trajectories = []
        for trajectory in group.trajectories:
            old = trajectory.completion
            data = old.logprobs + struct.pack("<3f", *[given_logprob] * 3) + old.logprobs
            segments = (*old.segments, Segment(0, 3, drawn=False), *old.segments)
            made = Completion(old.token_ids + GIVEN + old.token_ids, data, segments, old.finish_reason)
            trajectories.append(Trajectory(made, trajectory.reward))
        groups.append(msgspec.structs.replace(group, trajectories=tuple(trajectories)))
    return msgspec.structs.replace(step, groups=tuple(groups))


def recipe_of(recipe: Recipe, name: str, **over) -> Recipe:
    section = recipe.objective.model_copy(update={"name": name, "options": {}, "prox": "recompute", **over})
    return recipe.model_copy(update={"objective": section})


def part_of(policy, recipe: Recipe, step: StepInput):
    made = compute_gradient(policy, collate(step, 64), recipe)
    assert made.gradient and not made.faults, made.faults
    return made


@pytest.mark.parametrize("name", sorted(BUILT_IN))
def test_log_probs_of_given_tokens_change_neither_gradient_nor_metrics(
    policy, tools, recipe: Recipe, name: str
) -> None:
    step, chosen = tools.make_step(policy, 3, 7), recipe_of(recipe, name)
    plain = part_of(policy, chosen, with_turns(step))
    other = part_of(policy, chosen, with_turns(step, -7.5))
    for mine, theirs in zip(plain.gradient, other.gradient, strict=True):
        assert torch.equal(mine, theirs)
    assert (plain.sums, plain.maxima, plain.ess, plain.num_tokens) == (
        other.sums,
        other.maxima,
        other.ess,
        other.num_tokens,
    )
    drawn = sum(2 * len(t.completion.token_ids) for group in step.groups for t in group.trajectories)
    assert plain.num_tokens == drawn


@pytest.mark.parametrize("baseline", ["mean", "min_variance"])
def test_a_last_turn_has_the_gradient_of_an_answer_to_the_whole_conversation(
    policy, tools, recipe: Recipe, baseline: str
) -> None:
    """Moving the earlier turns into the prompt must not change the gradient."""
    step = tools.make_step(policy, 2, 3, group_size=4)
    shared = (5, 6, END_ID)  # the same first turn for all, so that it can be a prompt
    as_turns, as_prompt = [], []
    for group in step.groups:
        turns = tuple(_after(each, shared) for each in group.trajectories)
        as_turns.append(msgspec.structs.replace(group, trajectories=turns))
        as_prompt.append(msgspec.structs.replace(group, prompt_ids=(*group.prompt_ids, *shared, *GIVEN)))
    one = msgspec.structs.replace(step, groups=tuple(as_turns))
    other = msgspec.structs.replace(step, groups=tuple(as_prompt))
    chosen = recipe_of(recipe, "gepo_vcpo", baseline=baseline, prox="none")
    first, second = part_of(policy, chosen, one), part_of(policy, chosen, other)
    assert first.num_tokens == second.num_tokens
    for mine, theirs in zip(first.gradient, second.gradient, strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-6)


def _after(trajectory: Trajectory, shared: tuple[int, ...]) -> Trajectory:
    """Return the answer after a first turn that this policy did not draw."""
    old, num = trajectory.completion, len(shared) + len(GIVEN)
    segments = (Segment(0, num, drawn=False), *old.segments)
    made = Completion((*shared, *GIVEN, *old.token_ids), bytes(4 * num) + old.logprobs, segments, old.finish_reason)
    return Trajectory(made, trajectory.reward)


def test_log_probs_after_given_tokens_are_those_of_the_whole_row(policy, tools) -> None:
    rows = collate(with_turns(tools.make_step(policy, 1, 1, group_size=2)), 64)
    picked = torch.arange(2)
    found = token_logprobs(policy, rows, rows.batch.split(picked), picked)
    assert (found.logp[~rows.batch.mask] == 0).all() and (found.entropy[~rows.batch.mask] == 0).all()
    whole = torch.log_softmax(policy.module(input_ids=rows.ids[:1], use_cache=False).logits.float(), -1)[0]
    begin, num = int(rows.prompt_length[0]), int(rows.length[0])
    right = whole[begin - 1 : num - 1].gather(1, rows.ids[0, begin:num, None])[:, 0]
    mask = rows.batch.mask[0, : num - begin]
    torch.testing.assert_close(found.logp[0, : num - begin][mask], right[mask], rtol=1e-4, atol=1e-5)

"""The objective sees the same rewards at any scale of a founder's reward functions."""

import msgspec
import pytest
import torch

from p2prl.evaluation.scores import Head, Measurement, Scores
from p2prl.groups import rewards
from p2prl.records import Rewards, Version
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from tests import factories


def seen(scale, shift):
    group = factories.group(0, 7)
    values = [float(number % 3) for number in range(len(group.trajectories))]
    scaled = (
        msgspec.structs.replace(one, reward=scale * value + shift)
        for one, value in zip(group.trajectories, values, strict=True)
    )
    group = msgspec.structs.replace(group, trajectories=tuple(scaled))
    reward_range = rewards.nonzero_range(rewards.next_range(None, [group]))
    step = StepInput(
        (group,), (bytes(32),), ((0,) * len(group.versions),), group.versions[0], 1, 1.0, reward_range=reward_range
    )
    return collate(step, max_age=8).batch.reward


@pytest.mark.parametrize(("scale", "shift"), [(1000.0, 0.0), (1e-6, 0.0), (3.0, -50.0)])
def test_scale_and_shift_change_nothing(scale, shift):
    assert (seen(1.0, 0.0).min(), seen(1.0, 0.0).max()) == (0.0, 1.0)
    torch.testing.assert_close(seen(scale, shift), seen(1.0, 0.0))


def test_an_outlier_is_forgotten():
    groups = [factories.group(0, 7)]
    found = (-1000.0, 1.0)
    for _ in range(1000):
        found = rewards.next_range(found, groups)
    assert found == pytest.approx(rewards.next_range(None, groups), abs=0.05)


def groups_with(*rows):
    group = factories.group(0, 7)
    replace = msgspec.structs.replace
    return [
        replace(group, trajectories=tuple(replace(group.trajectories[0], reward=each) for each in row)) for row in rows
    ]


@pytest.mark.parametrize("outlier", [1e6, -100.0])
@pytest.mark.parametrize("before", [None, (0.0, 1.0)])
def test_an_outlier_is_clipped_and_counted_and_leaves_the_range_alone(before, outlier):
    groups = groups_with((outlier, outlier, 0.0), (0.0, 1.0, 1.0), (1.0, 0.0, 0.0))
    found = rewards.next_range(before, groups)
    assert found == (0.0, 1.0)
    assert rewards.step_metrics(groups, found)["reward_outliers"] == 2
    ages = ((0,) * len(groups[0].versions),) * 3
    step = StepInput(tuple(groups), (bytes(32),) * 3, ages, groups[0].versions[0], 1, 1.0, reward_range=found)
    assert collate(step, max_age=8).batch.reward[0] == (3.0 if outlier > 0 else -2.0)


def test_the_range_follows_rewards_that_several_groups_earn():
    found = (0.0, 0.1)
    for _ in range(5):
        found = rewards.next_range(found, groups_with((0.0, 10.0), (0.1, 10.0)))
    assert found == (0.0, 10.0)


def widths(steps, is_steady=True):
    metrics = {}
    for groups in steps:
        metrics = rewards.range_metrics(metrics, groups, is_steady=is_steady)
        yield metrics["reward_high"] - metrics["reward_low"]


MIXED = groups_with((1.0, 0.0), (0.99, 0.0))
SOLVED = groups_with((1.0, 0.99), (1.0, 0.99))  # but for a length penalty


@pytest.mark.parametrize(("is_steady", "narrowest"), [(True, 0.5), (False, 0.01)])
def test_a_steady_range_does_not_close_on_a_length_penalty(is_steady, narrowest):
    steps = [MIXED, *[SOLVED] * 150, *([SOLVED] * 9 + [SOLVED + MIXED[:1]]) * 200]
    found = list(widths(steps, is_steady))
    assert min(found) == pytest.approx(narrowest, rel=0.02)
    assert (found[-1] == 1.0) == is_steady, "a lone failure restores the range"


def test_the_floor_rises_with_a_task_whose_first_rewards_were_noise():
    noise = groups_with((0.0, 0.01), (0.0, 0.01))
    assert min(list(widths([noise, *[MIXED] * 100, *[SOLVED] * 1000]))[100:]) > 0.45


@pytest.mark.parametrize(
    ("usual", "rare", "is_clipped"),
    [(0, 1, False), (0, 100, False), (2, 0, False), (0, 1e6, True), (0.5, 85, True)],
)
def test_a_rare_right_answer_is_no_outlier_beside_a_small_reward_for_style(usual, rare, is_clipped):
    def group(first):
        values = ((first, 0.0), (usual, 0.01), (usual, 0.02))
        record = Rewards(group_id=bytes(32), totals=tuple(map(sum, values)), values=values, errors=("",) * 3)
        return rewards.with_rewards(factories.group(rewards=(0.0,) * 3), record, ("correct", "style"))

    before = rewards.range_metrics({}, [group(usual)] * 3, is_steady=True)
    groups = [group(rare), group(usual), group(usual)]
    found = rewards.range_in(rewards.range_metrics(before, groups, is_steady=True))
    assert rewards.step_metrics(groups, found)["reward_outliers"] == is_clipped


def test_a_few_steps_with_wild_rewards_leave_little_trace():
    wild = groups_with((0.0, 1e6), (0.0, 1e6))
    assert list(widths([MIXED, *[wild] * 10, *[MIXED] * 2000]))[-1] == pytest.approx(1.0, abs=0.02)


def test_a_lone_first_reward_counts_in_full_but_sets_no_lasting_range():
    groups = groups_with((0.0, 1e6), (0.0, 0.0))
    assert rewards.next_range((0.0, 0.0), groups) == (0.0, 1e6)
    assert rewards.is_provisional((0.0, 0.0), groups)
    assert rewards.range_to_continue(rewards.step_metrics(groups, (0.0, 1e6)) | {rewards.PROVISIONAL: 1.0}) is None


@pytest.mark.parametrize(("last_reward", "is_suspect"), [(0.0, True), (0.8, False)])
def test_an_outlier_in_an_evaluation_neither_hides_a_collapse_nor_feigns_one(last_reward, is_suspect):
    scores = Scores(every=10, num_prompts=32)
    for step, high, reward, error in ((10, 1e6, 31250.8, 31250.0), (20, 1.0, 0.8, 0.02), (30, 1.0, last_reward, 0.02)):
        scores.observe_range(0.0, high)
        scores.measured(Head(bytes(32), Version(1, step, bytes(32)), "leader"), Measurement(reward, error, step))
    assert bool(scores.suspects) == is_suspect

"""The objective sees the same rewards at any scale of a founder's reward functions."""

import msgspec
import pytest
import torch

from p2prl.groups import rewards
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

"""Members whose answers were drawn by the dictated numbers, but not with the log-probs or the version that they say.

The numbers are those of the attacks in README.md. The policy and its audit are real ones.
"""

from pathlib import Path

import msgspec
import numpy
import pytest
import torch

from p2prl.recipe import Recipe, find
from p2prl.records import Trajectory
from tests.audited import answers, verdicts, with_dictated_draws


@pytest.fixture
def dictated() -> Recipe:
    return with_dictated_draws(find("addition")[0])


@pytest.mark.parametrize("change", [0.3, -0.3, -1e31], ids=["25, raised", "24, lowered", "so low that it is left out"])
def test_24_and_25_false_log_probs_cost_their_sender_its_place(dictated: Recipe, tmp_path: Path, change: float) -> None:
    policy, groups = answers(dictated, tmp_path)

    def lie(trajectory: Trajectory) -> Trajectory:
        claimed = numpy.frombuffer(trajectory.completion.logprobs, "<f4") + numpy.float32(change)
        completion = msgspec.structs.replace(trajectory.completion, logprobs=claimed.tobytes())
        return msgspec.structs.replace(trajectory, completion=completion)

    false = [msgspec.structs.replace(group, trajectories=tuple(map(lie, group.trajectories))) for group in groups]
    assert "undrawn_maker" in verdicts(policy, dictated, tmp_path, false)[:2]


def test_23_answers_of_old_weights_that_are_stamped_as_new_are_found_within_10_groups(
    dictated: Recipe, tmp_path: Path
) -> None:
    policy, groups = answers(dictated, tmp_path, 10)
    with torch.no_grad():
        for weight in policy.module.parameters():
            weight *= 1.1
    assert "undrawn_maker" in verdicts(policy, dictated, tmp_path, groups)

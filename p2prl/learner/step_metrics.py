"""The metrics of a step that follow from its groups. Pure."""

from collections.abc import Sequence
from statistics import fmean

from p2prl.environments.display import ScoredTrajectory
from p2prl.evaluation.symptoms import symptom_metrics
from p2prl.groups import batch_selection, rewards
from p2prl.groups.episodes.records import episode_metrics
from p2prl.records import Group
from p2prl.step_records import VARYING_FUNCTIONS, StepInput


def reward_metrics(sample: Sequence[Group], scale: dict[str, float], *, was_selected: bool) -> dict[str, float]:
    """Return what replaces the trainer's own report of rewards, which are normalised or biased by selection.

    `sample` has the whole groups of the batch before screening, and `scale` the range of the founder's reward code.
    """
    if (reward_range := rewards.range_in(scale)) is not None:
        return rewards.step_metrics(sample, reward_range) | episode_metrics(sample) | _varying(sample) | scale
    if was_selected:
        return {"reward_mean": fmean(trajectory.reward for group in sample for trajectory in group.trajectories)}
    return {}


def _varying(groups: Sequence[Group]) -> dict[str, float]:
    numbers = set[int]()
    for group in groups:
        rows = [each.by_function.values() for each in group.trajectories if isinstance(each, ScoredTrajectory)]
        numbers |= {number for number, column in enumerate(zip(*rows, strict=True)) if len(set(column)) > 1}
    return {VARYING_FUNCTIONS: float(sum(1 << number for number in numbers))}


def rollout_metrics(step: StepInput, sample: Sequence[Group], *, was_screened: bool) -> dict[str, float]:
    """Return the staleness of what was trained on, and the lengths of `sample`."""
    endings = [trajectory.completion.finish_reason for group in sample for trajectory in group.trajectories]
    age_p50, age_p95 = batch_selection.age_quantiles(step.groups, step.ages, (0.5, 0.95))
    metrics = {
        "age_p50": age_p50,
        "age_p95": age_p95,
        "truncated_fraction": endings.count("length") / max(1, len(endings)),
        **symptom_metrics(sample),
    }
    if was_screened:
        segments = (part for group in sample for each in group.trajectories for part in each.completion.segments)
        metrics["completion_length"] = sum(part.num_tokens for part in segments if part.drawn) / len(endings)
    return metrics

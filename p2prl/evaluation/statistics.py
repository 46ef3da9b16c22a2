"""Figures of an evaluation on a test set: mean reward, pass@k, and the paired difference of two models. Pure."""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, stdev
from typing import Any

RewardsByPrompt = Mapping[int, Sequence[float]]


def mean_and_error(values: Sequence[float]) -> tuple[float, float]:
    return fmean(values), stdev(values) / math.sqrt(len(values)) if len(values) > 1 else 0.0


def summary(rewards: RewardsByPrompt) -> dict[str, Any]:
    """Return the mean over prompts and its standard error."""
    reward, error = mean_and_error([fmean(samples) for samples in rewards.values()])
    return {"reward": reward, "standard_error": error, "num_prompts": len(rewards)}


def pass_at(rewards: RewardsByPrompt, k: int, threshold: float) -> float:
    """Return the unbiased estimate of Chen et al. (arXiv 2107.03374) that one of k samples reaches the threshold."""

    def chance(samples: Sequence[float]) -> float:
        num_failed = sum(reward < threshold for reward in samples)
        size = min(k, len(samples))
        return 1.0 - math.comb(num_failed, size) / math.comb(len(samples), size)

    return fmean(map(chance, rewards.values()))


def paired(rewards: RewardsByPrompt, baseline: RewardsByPrompt) -> dict[str, Any]:
    """Compare two models on the prompts that both have a reward for."""
    differences = [fmean(rewards[index]) - fmean(baseline[index]) for index in rewards if index in baseline]
    difference, error = mean_and_error(differences or [0.0])
    return {
        "reward": difference,
        "standard_error": error,
        "num_prompts": len(differences),
        "better": sum(change > 0 for change in differences),
        "worse": sum(change < 0 for change in differences),
    }

"""Which groups give an objective a gradient. The trainer, screening and the planning of shared steps all ask this. Pure.

Rewards are those that the objective sees, which run from 0 to 1.
"""

from collections.abc import Sequence
from statistics import fmean
from typing import Any

import msgspec

from p2prl.records import Group

SHORT_TOKENS = 16  # A group is short if the mean length of its completions is at most this.
LABEL_TOKENS = 4  # Answers up to this mean length, with their end token, are choices among few labels.
# A group has failed if its best reward is below this share of the batch's mean reward. A higher share would also move the
# policy away from right answers that merely earn less than others, such as an abstention.
FAILED_SHARE = 0.1


def is_short_failure(best_reward: Any, mean_length: Any, batch_mean: float) -> Any:
    """Take numbers or tensors. Failure is relative to the batch, since the highest possible reward is not known."""
    return (best_reward < FAILED_SHARE * batch_mean) & (mean_length <= SHORT_TOKENS)


def mean_length_of(group: Group) -> float:
    """Return the mean number of tokens that the policy sampled for one completion."""
    completions = (each.completion for each in group.trajectories)
    return fmean(sum(part.num_tokens for part in each.segments if part.drawn) for each in completions)


def exploring_pays(groups: Sequence[Group]) -> bool:
    """Whether a step's answers are labels, so that the right one is likely to be among the next likeliest.

    Longer answers have too many rivals for that, and exploring would give nearly every failed group a backward pass.
    """
    return bool(groups) and fmean(map(mean_length_of, groups)) <= LABEL_TOKENS


class EqualRewards(msgspec.Struct, frozen=True):
    """Which groups with equal rewards a recipe's loss learns from. Those with different rewards always count."""

    all: bool = False
    short_failures: bool = False

    def give_gradient(self, reward: Any, mean_length: Any, batch_mean: float) -> Any:
        """Take numbers or tensors."""
        return self.all | (self.short_failures & is_short_failure(reward, mean_length, batch_mean))

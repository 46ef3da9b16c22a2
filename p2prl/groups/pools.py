"""Turn surplus rollouts into cheaper steps: sample many completions of a prompt, and train on the best and worst. Pure.

A pool is a group with more completions than the recipe's `group_size`. The leader announces its size with each version
(`leadership/pool_size.py`), and keeps the completions whose rewards vary most, as in PODS (arXiv 2504.13818). `screening.py`
first chooses among the groups by the same measure.

Workers never select, and can't tell what is kept among equal rewards or audited: `secret` is the leader's own. Other learners
are told the indices. Whatever assumes an unselected sample, such as the reported reward, uses the whole pool.
"""

from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean

from blake3 import blake3
from msgspec.structs import replace

from p2prl.errors import BadRecord
from p2prl.groups.screening import reward_variance
from p2prl.recipe import Recipe
from p2prl.records import Group, Hash
from p2prl.step_records import Indices

NUM_BLIND = 2  # completions that an audit checks beside the kept ones


def is_pool(group: Group, recipe: Recipe) -> bool:
    return recipe.learner.surplus > 1 and len(group.trajectories) > recipe.sampling.group_size


def most_varied(rewards: Sequence[float], num: int, order: Sequence[int]) -> Indices:
    """Return the `num` completions whose rewards vary most. Among equal rewards, `order` decides.

    They are always some of the lowest and some of the highest.

    >>> most_varied([0.5, 0.0, 1.0, 0.4, 0.9, 0.1], 4, range(6))
    (1, 2, 4, 5)
    """
    ranked = sorted(order, key=rewards.__getitem__)
    splits = (ranked[: num - num_best] + ranked[-num_best:] for num_best in range(1, num))
    return tuple(sorted(max(splits, key=lambda split: reward_variance([rewards[index] for index in split]))))


def only(group: Group, indices: Sequence[int]) -> Group:
    """Return the group with these completions; without any indices, all of it. Raises BadRecord."""
    if not indices:
        return group
    if list(indices) != sorted(set(indices)) or indices[-1] >= len(group.trajectories):
        raise BadRecord("named completions that their group does not have")
    return replace(group, trajectories=tuple(group.trajectories[index] for index in indices))


def unselected(group: Group, recipe: Recipe) -> Group:
    """Return as much of a pool as a plain group has, whatever the rewards."""
    return only(group, range(recipe.sampling.group_size)) if is_pool(group, recipe) else group


def mean_multiple(groups: Iterable[Group], recipe: Recipe) -> float:
    """Return `StepInput.pool_multiple` for a step's groups, as they were sampled."""
    return fmean(
        len(each.trajectories) / recipe.sampling.group_size if is_pool(each, recipe) else 1.0 for each in groups
    )


def mean_length(groups: Iterable[Group]) -> float:
    """Return the mean number of tokens that the policy sampled for a completion."""
    completions = (trajectory.completion for group in groups for trajectory in group.trajectories)
    return fmean(sum(segment.num_tokens for segment in each.segments if segment.drawn) for each in completions)


class Selector:
    """One leader's choices within pools, which are the same each time. Groups that are no pools get no entry."""

    def __init__(self, recipe: Recipe, secret: bytes) -> None:
        self._recipe = recipe
        self._key = blake3(secret).digest()

    def to_train(self, groups: Mapping[Hash, Group]) -> dict[Hash, Indices]:
        kept = {}
        for group_id, group in groups.items():
            if is_pool(group, self._recipe):
                rewards = [trajectory.reward for trajectory in group.trajectories]
                order = self._shuffled(b"ties" + group_id, len(rewards))
                kept[group_id] = most_varied(rewards, self._recipe.sampling.num_kept, order)
        return kept

    def to_audit(self, groups: Mapping[Hash, Group]) -> dict[Hash, Indices]:
        """Return the kept completions, and a blind sample of the others: those earn credit and count in the reward."""
        audited = {}
        for group_id, kept in self.to_train(groups).items():
            order = self._shuffled(b"blind" + group_id, len(groups[group_id].trajectories))
            blind = [index for index in order if index not in kept][:NUM_BLIND]
            audited[group_id] = tuple(sorted([*kept, *blind]))
        return audited

    def _shuffled(self, name: bytes, num: int) -> list[int]:
        return sorted(range(num), key=lambda index: blake3(name + index.to_bytes(2), key=self._key).digest())


def cut(group_ids: Iterable[Hash], groups: Iterable[Group], indices: Mapping[Hash, Indices]) -> tuple[Group, ...]:
    """Return each group with only the completions that `indices` has for it. Raises BadRecord."""
    return tuple(only(group, indices.get(group_id, ())) for group_id, group in zip(group_ids, groups, strict=True))


def packed(group_ids: Sequence[Hash], indices: Mapping[Hash, Indices]) -> tuple[bytes, ...]:
    """Return the groups' indices as a work unit carries them; () if none is a pool."""
    each = tuple(bytes(indices.get(group_id, ())) for group_id in group_ids)
    return each if any(each) else ()


def unpacked(group_ids: Sequence[Hash], each: Sequence[bytes]) -> dict[Hash, Indices]:
    """Read the indices of a work unit or manifest."""
    return {group_id: tuple(indices) for group_id, indices in zip(group_ids, each, strict=False) if indices}

"""Turn surplus rollouts into cheaper steps: sample many completions of a prompt, and train on a weighted few. Pure.

A pool is a group with more completions than the recipe's `group_size`. The leader announces its size with each version
(`allocation/pool_size.py`), and draws the completions to keep (`pool_sampling.py`). Their advantages come from the whole
pool, and their weights make them count as one plain group. So the expected gradient is that of the pool. Keeping the best
and the worst would change it: under a length penalty, those are lucky guesses and long mistakes.

Workers never select, and can't tell what is kept or audited: `secret` is the leader's own. Other learners
are told the indices. Whatever assumes an unselected sample, such as the reported reward, uses the whole pool.
"""

from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean

import numpy
from blake3 import blake3
from msgspec.structs import replace

from p2prl.errors import BadRecord
from p2prl.groups import pool_sampling
from p2prl.recipe import Recipe
from p2prl.records import Completion, Group, Hash
from p2prl.step_records import Indices, PoolSample, StepInput

NUM_BLIND = 2  # completions that an audit checks beside the kept ones


def is_pool(group: Group, recipe: Recipe) -> bool:
    return recipe.learner.surplus > 1 and len(group.trajectories) > recipe.sampling.group_size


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


def with_kept(step: StepInput, kept: Mapping[Hash, Indices], recipe: Recipe) -> StepInput:
    """Turn a step of whole groups into one of the kept completions, with their pools' statistics. Raises BadRecord."""
    groups = cut(step.group_ids, step.groups, kept)
    samples = {
        group_id: _sample_of(pool, kept[group_id], ages, recipe)
        for group_id, pool, ages in zip(step.group_ids, step.groups, step.ages, strict=True)
        if recipe.weighs_pools and group_id in kept
    }
    size = recipe.sampling.group_size
    multiple = fmean(len(group.trajectories) / size if is_pool(group, recipe) else 1.0 for group in step.groups)
    return replace(step, groups=groups, kept=dict(kept), pool_multiple=multiple, pools=samples)


def _sample_of(pool: Group, kept: Indices, ages: Sequence[int], recipe: Recipe) -> PoolSample:
    if not is_pool(pool, recipe):
        raise BadRecord("selected completions of a group that is not a pool")
    rewards = _rewards(pool)
    chances = pool_sampling.chances(rewards, recipe.sampling.num_kept)
    size = recipe.sampling.group_size
    share = size / len(rewards)
    logprobs = [_usable_logprobs(each.completion, ages, recipe.learner.max_age) for each in pool.trajectories]
    usable = [index for index, values in enumerate(logprobs) if len(values)]
    return PoolSample(
        weights=tuple(share / chances[index] for index in kept),
        rewards=tuple(rewards[index] for index in usable),
        mean_logprobs=tuple(float(logprobs[index].mean(dtype=float)) for index in usable),
        num_completions=share * len(usable),
        num_tokens=share * sum(map(len, logprobs)),
        signal_share=fmean(len(set(rewards[first : first + size])) > 1 for first in range(0, len(rewards), size)),
    )


def _usable_logprobs(completion: Completion, ages: Sequence[int], max_age: int) -> numpy.ndarray:
    """Return the sampler's log-probs of the tokens that a step does not mask. Raises BadRecord."""
    segments = completion.segments
    lengths = [segment.num_tokens for segment in segments]
    if 4 * sum(lengths) != len(completion.logprobs) or any(segment.version >= len(ages) for segment in segments):
        raise BadRecord("sent a pool whose segments don't fit its tokens")
    is_usable = numpy.array([segment.drawn and ages[segment.version] <= max_age for segment in segments], bool)
    return numpy.frombuffer(completion.logprobs, "<f4")[is_usable.repeat(lengths)]


def _rewards(group: Group) -> list[float]:
    return [trajectory.reward for trajectory in group.trajectories]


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
        pools = {group_id: group for group_id, group in groups.items() if is_pool(group, self._recipe)}
        return {group_id: self._draw(group_id, _rewards(pool)) for group_id, pool in pools.items()}

    def to_audit(self, groups: Mapping[Hash, Group]) -> dict[Hash, Indices]:
        """Return the kept completions, one with the best reward, and a blind sample of the others.

        Those that are not kept earn credit too, and count in the advantages and the reported reward.
        """
        audited = {}
        for group_id, kept in self.to_train(groups).items():
            rewards = _rewards(groups[group_id])
            order = self._shuffled(b"blind" + group_id, len(rewards))
            chosen = {*kept, max([*kept, *order], key=rewards.__getitem__)}
            blind = [index for index in order if index not in chosen][:NUM_BLIND]
            audited[group_id] = tuple(sorted([*chosen, *blind]))
        return audited

    def _draw(self, group_id: Hash, rewards: Sequence[float]) -> Indices:
        sampling = self._recipe.sampling
        order = self._shuffled(b"ties" + group_id, len(rewards))
        if not self._recipe.weighs_pools:
            return tuple(sorted(order[: sampling.group_size]))
        number = int.from_bytes(blake3(b"offset" + group_id, key=self._key).digest(length=4))
        return pool_sampling.draw(rewards, sampling.num_kept, order, offset=(number + 0.5) / 2**32)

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

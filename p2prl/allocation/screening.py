"""Turn surplus rollouts into better batches: replace the groups without a gradient. No I/O, no clock.

A group whose rewards are all equal has no advantages, and usually no gradient. `batch_selection` first samples a batch
at random, ignoring rewards, lengths and arrival times. Further waiting groups ("challengers") then compete with the sampled
ones, and the losers are screened out. Each group competes once.

Screening decides which of a worker's groups are trained on, but hardly how many: its total stays within SLACK of what
random sampling gave it. So faked variance gains no batch slots, and a worker whose rewards vary little loses none.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

from p2prl.records import MAX_SCREENED_OUT, Hash
from p2prl.runtime.bounded import BoundedDict

MAX_BALANCES = 16_384  # Beyond this number, the worker that has been idle longest is forgotten.
# A worker may gain or lose this many batch slots, so that workers with one waiting group can compete.
SLACK = 4


class Candidate(NamedTuple):
    """An admitted group. A node gives it a `priority` of 1 if it has a gradient, and otherwise 0.

    Preferring a high variance instead would change what is learned, since it favours the prompts with the noisiest rewards.
    """

    id: bytes
    worker: str
    priority: float


class Screened(NamedTuple):
    """The result of screening. A worker's balance is its total of randomly sampled slots, minus the slots it got."""

    kept: tuple[bytes, ...]
    screened_out: tuple[bytes, ...]
    balances: dict[str, int]


def reward_variance(rewards: Sequence[float]) -> float:
    """Return the population variance to 9 digits, so that rounding errors break no ties."""
    if min(rewards) == max(rewards):
        return 0.0
    mean = fmean(rewards)
    return float(f"{fmean((reward - mean) ** 2 for reward in rewards):.9g}")


def screen(sampled: Sequence[Candidate], challengers: Sequence[Candidate], balances: Mapping[str, int]) -> Screened:
    """Keep as many groups as were sampled. Ties go to the earlier group, so both sequences must be in random order.

    No worker gets more than half of the slots, unless random sampling gave it more.

    >>> screen([Candidate(b"solved", "ann", 0.0)], [Candidate(b"mixed", "bo", 0.25)], {})
    Screened(kept=(b'mixed',), screened_out=(b'solved',), balances={'bo': -1, 'ann': 1})
    """
    ranked = sorted((*sampled, *challengers), key=lambda group: -group.priority)
    num_sampled = Counter(group.worker for group in sampled)
    entitled = {group.worker: balances.get(group.worker, 0) + num_sampled[group.worker] for group in ranked}
    owed: list[Candidate] = []
    allowed: list[Candidate] = []
    num_seen = Counter[str]()
    for group in ranked:
        worker = group.worker
        num_seen[worker] += 1
        limit = min(entitled[worker] + SLACK, max(num_sampled[worker], len(sampled) // 2, 1))
        if num_seen[worker] <= entitled[worker] - SLACK:
            owed.append(group)
        elif num_seen[worker] <= limit:
            allowed.append(group)
    kept = {group.id: group.worker for group in (*owed, *allowed)[: len(sampled)]}
    num_kept = Counter(kept.values())
    return Screened(
        kept=tuple(kept),
        screened_out=tuple(group.id for group in ranked if group.id not in kept),
        balances={worker: num - num_kept[worker] for worker, num in entitled.items()},
    )


class Selection(NamedTuple):
    """A batch after screening. `displaced` maps each group that screening added to the group that it replaced."""

    batch: tuple[Hash, ...]
    displaced: Mapping[Hash, Hash] = {}
    screened_out: tuple[Hash, ...] = ()
    balances: Mapping[str, int] = {}


class Screener:
    """Keeps the workers' balances between steps. Only `record` changes them, since a step may fail."""

    def __init__(self) -> None:
        self._balances = BoundedDict[str, int](MAX_BALANCES)

    def select(self, batch: Sequence[Hash], eligible: Sequence[Candidate], num_spare: int, factor: int) -> Selection:
        """Screen a random batch with at most `num_spare` further groups, and `factor` for each slot in all.

        `eligible` has the waiting groups that may compete, in selection order.
        """
        in_batch = set(batch)
        sampled = [group for group in eligible if group.id in in_batch]
        others = [group for group in eligible if group.id not in in_batch]
        num_challengers = min(num_spare, (factor - 1) * len(sampled), MAX_SCREENED_OUT)
        result = screen(sampled, others[:num_challengers], self._balances)
        losers = [group_id for group_id in result.screened_out if group_id in in_batch]
        winners = [group_id for group_id in result.kept if group_id not in in_batch]
        replacement = dict(zip(losers, winners, strict=True))
        return Selection(
            batch=tuple(replacement.get(group_id, group_id) for group_id in batch),
            displaced=dict(zip(winners, losers, strict=True)),
            screened_out=result.screened_out,
            balances=result.balances,
        )

    def record(self, selection: Selection) -> None:
        for worker in selection.balances:
            self._balances.pop(worker, None)
        self._balances |= {worker: balance for worker, balance in selection.balances.items() if balance}

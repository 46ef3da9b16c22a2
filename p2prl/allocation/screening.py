"""Turn surplus rollouts into better batches: replace the groups without a gradient. No I/O, no clock.

A group whose rewards are all equal has no advantages, and usually no gradient. `batch_selection` first samples a batch
at random, ignoring rewards, lengths and arrival times. Further waiting groups ("challengers") are then examined in the same
random order, until enough with a gradient are found. Each group is examined once, and those behind it stay a fair sample.
Preferring a high variance instead would change what is learned, since it favours the prompts with the noisiest rewards.

Screening decides which of a worker's groups are trained on, but hardly how many: its total stays within SLACK of what
random sampling gave it. So faked variance gains no batch slots, and a worker whose rewards vary little loses none.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from p2prl.records import MAX_SCREENED_OUT, Hash
from p2prl.runtime.bounded import BoundedDict

MAX_BALANCES = 16_384  # Beyond this number, the worker that has been idle longest is forgotten.
# A worker may gain or lose this many batch slots in all, since it finds its groups with a gradient by chance.
SLACK = 16


class Candidate(NamedTuple):
    id: Hash
    worker: str
    has_gradient: bool


class Selection(NamedTuple):
    """A batch after screening. `displaced` maps each group that screening added to the group that it replaced.

    A worker's balance is its total of randomly sampled slots, minus the slots it got.
    """

    batch: tuple[Hash, ...]
    displaced: Mapping[Hash, Hash] = {}
    screened_out: tuple[Hash, ...] = ()
    balances: Mapping[str, int] = {}
    num_examined: int = 0  # This counts the candidates of the random batch, and the challengers.
    num_found: int = 0  # This many of them had a gradient, and a worker that had not used up its share.
    is_short: bool = False  # Fewer than a batch had a gradient, and further challengers would have been examined.


def screen(
    batch: Sequence[Hash], candidates: Sequence[Candidate], surplus: float, balances: Mapping[str, int]
) -> Selection:
    """Screen a random batch, with at most `surplus` candidates for each of its own. They must be in random order.

    No worker gets more than half of the slots, unless random sampling gave it more.

    >>> screen([b"solved"], [Candidate(b"solved", "ann", False), Candidate(b"mixed", "bo", True)], 2, {})[:4]
    ((b'mixed',), {b'mixed': b'solved'}, (b'solved',), {'ann': 1, 'bo': -1})
    """
    in_batch = set(batch)
    sampled = [group for group in candidates if group.id in in_batch]
    max_challengers = min(int((surplus - 1) * len(sampled)), MAX_SCREENED_OUT)
    challengers = [group for group in candidates if group.id not in in_batch][:max_challengers]
    idle = [group for group in sampled if not group.has_gradient]
    num_slots = Counter(group.worker for group in sampled)
    max_slots = {group.worker: max(num_slots[group.worker], len(batch) // 2, 1) for group in candidates}
    balance = Counter({group.worker: balances.get(group.worker, 0) for group in (*sampled, *challengers)})
    displaced: dict[Hash, Hash] = {}
    screened_out: list[Hash] = []
    num_found = num_teaching = len(sampled) - len(idle)
    for group in challengers:
        if num_found == len(sampled):
            break
        worker = group.worker
        may_gain = balance[worker] > -SLACK and num_slots[worker] < max_slots[worker]
        losers = (each for each in idle if each.worker == worker or (may_gain and balance[each.worker] < SLACK))
        loser = min(losers, key=lambda each: balance[each.worker], default=None) if group.has_gradient else None
        num_found += group.has_gradient and (may_gain or loser is not None)
        num_teaching += group.has_gradient
        screened_out.append((loser or group).id)
        if loser:
            idle.remove(loser)
            displaced[group.id] = loser.id
            for gainer, change in ((worker, 1), (loser.worker, -1)):
                balance[gainer] -= change
                num_slots[gainer] += change
    replacements = {loser: winner for winner, loser in displaced.items()}
    return Selection(
        batch=tuple(replacements.get(group_id, group_id) for group_id in batch),
        displaced=displaced,
        screened_out=tuple(screened_out),
        balances=dict(balance),
        num_examined=len(sampled) + len(screened_out),
        num_found=num_found,
        # Slots that only slow workers may fill are no reason to wait, once others have found enough for a batch.
        is_short=num_teaching < len(sampled) and len(challengers) < max_challengers,
    )


def record(balances: BoundedDict[str, int], selection: Selection) -> None:
    """Keep the balances of a step that was made."""
    for worker, balance in selection.balances.items():
        balances.pop(worker, None)
        if balance:
            balances[worker] = balance

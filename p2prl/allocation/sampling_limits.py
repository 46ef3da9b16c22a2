"""Decide how many groups a worker may begin to sample, and which limit binds. Pure."""

from enum import Enum, auto
from typing import NamedTuple


class Limit(Enum):
    ENGINE = auto()  # The engine takes only so many groups in one batch.
    RANK = auto()  # A worker samples one group at a time until the leader has seen how fast it is.
    WINDOW = auto()  # On a CPU, further groups would only delay those being sampled.
    QUOTA = auto()  # The learner can use only so many of this worker's groups.
    RATION = auto()  # Other workers' groups arrive fresher.


class Grant(NamedTuple):
    num_groups: int
    limit: Limit


def groups_to_begin(
    *,
    num_sampling: int,
    num_in_flight: int,
    engine_batch: int,
    awaits_rank: bool,
    window: int | None,
    quota: int,
    ration: int | None,
) -> Grant:
    """Return the room under the tightest limit. Of equally tight limits, the first in `Limit` is named.

    `window` bounds the groups being sampled, and `quota` those in flight, which include those that wait for the learner.
    `ration` is what the worker has saved up. None means that a limit does not apply.
    """
    room = {
        Limit.ENGINE: engine_batch,
        Limit.RANK: 1 - num_sampling if awaits_rank else None,
        Limit.WINDOW: None if window is None else window - num_sampling,
        Limit.QUOTA: quota - num_in_flight,
        Limit.RATION: ration,
    }
    grants = (Grant(max(0, num_groups), limit) for limit, num_groups in room.items() if num_groups is not None)
    return min(grants, key=lambda grant: grant.num_groups)

"""The records that the leader and the other learners exchange about one step's gradient. No torch, no I/O.

A work unit is some whole groups of the step; a partial gradient is the gradient of a work unit, with all that the leader
needs besides. A learner calls `lot` for work, `busy` while it computes, and `part` when it is done; the leader pulls the
partial gradient's file by the stream `gradient`. The standby calls `checkpoint`, and pulls its file by the stream
`optimiser`.

In the names of methods, "lot" means work unit and "part" means partial gradient.
"""

import struct
from typing import Annotated

from msgspec import Meta

from p2prl.errors import BadRecord
from p2prl.records import MAX_UNIT_GROUPS, Count, Hash, KeptBytes, Name, Reward, Version, Wire
from p2prl.runtime import codec
from p2prl.step_records import UNIT_RANGE
from p2prl.trainer.protocol import HEADER_BYTES

WORK_UNIT = "lot"
BUSY = "busy"
PARTIAL = "part"
CHECKPOINT = "checkpoint"  # With this call the standby, the learner next in line to lead, copies the optimiser state.
GRADIENT = "gradient"
OPTIMISER = "optimiser"
WAIT_S = 2.0  # The leader keeps an idle learner waiting for work this long.
_LENGTH = struct.Struct("<I")
MAX_HEAD_BYTES = _LENGTH.size + HEADER_BYTES
GroupIds = Annotated[tuple[Hash, ...], Meta(max_length=MAX_UNIT_GROUPS)]


class WorkUnitRequest(Wire, frozen=True):
    """Asks for work on the version whose manifest is `parent_id`, which the caller has loaded."""

    parent_id: Hash
    stops_drawing: bool = False  # Unused; it keeps its position.


class WorkUnit(Wire, frozen=True):
    """A work unit: the groups to compute, none while there is no work. `ages[g][v]`: staleness of group g's version v."""

    number: Count = 0
    group_ids: GroupIds = ()
    ages: Annotated[
        tuple[Annotated[tuple[Count, ...], Meta(max_length=64)], ...], Meta(max_length=MAX_UNIT_GROUPS)
    ] = ()
    reward_range: tuple[Reward, Reward] = UNIT_RANGE
    kept: Annotated[tuple[KeptBytes, ...], Meta(max_length=MAX_UNIT_GROUPS)] = ()  # Unused; it keeps its position.
    mean_reward: Annotated[float, Meta(ge=0, le=1)] | None = None  # See `StepInput`.
    head_id: Hash | None = None  # The caller's version is old, and this manifest is the leader's head.


class PartOffer(Wire, frozen=True):
    """Says that the caller has computed a work unit, and names the file. Without a file the work unit failed."""

    parent_id: Hash
    number: Count
    part_hash: Hash = bytes(32)
    num_bytes: Count = 0


class PartRequest(Wire, frozen=True):
    """Asks for the file of a partial gradient."""

    part_hash: Hash


class PartHead(Wire, frozen=True):
    """The header of a partial gradient's file.

    `log_ratios[g]` belongs to the work unit's group `g`, as in a `StepReport`. `ess_weights` are the fields of the
    `EssState` of the weights that the objective used. `sums` are metrics that only the forward pass gives. `weights_sample`
    shows which weights the learner had: see `partials.weights_sample`.
    """

    parent: Version
    group_ids: GroupIds
    log_ratios: Annotated[
        tuple[Annotated[tuple[float, ...], Meta(max_length=256)], ...], Meta(max_length=MAX_UNIT_GROUPS)
    ]
    ess_weights: tuple[float, float, float, Count]
    sums: Annotated[dict[Name, float], Meta(max_length=48)]
    weights_sample: Hash = bytes(32)


def head_bytes(head: PartHead) -> bytes:
    """Return the beginning of a partial gradient's file."""
    data = codec.encode(head)
    return _LENGTH.pack(len(data)) + data


def split_partial(data: memoryview) -> tuple[PartHead, memoryview]:
    """Return the head of a partial gradient's file, and what follows it. Raises BadRecord."""
    end = _LENGTH.size + (_LENGTH.unpack_from(data)[0] if len(data) >= _LENGTH.size else 0)
    if end > min(len(data), MAX_HEAD_BYTES):
        raise BadRecord("the file is cut off")
    return codec.decode(bytes(data[_LENGTH.size : end]), PartHead, limit=HEADER_BYTES), data[end:]

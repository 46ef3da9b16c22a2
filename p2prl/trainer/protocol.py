"""Messages between the daemon and its trainer process.

`Setup` comes first and gets `Ready`. Each further request gets one reply with its id.

The size limits of partial gradients and the files of checkpoints are here too, since the daemon needs them without torch.
"""

import math
from pathlib import Path

import msgspec
from blake3 import blake3

from p2prl.learning_signal import EqualRewards
from p2prl.records import Hash, Name, Pixels, Version
from p2prl.runtime.failure import FailureKind
from p2prl.step_records import DeltaBase, Episode, StepInput, StepReport

# Of the trainer process: glibc reuses the memory of freed tensors, since page faults would take a third of a step on a CPU.
# From version 2.35, it also asks for huge pages. torch's own switch for those aligns each tensor, which wastes memory.
ENVIRON = {
    "MALLOC_MMAP_THRESHOLD_": str(2**23),
    "MALLOC_TRIM_THRESHOLD_": str(2**30),
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}


class Setup(msgspec.Struct, frozen=True, tag=True):
    """`recipe_json` is `Recipe.model_dump_json(by_alias=True)`; the folders are absolute paths.

    `was_killed`: the process before this one ended by SIGKILL, perhaps for its memory. `shares_gpu`: the engine needs
    the GPU's memory between two steps. `num_ranks`: processes that compute each step together; 0: one for each GPU. This is
    number `rank` of them, and they meet at `place`.
    """

    recipe_json: str
    models_cache: str
    checkpoints: str
    threads: int
    was_killed: bool = False
    shares_gpu: bool = False
    pass_tokens: int = 0  # A micro-batch has at most this many tokens. With 0, it has the fastest size.
    num_ranks: int = 1
    rank: int = 0
    place: str = ""  # The ranks meet at this file, or at this host:port.
    keep_checkpoints: int = 2


class Follow(msgspec.Struct, frozen=True, tag=True):
    """Load the version whose weights are at `path`. The optimiser of a checkpoint before `recovery_step` is not used.

    `reference` has the weights of the warm start, where the KL penalty of later steps refers to them.
    """

    id: int
    path: str
    version: Version
    recovery_step: int = 0
    reference: str = ""


class CheckpointInfo(msgspec.Struct, frozen=True):
    """Describes an optimiser checkpoint, for the trainer that writes it and the daemon that copies it."""

    rule: int
    version: Version
    data: Name  # This is the name of the data file.
    data_hash: Name
    saved_at: float


class CheckpointFile(msgspec.Struct, frozen=True):
    """A checkpoint and the path of its data, which may be in the daemon's memory."""

    manifest: CheckpointInfo
    path: str


class Train(msgspec.Struct, frozen=True, tag=True):
    """Make one optimiser step on the loaded version, which must be the step's parent.

    The trainer writes the new weights to `snapshot`, and the daemon publishes them. `copied` is a former leader's
    checkpoint, to take the optimiser from. `is_summed`: the gradient is the sum of the `Add` requests before.
    `recovery_step` is as in `Follow`.

    A step that undoes a collapse reports the usual metrics, but ends with the `restored` weights and a new optimiser.
    """

    id: int
    step: StepInput
    snapshot: str
    copied: CheckpointFile | None = None
    is_summed: bool = False
    recovery_step: int = 0
    restored: DeltaBase | None = None


class Imitate(msgspec.Struct, frozen=True, tag=True):
    """Make supervised step `number` of a warm start. Step 0 begins at the loaded version, which must be `parent`.

    The last step names a `snapshot` for the new weights, and leaves a new optimiser. Until then the trainer holds no version.
    A step whose gradient does not fit into memory changes nothing, and may be repeated with other episodes.
    """

    id: int
    parent: Version
    term: int
    number: int
    episodes: tuple[Episode, ...]
    rate: float
    snapshot: str = ""


class Add(msgspec.Struct, frozen=True, tag=True):
    """Add the partial gradient of a work unit to the step's sum, which `is_first` begins anew.

    With `unit.parts`, it is read from that file, and left out if its norm exceeds `max_norm`. Otherwise it is computed here.
    """

    id: int
    unit: StepInput
    is_first: bool
    max_norm: float = math.inf


class Compute(msgspec.Struct, frozen=True, tag=True):
    """Write the partial gradient of a work unit, some groups of a step on the loaded version, to `path`."""

    id: int
    unit: StepInput
    path: str


class Check(msgspec.Struct, frozen=True, tag=True):
    """Compute the partial gradient of a work unit again. Replies `Checked` if it is like that at `path`, else `BadPartials`.

    `before`: the version before the work unit's parent.
    """

    id: int
    unit: StepInput
    path: str
    before: DeltaBase | None = None


class Audit(msgspec.Struct, frozen=True, tag=True):
    """Check that a step's completions were sampled as the recipe prescribes. `states`: weight files of older versions."""

    id: int
    step: StepInput
    states: tuple[DeltaBase, ...] = ()


class Show(msgspec.Struct, frozen=True, tag=True):
    """Keep images for the requests that follow. They may take several messages, and `is_first` drops all earlier ones."""

    id: int
    images: tuple[Pixels, ...]
    is_first: bool


class Shown(msgspec.Struct, frozen=True, tag=True):
    id: int


class Checkpoint(msgspec.Struct, frozen=True, tag=True):
    """Write master weights and optimiser to the disk, or only to `path`. Later requests may get their replies first."""

    id: int
    path: str = ""


class EndTurn(msgspec.Struct, frozen=True, tag=True):
    """Free the GPU's memory for the engine."""

    id: int


class TurnEnded(msgspec.Struct, frozen=True, tag=True):
    id: int


class Stop(msgspec.Struct, frozen=True, tag=True):
    """End the process; there is no reply."""


class Note(msgspec.Struct, frozen=True):
    """A line for the daemon's log."""

    text: str
    is_warning: bool = False


class Ready(msgspec.Struct, frozen=True, tag=True):
    """`version` is the base model's."""

    version: Version
    device: str
    notes: tuple[Note, ...] = ()
    equal_rewards: EqualRewards = EqualRewards()


class Followed(msgspec.Struct, frozen=True, tag=True):
    """`notes` tell whether the optimiser came from a checkpoint, and name corrupt ones."""

    id: int
    version: Version
    notes: tuple[Note, ...] = ()


class Trained(msgspec.Struct, frozen=True, tag=True):
    id: int
    report: StepReport
    notes: tuple[Note, ...] = ()


class Imitated(msgspec.Struct, frozen=True, tag=True):
    """`loss` is the mean cross-entropy of a token before the step. Only the last step gives a `version`."""

    id: int
    loss: float
    version: Version | None = None


class Audited(msgspec.Struct, frozen=True, tag=True):
    """Each completion's log-likelihood ratio of forged to honest, by group. Other weights replaced `missing` versions."""

    id: int
    evidence: tuple[tuple[float, ...], ...]
    missing: tuple[Version, ...] = ()


class UntrainableBatch(msgspec.Struct, frozen=True, tag=True):
    """The step's groups can't be trained on; the trainer holds the step's parent as before, bit for bit.

    `bad_groups`: ids of the groups at fault; empty when the trainer can't tell which, then the batch must be given up.
    """

    id: int
    message: str
    bad_groups: tuple[Hash, ...] = ()


class Added(msgspec.Struct, frozen=True, tag=True):
    id: int
    norm: float


class Computed(msgspec.Struct, frozen=True, tag=True):
    id: int


class Checked(msgspec.Struct, frozen=True, tag=True):
    """`log_ratios` were computed here, as in a `StepReport`.

    `looks_old`: the partial gradient's are more like those of `before`.
    """

    id: int
    log_ratios: tuple[tuple[float, ...], ...]
    looks_old: bool = False


class BadPartials(msgspec.Struct, frozen=True, tag=True):
    """Some of the step's partial gradients can't be used, and nothing was trained.

    `found`: their numbers, each with the reason.
    """

    id: int
    found: dict[int, str]


class Checkpointed(msgspec.Struct, frozen=True, tag=True):
    id: int
    version: Version
    file: CheckpointFile | None = None  # Only rank 0 names a file.


class Beat(msgspec.Struct, frozen=True, tag=True):
    """A heartbeat: the trainer has reached another micro-batch, so it does not hang. Not a reply."""


class Failed(msgspec.Struct, frozen=True, tag=True):
    """The request with this id (-1: the start) failed; the process ends only after a failed start.

    It changed nothing, except that a `Follow` is needed after a step whose weights could not be written, or in a warm start.
    """

    id: int
    message: str
    kind: FailureKind = FailureKind.OTHER


OnGroups = Train | Add | Compute | Check | Audit
Request = Setup | Follow | OnGroups | Imitate | Show | Checkpoint | EndTurn | Stop
Reply = (
    Ready
    | Followed
    | TurnEnded
    | Shown
    | Trained
    | Imitated
    | UntrainableBatch
    | Added
    | Computed
    | Checked
    | BadPartials
    | Audited
    | Checkpointed
    | Beat
    | Failed
)


HEADER_BYTES = 2 * 2**20  # This bounds the header of a partial gradient's file.
_SLACK = 1.1  # This allows for tables, quantisation steps and imperfect entropy coding.


def num_sent(num_values: int, share: float) -> int:
    """Return the number of entries that are sent of a gradient."""
    return max(1, math.floor(share * num_values))


def max_partial_bytes(num_values: int, share: float, bits: int) -> int:
    """Return the limit for the bytes of a partial gradient."""
    return HEADER_BYTES + gradient_bytes(num_values, share, bits)


def gradient_bytes(num_values: int, share: float, bits: int) -> int:
    """Return the most bytes of a sparsified gradient."""
    num = num_sent(num_values, share)
    density = min(1.0, num / max(1, num_values))
    # These are the bits per entry. For random indices, the constant would be 1.44.
    index_bits = -math.log2(density) + 1.5
    return math.ceil(_SLACK * num * (index_bits + bits + 0.2) / 8)


RULE = 1  # This is the version of the checkpoints' format.
KEEP = 2  # This many checkpoints are kept.
MAX_BEHIND = 100  # After this many versions, a checkpoint's momentum is of no more use.


def max_behind(checkpoint_every: int) -> float:
    """Return how many versions old a checkpoint may be to be used. Those that are paced by time can be hours old."""
    return MAX_BEHIND if checkpoint_every else math.inf


def checkpoint_paths(folder: Path, version: Version) -> tuple[Path, Path]:
    """Return the files of a version's checkpoint: its data and its manifest."""
    stem = f"{version.step:010d}-{version.hash.hex()[:16]}"
    return folder / f"{stem}.safetensors", folder / f"{stem}.json"


def has_later_checkpoint(folder: Path, version: Version) -> bool:
    """Whether the folder has a checkpoint of a later step."""
    return any(path.name >= f"{version.step + 1:010d}" for path in folder.glob("*.json"))


def prune(folder: Path, keep: int = KEEP) -> None:
    """Delete manifests first: data without a manifest is never loaded."""
    manifests = sorted(folder.glob("*.json"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
    for path in manifests[keep:]:
        path.unlink(missing_ok=True)
    kept = {path.stem for path in manifests[:keep]}
    for path in folder.glob("*.safetensors"):
        if path.stem not in kept and ".corrupt-" not in path.name:
            path.unlink(missing_ok=True)


def hash_of(path: Path) -> str:
    return blake3(max_threads=blake3.AUTO).update_mmap(path).hexdigest()

"""Master weights and optimiser state on disk, so that a restarted learner continues where it was.

A checkpoint is a file `STEP-HASH.safetensors` with its manifest `STEP-HASH.json`. A copy for the standby may instead be in
the daemon's memory.

Invariants: the manifest is written last, so a checkpoint that has one is whole, whenever the process was killed; the data
is checked against the manifest's blake3 before it is used; a corrupt checkpoint is renamed, never deleted, and the next
newest is taken.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from p2prl.errors import StoreError
from p2prl.models.state import Payload, commit, fill_state
from p2prl.models.tensors import exact_payload
from p2prl.records import Version
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.optimiser import Moments
from p2prl.trainer.protocol import (
    KEEP,
    MAX_BEHIND,
    RULE,
    CheckpointFile,
    CheckpointInfo,
    checkpoint_paths,
    hash_of,
    prune,
)

Loaded = tuple[Version, dict[str, Tensor], Moments]


def tensors_of(policy: Policy, snapshot: Mapping[str, Tensor] | None = None) -> list[Payload]:
    """Return a checkpoint's tensors. The optimiser must not change until they are written.

    With a `snapshot` of the policy's weights, the module is free for other work meanwhile.
    """
    optimiser = policy.optimiser
    if policy.ranks.count > 1:  # All ranks must take part in gathering, but only the first one writes.
        payloads = [exact_payload(f"master/{name}", master) for name, master in policy.masters.items()]
    else:
        weights = snapshot or dict(zip(policy.shapes, policy.trained, strict=True))

        def read(name: str) -> memoryview:
            return exact_payload(name, optimiser.master_of(name, weights[name].detach().cpu())).read()

        shapes = policy.shapes.items()
        payloads = [Payload(f"master/{name}", tuple(shape), partial(read, name), "F32") for name, shape in shapes]
    moments = optimiser.moments
    for number, name in enumerate(policy.shapes):
        for key, value in moments.get(number, {}).items():
            payloads.append(exact_payload(f"adam.{key}/{name}", torch.as_tensor(value)))
    return payloads


def save(policy: Policy, folder: Path, now: float, keep: int = KEEP) -> Path:
    """Write a checkpoint, delete the oldest over `keep`, and return the manifest's path."""
    tensors = tensors_of(policy)
    if not policy.ranks.number:  # The first process has all values.
        store(tensors, policy.version, folder, now, keep)
    return checkpoint_paths(folder, policy.version)[1]


def write(
    tensors: Sequence[Payload], version: Version, path: Path, now: float, on_read: Callable[[], None] = lambda: None
) -> CheckpointFile:
    """Write a checkpoint's data. `on_read` is called as soon as the optimiser may change again."""
    fill_state(path, tensors)
    on_read()
    name = checkpoint_paths(Path(), version)[0].name
    return CheckpointFile(CheckpointInfo(RULE, version, name, hash_of(path), now), str(path))


def store(
    tensors: Sequence[Payload],
    version: Version,
    folder: Path,
    now: float,
    keep: int = KEEP,
    on_read: Callable[[], None] = lambda: None,
) -> CheckpointFile:
    """Like `write`, into the folder of checkpoints. The oldest ones over `keep` are deleted."""
    data, manifest = checkpoint_paths(folder, version)
    staged = folder / ".staged"  # With a fixed name, killed processes leave at most one such file.
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        written = write(tensors, version, staged, now, on_read)
        manifest.unlink(missing_ok=True)  # An older manifest of the same version would describe other bytes.
        commit(staged, data)
        staged.write_bytes(msgspec.json.encode(written.manifest))
        commit(staged, manifest)
    except (OSError, StoreError) as error:
        reason = error.__cause__ or error
        raise StoreError(f"can't write a checkpoint in {folder}: {reason}; free some space") from error
    finally:
        staged.unlink(missing_ok=True)
        prune(folder, keep)
    return CheckpointFile(written.manifest, str(data))


def restore_newest(policy: Policy, folder: Path, wanted: Version | None = None) -> tuple[Version | None, list[str]]:
    """Restore the newest whole checkpoint (of `wanted`, if given). Return its version or None, and notes for the log."""
    loaded, notes = _newest(policy, folder, lambda version: wanted is None or version == wanted)
    if loaded is None:
        return None, notes
    version, masters, moments = loaded
    policy.restore(masters, moments, version)
    return version, notes


def restore_moments(
    policy: Policy, folder: Path, max_behind: float = MAX_BEHIND, copied: CheckpointFile | None = None
) -> tuple[Version | None, list[str]]:
    """Restore the optimiser from a checkpoint up to `max_behind` steps older than the policy, without changing its weights.

    Slightly stale moments are a better start than none. An fp32 master weight is restored if it still rounds to the current
    bf16 weight: at low learning rates it holds the progress of many steps. `copied` competes with those in the folder.
    """
    step = policy.version.step
    loaded, notes = _newest(policy, folder, lambda version: step - max_behind <= version.step <= step, copied)
    # All processes take the same, or none.
    if len({*policy.ranks.all_gather(loaded and loaded[0])}) > 1 or loaded is None:
        return None, notes
    version, masters, moments = loaded
    for name, old in masters.items():
        current = policy.optimiser.master(name).cpu()
        policy.optimiser.set_master(name, torch.where(old.bfloat16() == current.bfloat16(), old, current))
    if step - version.step > MAX_BEHIND:  # The gradients' sizes still hold, but not their directions.
        moments = {number: state | {"exp_avg": torch.zeros_like(state["exp_avg"])} for number, state in moments.items()}
    policy.optimiser.set_moments(moments)
    policy.merge_adapters()
    policy.optimiser.skip_versions(version.step, step)
    return version, notes


def _newest(
    policy: Policy, folder: Path, wanted: Callable[[Version], bool], copied: CheckpointFile | None = None
) -> tuple[Loaded | None, list[str]]:
    notes: list[str] = []
    copy_place = checkpoint_paths(folder, copied.manifest.version)[1] if copied else None
    for path in sorted({*folder.glob("*.json"), *filter(None, [copy_place])}, reverse=True):
        if copied is not None and path == copy_place and not path.exists():
            try:
                if wanted(copied.manifest.version):
                    return _load_copy(policy, copied), notes
            except (OSError, SafetensorError, StoreError) as error:
                notes.append(f"the copy of the checkpoint {path.stem} can't be used: {str(error)[:200]}")
            continue
        try:
            manifest = msgspec.json.decode(path.read_bytes(), type=CheckpointInfo)
            if wanted(manifest.version):
                return _load(policy, folder / Path(manifest.data).name, manifest), notes
        except (OSError, msgspec.MsgspecError, SafetensorError, StoreError) as error:
            notes.append(_set_aside(path, str(error)[:200]))
    return None, notes


def _load_copy(policy: Policy, copied: CheckpointFile) -> Loaded:
    """The moments are cloned: tensors that map the file would keep all of its memory from being freed."""
    version, masters, moments = _load(policy, Path(copied.path), copied.manifest)
    cloned = {number: {key: value.clone() for key, value in state.items()} for number, state in moments.items()}
    return version, masters, cloned


def _load(policy: Policy, path: Path, manifest: CheckpointInfo) -> Loaded:
    if manifest.rule != RULE or hash_of(path) != manifest.data_hash:  # `rule` is the format version.
        raise StoreError("its data is not what its manifest says")
    masters: dict[str, Tensor] = {}
    moments: Moments = {}
    numbers = {name: number for number, name in enumerate(policy.shapes)}
    for name, tensor in load_file(path).items():
        kind, _, parameter = name.partition("/")
        if parameter not in numbers or not (kind == "master" or kind.startswith("adam.")):
            raise StoreError(f"it is of another model or of an older p2prl: it has {name[:64]!r}")
        if kind == "master":
            masters[parameter] = tensor
        else:
            moments.setdefault(numbers[parameter], {})[kind.removeprefix("adam.")] = tensor
    for name, shape in policy.shapes.items():
        if name not in masters or masters[name].shape != shape:
            raise StoreError(f"it is of another model: {name!r} is missing or has another shape")
        state = moments.get(numbers[name], {})
        if moments and (fault := policy.optimiser.fault_of(state, masters[name], manifest.version.step)):
            raise StoreError(fault)
    return manifest.version, masters, moments


def _set_aside(manifest: Path, why: str) -> str:
    number = 1
    while (aside := manifest.with_name(f"{manifest.stem}.corrupt-{number}")).exists():
        number += 1
    data = manifest.with_suffix(".safetensors")
    try:
        if data.exists():
            data.rename(data.with_name(f"{aside.name}.safetensors"))
        manifest.rename(aside)
    except OSError as error:
        return f"checkpoint {manifest.stem} is corrupt ({why}) and can't be renamed: {error}"
    return f"checkpoint {manifest.stem} is corrupt ({why}); renamed to {aside.name}"

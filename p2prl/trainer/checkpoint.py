"""Master weights and optimiser state on disk, so that a restarted learner continues where it was.

A checkpoint is a file `STEP-HASH.safetensors` with its manifest `STEP-HASH.json`.

Invariants: the manifest is written last, so a checkpoint that has one is whole, whenever the process was killed; the data
is checked against the manifest's blake3 before it is used; a corrupt checkpoint is renamed, never deleted, and the next
newest is taken.
"""

from collections.abc import Callable
from pathlib import Path

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor

from p2prl.errors import StoreError
from p2prl.models.state import commit
from p2prl.records import Version
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.optimiser import Moments
from p2prl.trainer.protocol import KEEP, MAX_BEHIND, RULE, Manifest, checkpoint_paths, hash_of, prune

Loaded = tuple[Version, dict[str, Tensor], Moments]


def save(policy: Policy, folder: Path, now: float, keep: int = KEEP) -> Path:
    """Write a checkpoint, delete the oldest over `keep`, and return the manifest's path."""
    version = policy.version
    data, manifest = checkpoint_paths(folder, version)
    staged = folder / ".staged"  # a killed process leaves one at most
    moments = policy.optimiser.moments
    tensors = {f"master/{name}": master for name, master in policy.masters.items()}
    for number, name in enumerate(policy.shapes):
        for key, value in moments.get(number, {}).items():
            tensors[f"adam.{key}/{name}"] = torch.as_tensor(value)
    if policy.ranks.number:
        return manifest  # the first process has all values, and writes them
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        save_file({name: value.detach().cpu().contiguous() for name, value in tensors.items()}, staged)
        digest = hash_of(staged)
        manifest.unlink(missing_ok=True)  # an older one of this very version describes other bytes
        commit(staged, data)
        staged.write_bytes(msgspec.json.encode(Manifest(RULE, version, data.name, digest, now)))
        commit(staged, manifest)
    except (OSError, SafetensorError) as error:  # safetensors raises its own when the disk is full
        raise StoreError(f"can't write a checkpoint in {folder}: {error}; free some space") from error
    finally:
        staged.unlink(missing_ok=True)
        prune(folder, keep)
    return manifest


def restore_newest(policy: Policy, folder: Path, wanted: Version | None = None) -> tuple[Version | None, list[str]]:
    """Restore the newest whole checkpoint (of `wanted`, if given). Return its version or None, and notes for the log."""
    loaded, notes = _newest(policy, folder, lambda version: wanted is None or version == wanted)
    if loaded is None:
        return None, notes
    version, masters, moments = loaded
    policy.restore(masters, moments, version)
    return version, notes


def restore_moments(policy: Policy, folder: Path) -> tuple[Version | None, list[str]]:
    """Restore the optimiser from a checkpoint up to MAX_BEHIND steps older than the policy, without changing its weights.

    Slightly stale moments are a better start than none. An fp32 master weight is restored if it still rounds to the current
    bf16 weight: at low learning rates it holds the progress of many steps.
    """
    step = policy.version.step
    loaded, notes = _newest(policy, folder, lambda version: step - MAX_BEHIND <= version.step <= step)
    # All processes take the same, or none.
    if len({*policy.ranks.all_gather(loaded and loaded[0])}) > 1 or loaded is None:
        return None, notes
    version, masters, moments = loaded
    for name, old in masters.items():
        current = policy.optimiser.master(name).cpu()
        masters[name] = torch.where(old.bfloat16() == current.bfloat16(), old, current)
    policy.restore(masters, moments, policy.version)
    policy.optimiser.skip_versions(version.step, step)
    return version, notes


def _newest(policy: Policy, folder: Path, wanted: Callable[[Version], bool]) -> tuple[Loaded | None, list[str]]:
    notes: list[str] = []
    for path in sorted(folder.glob("*.json"), reverse=True):
        try:
            manifest = msgspec.json.decode(path.read_bytes(), type=Manifest)
            if wanted(manifest.version):
                return _load(policy, folder, manifest), notes
        except (OSError, msgspec.MsgspecError, SafetensorError, StoreError) as error:
            notes.append(_set_aside(path, str(error)[:200]))
    return None, notes


def _load(policy: Policy, folder: Path, manifest: Manifest) -> Loaded:
    path = folder / Path(manifest.data).name
    if manifest.rule != RULE or hash_of(path) != manifest.data_hash:  # `rule` is the format version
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

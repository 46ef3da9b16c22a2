"""What a model's own code needs of memory, for the families that the plan's formulas do not describe.

A child process counts it from the config alone, on tensors without values. That takes some seconds, so the result is cached.
"""

import contextlib
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import msgspec
from blake3 import blake3

from p2prl import __version__


class Saved(NamedTuple):
    """The bytes that a token keeps for the backward pass."""

    in_layers: int
    in_largest_layer: int
    outside: int


class Counts(msgspec.Struct, frozen=True, kw_only=True):
    num_in_trainer: int  # The trainer holds so many parameters, since it drops image and audio towers.
    trainer_bytes: int  # This is their size, as some stay in float32.
    num_quantisable: int  # An engine can quantise so many parameters.
    cache_values: int  # A token adds so many to the KV cache.
    state_bytes: int  # Each sequence has recurrent states of this size.
    is_packed: bool
    saved: dict[str, dict[str, Saved]]  # The keys are `learner.training`, and then `learner.compute`.
    is_quadratic: bool = False  # Without fused attention, `saved` holds only at the length that was counted.


def find_counts(folder: Path, cache: Path) -> Counts | None:
    """Return the counts for a folder's config, or None if the model's code can't run without values."""
    key = blake3((folder / "config.json").read_bytes() + f"{__version__} {version('transformers')}".encode())
    path = cache / f".counts-{key.hexdigest()[:32]}.json"
    decode = msgspec.json.Decoder(Counts | None).decode
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        return decode(path.read_bytes())
    print("counting what this model needs of memory, which takes about a minute once", file=sys.stderr, flush=True)
    command = [sys.executable, "-P", "-m", "p2prl.trainer.model.counting", str(folder)]
    try:
        output = subprocess.run(command, capture_output=True, check=True).stdout.splitlines()[-1]
    except OSError, subprocess.SubprocessError:
        return None
    with contextlib.suppress(OSError):
        cache.mkdir(parents=True, exist_ok=True)
        path.write_bytes(output)
    return decode(output)

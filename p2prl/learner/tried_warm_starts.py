"""The warm starts that `recipe try` has trained on this machine, so that a run need not repeat one.

Each lies in the cache under a hash of all that decides its weights. So a recipe whose other settings have changed still
finds it, and one with other demonstrations or another schedule does not.
"""

import shutil
from collections.abc import Sequence
from pathlib import Path

import msgspec
from blake3 import blake3

from p2prl import __version__
from p2prl.models.lora_rule import lora_of
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import schedule
from p2prl.runtime.paths import Home, link, mtime_ns, replace_file
from p2prl.step_records import Episode
from p2prl.versions.weight_files import why_state_invalid

MAX_BYTES = 2**30  # for those before the newest


class Imitation(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a warm start. `losses` has the mean cross-entropy of a token before each step."""

    state: bytes
    losses: tuple[float, ...]
    num_rows: int  # that were trained on
    num_left_out: int  # for lack of memory
    took_s: float


class TriedWarmStart:
    def __init__(self, home: Home, recipe: Recipe, episodes: Sequence[Episode]) -> None:
        inputs = (
            (__version__, recipe.model.hash, recipe.model.files, recipe.start.hash, recipe.attempt),
            (lora_of(recipe), recipe.learner.compute, schedule(recipe, len(episodes))),
            (episodes, recipe.model.image_settings),
        )
        folder = home.cache / "warm-starts" / blake3(msgspec.msgpack.encode(inputs)).hexdigest()[:32]
        self.weights = folder / "weights"
        self._record = folder / "result.json"

    def find(self) -> Imitation | None:
        """Return the result, if its weights are intact. One that lacked memory is made again, since that may have passed."""
        try:
            result = msgspec.json.decode(self._record.read_bytes(), type=Imitation)
        except OSError, msgspec.DecodeError:
            return None
        return None if result.num_left_out or why_state_invalid(self.weights, result.state) else result

    def keep(self, result: Imitation, weights: Path) -> None:
        """Store a result, and delete the oldest others. Raises StoreError."""
        link(weights, self.weights)
        replace_file(self._record, msgspec.json.encode(result))
        own = self.weights.parent
        num_bytes = 0
        for other in sorted(set(own.parent.iterdir()) - {own}, key=mtime_ns, reverse=True):
            num_bytes += sum(file.stat().st_size for file in other.glob("*"))
            if num_bytes > MAX_BYTES:
                shutil.rmtree(other, ignore_errors=True)

"""Keep the version with the highest held-out score (`ranking.deciding_scores`), however old it gets.

It is a hard link to the weights, with that score in its name. Another link keeps the newest candidate while its scores come
in. A version that is only in memory gets an empty file instead, whose name ends in `.unsaved`. Its deltas then stay on the
disk, until it is written as one of the node's occasional full copies.

The links are in the `states` folder of weight files, where no other file has such a name, so that nothing else deletes them.
"""

import math
import os
import re
from pathlib import Path
from typing import NamedTuple

from p2prl.records import Version

NAME = re.compile(r"best-(-?\d\.\d{4}|-?\d\.\d{6}e[-+]\d+)-(\d+)\.(\d+)\.([0-9a-f]{64})(?:\.unsaved)?")
UNSAVED = ".unsaved"
UNSCORED = -math.inf
_UNSCORED_TEXT = "-1.0000"  # a reward of -1 is written -1.000000e+00


class Best(NamedTuple):
    reward: float
    version: Version
    path: Path

    @property
    def is_saved(self) -> bool:
        """Whether `path` has the weights."""
        return self.path.suffix != UNSAVED


def find_best(states: Path) -> Best | None:
    """Return the best version that was kept in this folder."""
    return max((best for best in find_kept(states) if best.reward != UNSCORED), default=None)


def find_unsaved(states: Path) -> list[Best]:
    """Return the kept versions that exist only as deltas from another."""
    return [best for best in find_kept(states) if not best.is_saved]


def keep_if_best(
    states: Path,
    version: Version,
    weights: Path | None,
    reward: float,
    is_final: bool = True,
    spared: Version | None = None,
) -> None:
    """Set a version's reward. Keep the best one, the newest one until its reward is final, and the `spared` one.

    `weights` is None for a version that is not on the disk in full. Raises OSError.
    """
    name = f"best-{_as_text(reward)}-{version.term}.{version.step}.{version.hash.hex()}"
    if before := [best for best in find_kept(states) if best.version == version]:
        before[0].path.rename(states / (name if before[0].is_saved else name + UNSAVED))
    elif weights is None:
        states.mkdir(mode=0o700, parents=True, exist_ok=True)
        (states / (name + UNSAVED)).touch()
    else:
        os.link(weights, states / name)
    settled = sorted(find_kept(states), key=lambda best: best.version)
    if not is_final or settled[-1].version != version:
        settled.pop()
    for best in sorted(settled)[:-1]:
        if best.version != spared:
            best.path.unlink(missing_ok=True)


def beats(reward: float, kept: Best | None) -> bool:
    """Whether an older version with this reward would replace the kept one, whose name has a rounded reward."""
    return kept is None or float(_as_text(reward)) > kept.reward


def _as_text(reward: float) -> str:
    if reward == UNSCORED:
        return _UNSCORED_TEXT
    return f"{reward:.4f}" if reward == 0 or 0.01 <= reward <= 1 else f"{reward:.6e}"


def find_kept(states: Path) -> list[Best]:
    kept = []
    for path in states.glob("best-*"):
        if parts := NAME.fullmatch(path.name):
            reward, term, step, digest = parts.groups()
            value = UNSCORED if reward == _UNSCORED_TEXT else float(reward)
            kept.append(Best(value, Version(int(term), int(step), bytes.fromhex(digest)), path))
    return kept

"""Keep the version with the highest reward on held-out prompts, however old it gets.

It is a hard link to the weights, with the reward in its name. Another link keeps the newest candidate while its scores come
in. A version that is only in memory gets an empty file instead, whose name ends in `.unsaved`. Its deltas then stay on the
disk, until it is written as one of the node's occasional full copies.

The links are in the `states` folder of weight files, where no other file has such a name, so that nothing else deletes them.
"""

import contextlib
import math
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from p2prl.records import Version

if TYPE_CHECKING:
    from p2prl.core.context import NodeContext
    from p2prl.evaluation.store import EvaluationStore
    from p2prl.versions.store import Versions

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


class BestKeeper:
    """Learners keep the best of all versions that they had, other nodes the best of those that they evaluated."""

    def __init__(self, context: "NodeContext", versions: "Versions", store: "EvaluationStore") -> None:
        self._context = context
        self._versions = versions
        self._store = store
        self._seen: object = None

    def moved(self, version: Version) -> None:
        """Handle a new version of the chain that this node follows, and the score that came with it."""
        # A new roster (the founder's list of learners) or a stop may revoke versions.
        seen = self._store.results.newest, self._context.rosters.newest
        can_link = any(self._versions.files.is_saved(best.version.hash) for best in self._store.unsaved_best)
        if seen != self._seen or can_link:
            self._seen = seen
            self.update()
        # The version is on the periodic evaluation schedule.
        if self._context.can_learn and self._store.scores.every and not self._store.scores.is_last(version):
            self.update(version)

    def update(self, candidate: Version | None = None) -> None:
        """Keep a candidate, record the newest median reward, and drop versions that the founder revoked."""
        versions = self._versions
        states = self._context.home.states
        newest = self._store.results.newest
        try:
            self._settle()
            kept: dict[Version, Path | None] = {best.version: best.path for best in _kept(states)}
            is_new = candidate is not None and candidate not in kept
            if candidate is not None and is_new and candidate.step and not self._is_revoked(candidate):
                if versions.files.is_saved(candidate.hash):
                    kept[candidate] = versions.files.saved_path(candidate.hash)
                elif versions.recoveries(candidate):
                    kept[candidate] = None
            scored = max(
                (kept_version for kept_version in kept if newest and kept_version.step == newest.step), default=None
            )
            is_in_range = newest and (self._context.recipe.has_reward_code or 0.0 <= newest.score.reward <= 1.0)
            if newest and scored and is_in_range:
                # The leader and all `eval.nodes` others have reported.
                is_final = newest.num_nodes > self._context.recipe.eval.nodes
                keep_if_best(states, scored, kept[scored], newest.score.reward, is_final)
            if is_new and candidate in kept and candidate != scored:
                keep_if_best(states, candidate, kept[candidate], UNSCORED, is_final=False)
        except OSError as error:
            self._context.log.warning("the best version is not kept", why=str(error)[:200])
        self._store.read_unsaved_best()

    def _settle(self) -> None:
        """Drop versions that are revoked, scored by another judge or lost, and link those that have been written."""
        versions = self._versions
        for best in _kept(self._context.home.states):
            is_void = self._is_revoked(best.version) or best.version.step < self._store.results.judged_from
            if is_void or not (best.is_saved or versions.recoveries(best.version)):
                best.path.unlink()
            elif not best.is_saved and versions.files.is_saved(best.version.hash):
                with contextlib.suppress(FileExistsError):  # after a crash at the next line
                    os.link(versions.files.saved_path(best.version.hash), best.path.with_suffix(""))
                best.path.unlink()

    def _is_revoked(self, version: Version) -> bool:
        manifest_id = self._versions.tree.find(version)
        return manifest_id is not None and not self._versions.tree.is_valid(manifest_id)


def find_best(states: Path) -> Best | None:
    """Return the best version that was kept in this folder."""
    return max((best for best in _kept(states) if best.reward != UNSCORED), default=None)


def find_unsaved(states: Path) -> list[Best]:
    """Return the kept versions that exist only as deltas from another."""
    return [best for best in _kept(states) if not best.is_saved]


def keep_if_best(states: Path, version: Version, weights: Path | None, reward: float, is_final: bool = True) -> None:
    """Set a version's reward. Keep the best one, and the newest one until its reward is final. Raises OSError.

    `weights` is None for a version that is not on the disk in full.
    """
    name = f"best-{_as_text(reward)}-{version.term}.{version.step}.{version.hash.hex()}"
    if before := [best for best in _kept(states) if best.version == version]:
        before[0].path.rename(states / (name if before[0].is_saved else name + UNSAVED))
    elif weights is None:
        states.mkdir(mode=0o700, parents=True, exist_ok=True)
        (states / (name + UNSAVED)).touch()
    else:
        os.link(weights, states / name)
    settled = sorted(_kept(states), key=lambda best: best.version)
    if not is_final or settled[-1].version != version:
        settled.pop()
    for best in sorted(settled)[:-1]:
        best.path.unlink(missing_ok=True)


def _as_text(reward: float) -> str:
    if reward == UNSCORED:
        return _UNSCORED_TEXT
    return f"{reward:.4f}" if reward == 0 or 0.01 <= reward <= 1 else f"{reward:.6e}"


def _kept(states: Path) -> list[Best]:
    kept = []
    for path in states.glob("best-*"):
        if parts := NAME.fullmatch(path.name):
            reward, term, step, digest = parts.groups()
            value = UNSCORED if reward == _UNSCORED_TEXT else float(reward)
            kept.append(Best(value, Version(int(term), int(step), bytes.fromhex(digest)), path))
    return kept

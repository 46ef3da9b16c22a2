"""Keep the version with the highest reward on held-out prompts, however old it gets.

It is a hard link to the weights, with the reward in its name. Another link keeps the newest candidate while its scores come
in.

The links are in the `states` folder of weight files, where no other file has such a name, so that nothing else deletes them.
"""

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

NAME = re.compile(r"best-(-?\d\.\d{4}|-?\d\.\d{6}e[-+]\d+)-(\d+)\.(\d+)\.([0-9a-f]{64})")
UNSCORED = -math.inf
_UNSCORED_TEXT = "-1.0000"  # a reward of -1 is written -1.000000e+00


class Best(NamedTuple):
    reward: float
    version: Version
    path: Path


class BestKeeper:
    """Learners keep the best of all versions that they had, other nodes the best of those that they evaluated."""

    def __init__(self, context: "NodeContext", versions: "Versions", store: "EvaluationStore") -> None:
        self._context = context
        self._versions = versions
        self._store = store
        self._seen: object = None

    def moved(self, version: Version) -> None:
        """Handle a new version of the chain that this node follows, and the score that came with it."""
        # A new roster (the founder's list of learners) may revoke versions.
        seen = self._store.results.newest, self._context.rosters.number
        if seen != self._seen:
            self._seen = seen
            self.update()
        # The version is on the periodic evaluation schedule.
        if self._context.can_learn and not self._store.scores.is_last(version):
            self.update(version)

    def update(self, candidate: Version | None = None) -> None:
        """Keep a candidate, record the newest median reward, and drop versions that the founder revoked."""
        versions = self._versions
        states = self._context.home.states
        newest = self._store.results.newest
        try:
            kept = {best.version: best.path for best in _kept(states)}
            is_new = candidate is not None and candidate not in kept
            if candidate is not None and is_new and candidate.step and versions.has_state(candidate):
                kept[candidate] = versions.state_path(candidate)
            for version in [kept_version for kept_version in kept if self._is_revoked(kept_version)]:
                if NAME.fullmatch((path := kept.pop(version)).name):
                    path.unlink()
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

    def _is_revoked(self, version: Version) -> bool:
        manifest_id = self._versions.tree.find(version)
        return manifest_id is not None and not self._versions.tree.is_valid(manifest_id)


def find_best(states: Path) -> Best | None:
    """Return the best version that was kept in this folder."""
    return max((best for best in _kept(states) if best.reward != UNSCORED), default=None)


def keep_if_best(states: Path, version: Version, weights: Path, reward: float, is_final: bool = True) -> None:
    """Set a version's reward. Keep the best one, and the newest one until its reward is final. Raises OSError."""
    path = states / f"best-{_as_text(reward)}-{version.term}.{version.step}.{version.hash.hex()}"
    if before := [best.path for best in _kept(states) if best.version == version]:
        before[0].rename(path)
    else:
        os.link(weights, path)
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

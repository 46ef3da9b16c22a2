"""Chooses the versions that `best.py` keeps, as new versions and their scores come in."""

import contextlib
import os
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.evaluation.best import UNSCORED, find_kept, keep_if_best
from p2prl.evaluation.ranking import deciding_scores
from p2prl.evaluation.store import EvaluationStore
from p2prl.records import Version
from p2prl.versions.store import Versions


class BestKeeper:
    """Learners keep the best of all versions that they had, other nodes the best of those that they evaluated."""

    def __init__(self, context: NodeContext, versions: Versions, store: EvaluationStore) -> None:
        self._context = context
        self._versions = versions
        self._store = store
        self._seen: object = None

    def moved(self, version: Version) -> None:
        """Handle a new version of the chain that this node follows, and the score that came with it."""
        # A new roster (the founder's list of learners) or a stop may revoke versions.
        seen = self._store.results.newest, self._context.rosters.newest, self._versions.is_head_valid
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
            kept: dict[Version, Path | None] = {best.version: best.path for best in find_kept(states)}
            is_new = candidate is not None and candidate not in kept
            if candidate is not None and is_new and candidate.step and not self._is_revoked(candidate):
                if versions.files.is_saved(candidate.hash):
                    kept[candidate] = versions.files.saved_path(candidate.hash)
                elif versions.recoveries(candidate):
                    kept[candidate] = None
            scored = max(
                (kept_version for kept_version in kept if newest and kept_version.step == newest.step), default=None
            )
            recipe = self._context.recipe
            deciding = scored and deciding_scores(recipe, self._store.history).get(scored.step)
            if newest and scored and deciding and (recipe.has_reward_code or 0.0 <= deciding.reward <= 1.0):
                # The leader and all `eval.nodes` others have reported.
                is_final = newest.num_nodes > recipe.eval.nodes
                keep_if_best(states, scored, kept[scored], deciding.reward, is_final)
            if is_new and candidate in kept and (candidate != scored or not deciding):
                keep_if_best(states, candidate, kept[candidate], UNSCORED, is_final=False)
        except OSError as error:
            self._context.log.warning("the best version is not kept", why=str(error)[:200])
        self._store.read_unsaved_best()

    def _settle(self) -> None:
        """Drop versions that are revoked or lost or whose score doesn't count, and link those that have been written."""
        versions = self._versions
        history = self._store.history
        unreliable = history.scores.keys() - history.reliable().keys()
        for best in find_kept(self._context.home.states):
            is_void = self._is_revoked(best.version) or best.version.step < self._store.results.judged_from
            is_void |= best.reward != UNSCORED and best.version.step in unreliable
            if is_void or not (best.is_saved or versions.recoveries(best.version)):
                best.path.unlink()
            elif not best.is_saved and versions.files.is_saved(best.version.hash):
                with contextlib.suppress(FileExistsError):  # after a crash at the next line
                    os.link(versions.files.saved_path(best.version.hash), best.path.with_suffix(""))
                best.path.unlink()

    def _is_revoked(self, version: Version) -> bool:
        """The ancestors of the version that a roster goes on from can't be heads, but they stay part of the run."""
        tree = self._versions.tree
        manifest_id = tree.find(version)
        roster = self._context.rosters.newest
        if manifest_id is None or roster is None or tree.is_valid(manifest_id) or roster.go_on_from not in tree:
            return False
        return tree.common_ancestor(manifest_id, roster.go_on_from) != manifest_id

"""Chooses the versions that `evaluation/best.py` keeps, as new versions and their scores come in."""

import contextlib
import os
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.errors import StoreError
from p2prl.evaluation.best import UNSCORED, find_kept, keep_if_best
from p2prl.evaluation.store import EvaluationStore
from p2prl.records import Version
from p2prl.versions.store import Versions


class BestKeeper:
    """Learners and the founder keep the best version that they had, and other nodes the best that they evaluated."""

    def __init__(self, context: NodeContext, versions: Versions, store: EvaluationStore) -> None:
        self._context = context
        self._versions = versions
        self._store = store
        self._seen: object = None
        store.keeps_warm_start |= self.is_founders_node

    @property
    def is_founders_node(self) -> bool:
        context = self._context
        if context.members:
            return context.members.owner == context.me
        return bool(context.rosters.founder) and context.home.founder.exists()

    def moved(self, version: Version) -> None:
        """Handle a new version of the chain that this node follows, and the score that came with it."""
        store = self._store
        seen = store.results.newest, store.history, store.table.num_breaks
        can_link = any(self._versions.files.is_saved(best.version.hash) for best in store.unsaved_best)
        if seen != self._seen or can_link:
            self._seen = seen
            self.update()
        is_scheduled = store.scores.every and not store.scores.is_last(version)
        if is_scheduled and (self._context.can_learn or self.is_founders_node):
            self.update(version)

    def update(self, candidate: Version | None = None, weights: Path | None = None) -> None:
        """Give the kept versions their scores, and add a candidate. `weights` is its file, if that was fetched apart."""
        if not self._store.is_up_to_date:
            return
        versions = self._versions
        states = self._context.home.states
        try:
            self._settle()
            kept = sorted((best.version for best in find_kept(states)), reverse=True)
            for version in kept:
                if any(best.version == version for best in find_kept(states)):  # A better one may have displaced it.
                    self._keep(version, None)
            if candidate is not None and candidate not in kept and self._store.table.has(candidate):
                if versions.files.is_saved(candidate.hash):
                    self._keep(candidate, versions.files.saved_path(candidate.hash))
                elif weights or versions.rebuild_plans(candidate):
                    self._keep(candidate, weights)
        except (OSError, StoreError) as error:
            self._context.log.warning("the best version is not kept", why=str(error)[:200])
        self._store.read_kept()

    def _keep(self, version: Version, weights: Path | None) -> None:
        reward = self._store.deciding_score(version.step)
        newest = self._store.results.newest
        # The leader and all `eval.nodes` others report a score.
        awaits_more = newest and newest.step == version.step and newest.num_nodes <= self._context.recipe.eval.nodes
        is_final = reward is not None and not awaits_more
        states = self._context.home.states
        keep_if_best(states, version, weights, UNSCORED if reward is None else reward, is_final, self._store.spared())

    def _settle(self) -> None:
        """Drop versions that are off the chain or lost or whose score doesn't count, and link those that are written."""
        versions = self._versions
        store = self._store
        store.mend()
        unreliable = store.history.scores.keys() - store.history.reliable().keys()
        for best in find_kept(self._context.home.states):
            is_void = not store.table.has(best.version) or best.version.step < store.results.judged_from
            is_void |= best.reward != UNSCORED and best.version.step in unreliable
            if is_void or not (best.is_saved or versions.rebuild_plans(best.version)):
                if best.is_saved:
                    versions.keep_survivor(best.version, best.path)
                best.path.unlink()
            elif not best.is_saved and versions.files.is_saved(best.version.hash):
                with contextlib.suppress(FileExistsError):  # after a crash at the next line
                    os.link(versions.files.saved_path(best.version.hash), best.path.with_suffix(""))
                best.path.unlink()

"""The training curves of the whole run for a running node, however late it joined.

Invariant: at most MAX_POINTS versions and the head are looked at, and each one's manifest, which has the step's metrics, is
read once.
"""

import asyncio

from p2prl.core.lineage import Lineage
from p2prl.evaluation import curves
from p2prl.evaluation.store import EvaluationStore
from p2prl.versions.chain.credit import decode_stored_manifest
from p2prl.versions.store import Versions

MAX_POINTS = 512


class Curve:
    def __init__(self, versions: Versions, lineage: Lineage, evaluation: EvaluationStore) -> None:
        self._versions = versions
        self._evaluation = evaluation
        self._results = evaluation.results
        self._lineage = lineage
        self._cached_rows: dict[bytes, curves.Rows] = {}  # by manifest

    async def columns(self) -> curves.Columns:
        """Return each metric's values, and their steps as "t". They include the run's earlier recipes, its lineage."""
        versions = self._versions
        cached = self._cached_rows
        start = versions.base.step
        num_steps = versions.head.step - start
        stride = 1 << (num_steps // MAX_POINTS).bit_length()  # a power of two: it rarely changes, so the cache hits
        links = [link for link in versions.tree.chain(versions.head_id) if link.version.step > start]
        # The first version of each stride, and the head.
        chosen = [*{link.version.step // stride: link for link in reversed(links)}.values()][::-1] + links[-1:]
        self._cached_rows = await asyncio.to_thread(
            lambda: {link.id: cached.get(link.id) or self._rows(link.id) for link in chosen}
        )
        newest = curves.held_out(self._results, versions.head.step, start)
        scores = curves.score_rows(self._evaluation.history.scores)
        rows = curves.merged([curves.inherited(self._lineage), *self._cached_rows.values(), scores, newest])
        columns = curves.columns(rows)
        base = self._results.base  # scores of the version that this recipe starts from, drawn as flat lines
        empty: list[float | None] = [None] * len(columns["t"])
        baselines = {"eval_base": base.reward if base else None}
        baselines |= {f"eval_set_{number}_base": each for number, each in enumerate(base.sets if base else (), 1)}
        for name, baseline in baselines.items():
            columns[name] = [baseline if step is not None and step >= start else None for step in columns["t"]]
        return {"reward": empty, "eval_reward": empty, **columns}

    def _rows(self, manifest_id: bytes) -> curves.Rows:
        signed = self._versions.signed(manifest_id)  # None where the chain was pruned meanwhile
        return curves.rows_of(decode_stored_manifest(signed)) if signed else {}

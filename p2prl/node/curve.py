"""The training curves of the whole run for a running node, however late it joined.

Invariant: at most MAX_POINTS versions and the head are looked at, and each is read once.
"""

import asyncio

from p2prl.core.lineage import Lineage
from p2prl.evaluation import curves
from p2prl.evaluation.results import Evaluations
from p2prl.versions.chain.credit import stored
from p2prl.versions.store import Versions

MAX_POINTS = 512


class Curve:
    def __init__(self, versions: Versions, lineage: Lineage, results: Evaluations) -> None:
        self._versions = versions
        self._results = results
        self._lineage = lineage
        self._read: dict[bytes, curves.Rows] = {}  # by manifest

    async def columns(self) -> curves.Columns:
        versions = self._versions
        known = self._read
        start = versions.base.step
        num_steps = versions.head.step - start
        width = 1 << (num_steps // MAX_POINTS).bit_length()  # doubles seldom, so the same versions are chosen
        links = [link for link in versions.tree.chain(versions.head_id) if link.version.step > start]
        chosen = [*{link.version.step // width: link for link in reversed(links)}.values()][::-1] + links[-1:]
        self._read = await asyncio.to_thread(
            lambda: {link.id: known.get(link.id) or self._rows(link.id) for link in chosen}
        )
        newest = curves.held_out(self._results, versions.head.step, start)
        found = curves.columns(curves.merged([curves.inherited(self._lineage), *self._read.values(), newest]))
        base = self._results.base
        empty: list[float | None] = [None] * len(found["t"])
        levels = {"eval_base": base.reward if base else None}
        levels |= {f"eval_set_{number}_base": each for number, each in enumerate(base.sets if base else (), 1)}
        for name, level in levels.items():
            found[name] = [level if step is not None and step >= start else None for step in found["t"]]
        return {"reward": empty, "eval_reward": empty, **found}

    def _rows(self, manifest_id: bytes) -> curves.Rows:
        signed = self._versions.signed(manifest_id)  # None where the chain was pruned meanwhile
        return curves.rows_of(stored(signed)) if signed else {}

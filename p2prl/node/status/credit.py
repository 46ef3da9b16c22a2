"""Count each node's credit: how much of the training data and steps it contributed, according to the versions' manifests.

A manifest names the workers of its groups. The table of curves keeps this node's share of each version.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain, islice

from p2prl.evaluation.curves.curve_table import ALL_STEPS
from p2prl.evaluation.curves.curve_writer import CurveWriter
from p2prl.records import Manifest
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.credit import (
    RECENT_VERSIONS,
    Credit,
    credited_workers,
    midnight,
)


class Shares:
    """Each node's share of the recent training data. It comes from signed manifests, so all nodes agree on it."""

    def __init__(self, newest_first: Iterable[Manifest]) -> None:
        workers = [credited_workers(each) for each in islice(newest_first, RECENT_VERSIONS)]
        self.num_steps = len(workers)
        self._groups = Counter(chain.from_iterable(workers))
        self._total = self._groups.total()

    def of(self, peer: str) -> float | None:
        return self._groups[short_peer_hash(peer)] / self._total if self._total else None


class Credits:
    """One node's credit, updated incrementally as the chain of versions grows."""

    def __init__(self, table: CurveWriter, earlier: Sequence[bytes] = ()) -> None:
        """`earlier` has the swarms of the recipes that this run had before the current one."""
        self._table = table
        self._earlier = [table.of(swarm) for swarm in earlier]
        self._counted: tuple[object, int, dict[str, Credit]] = None, 0, {}  # The day and chain, a step, and the sums.

    def read(self, now: float) -> dict[str, Credit]:
        """Return the credit of "today" and "ever". Reads what is new from the disk: not for the event loop."""
        periods = {"today": midnight(now), "ever": 0.0}
        state = periods, self._table.num_breaks
        counted_state, counted_step, before = self._counted
        if state != counted_state:
            counted_step = 0
            before = {
                name: sum((table.credit(0, ALL_STEPS, since) for table in self._earlier), Credit())
                for name, since in periods.items()
            }
        newest = self._table.newest(ALL_STEPS)
        last = newest.step if newest else 0
        credits = {
            name: before[name] + self._table.credit(counted_step + 1, last, since) for name, since in periods.items()
        }
        self._counted = state, last, credits
        return credits

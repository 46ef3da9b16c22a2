"""Count each node's credit: how much of the training data and steps it contributed, according to the versions' manifests.

A manifest's `makers` are the workers of its groups. Manifests link to their parents, in a chain that ends at the head. Old
ones are pruned, but those that name this node stay in the file `own_manifests`.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain, islice
from pathlib import Path

from p2prl.node import stored_versions
from p2prl.node.stored_versions import credit_over
from p2prl.records import Manifest
from p2prl.runtime.codec import ZERO_HASH
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.credit import (
    RECENT_VERSIONS,
    Credit,
    credit_of,
    decode_stored_manifest,
    midnight,
    read_pruned_manifests,
)
from p2prl.versions.store import Versions

Earlier = Callable[[], Sequence[stored_versions.StoredVersions]]


class Shares:
    """Each node's share of the recent training data. It comes from signed manifests, so all nodes agree on it."""

    def __init__(self, newest_first: Iterable[Manifest]) -> None:
        makers = [each.makers for each in islice(newest_first, RECENT_VERSIONS)]
        self.num_steps = len(makers)
        self._groups = Counter(chain.from_iterable(makers))
        self._total = self._groups.total()

    def of(self, peer: str) -> float | None:
        return self._groups[short_peer_hash(peer)] / self._total if self._total else None


class Credits:
    """One node's credit, updated incrementally as the chain of versions grows."""

    def __init__(self, versions: Versions, peer: str, own_manifests: Path, earlier: Earlier = list) -> None:
        """`earlier` reads the versions of the recipes that this run had before the current one."""
        self._earlier = earlier
        self._earlier_credit: tuple[float, dict[str, Credit]] = -1.0, {}  # the day, and the credit in those swarms
        self._versions = versions
        self._peer = peer
        self._own_manifests = own_manifests
        self._counted = b"", 0.0, dict[str, Credit]()  # the newest manifest that counts, the day, and the result

    def read(self, now: float) -> dict[str, Credit]:
        """Return the credit of "today" and "ever". Reads what is new from the disk: not for the event loop."""
        today = midnight(now)
        if self._earlier_credit[0] != today:
            swarms = self._earlier()
            self._earlier_credit = (
                today,
                {"today": credit_over(swarms, self._peer, today), "ever": credit_over(swarms, self._peer)},
            )
        return {name: credit + self._earlier_credit[1][name] for name, credit in self._in_this_swarm(today).items()}

    def _in_this_swarm(self, today: float) -> dict[str, Credit]:
        counted_head, day, before = self._counted
        head = self._versions.head_id
        new, end = self._walk_back(head, counted_head, {})
        periods = {"today": today, "ever": 0.0}
        if (end, day) == (counted_head, today):  # the chain only grew since the last count
            credits = {name: before[name] + credit_of(new, self._peer, since) for name, since in periods.items()}
        else:  # another day, a gap, or another branch has won
            new, end = self._walk_back(head, b"", self._versions.table.after())
            head = head if end == ZERO_HASH else b""  # the chain was pruned meanwhile: count again next time
            credits = {
                name: credit_of(chain(new, read_pruned_manifests(self._own_manifests)), self._peer, since)
                for name, since in periods.items()
            }
        self._counted = head, today, credits
        return credits

    def _walk_back(
        self, manifest_id: bytes, until: bytes, pruned_parents: dict[bytes, bytes]
    ) -> tuple[list[Manifest], bytes]:
        """Return the manifests back to `until` or to a missing one, and the id at which they end.

        `pruned_parents` bridges the gaps that pruning left in the chain.
        """
        manifests = list[Manifest]()
        while manifest_id not in (ZERO_HASH, until) and (signed := self._versions.signed(manifest_id)):
            manifests.append(decode_stored_manifest(signed))
            manifest_id = pruned_parents.get(manifest_id, manifests[-1].parent_id)
        return manifests, manifest_id

"""Bounds the history of a node that stays: of old versions it keeps the milestones, like a node that joins late.

In: the head's chain. Out: a thinner chain, in memory and on disk; old manifests that name this node, in a file of their own.

Invariants: a manifest that names this node's work is in that file before it leaves the chain. The version that the roster
goes on from stays. The event loop drops at most MAX_DROPPED versions at a time.
"""

import asyncio
from collections.abc import Iterator, Sequence
from itertools import islice
from statistics import fmean

from p2prl.here import Here
from p2prl.versions.credit import names, stored
from p2prl.versions.journal import Journal, Row
from p2prl.versions.ledger import Versions
from p2prl.versions.manifest_limits import SETTLED, is_milestone
from p2prl.versions.order import Link

WHOLE_BYTES, MAX_WHOLE = 6 * 2**20, 2048  # of the newest manifests, which have no gap
MAX_DROPPED = 32


class History:
    def __init__(self, here: Here, versions: Versions) -> None:
        self._here, self._versions = here, versions
        self._own = Journal(here.home.own_manifests, is_only_copy=True)

    async def thin(self) -> None:
        """Drop old versions and old side branches. Not for use while a head is followed. Raises StoreError."""
        versions, tree = self._versions, self._versions.tree
        await self._keep_own(tree.in_gaps(versions.head_id))
        versions.prune()
        await asyncio.sleep(0)
        while old := list(islice(self._old(), MAX_DROPPED)):
            await self._keep_own(old)
            gone = {link.id for link in old} & {
                link.id for link in islice(self._old(), MAX_DROPPED)
            }  # after a new roster
            parents = tree.parents_without(gone)
            versions.table.forget(gone, parents)
            tree.skip(versions.head_id, gone, parents)
        await versions.table.compact()

    def _old(self) -> Iterator[Link]:
        """Yield the versions of the chain that may go, the oldest first."""
        versions, rosters = self._versions, self._here.rosters
        mean_bytes = fmean([len(known.sealed) for known in versions.known.values()] or [1])
        num_whole = max(min(MAX_WHOLE, WHOLE_BYTES / mean_bytes), self._here.recipe.learner.max_age + SETTLED + 1)
        good = versions.scores.agreed and versions.scores.agreed.head.manifest_id  # learners may go back to this one
        for link in versions.tree.chain(versions.head_id) if versions.head_counts else ():
            if link.version.step >= versions.head.step - num_whole or link.id in versions.known:
                return
            if not is_milestone(link.version.step) and not rosters.needs(link.id) and link.id != good:
                yield link

    async def _keep_own(self, links: Sequence[Link]) -> None:
        here, table = self._here, self._versions.table

        def keep() -> None:
            for link in links:
                sealed = table.get(link.id)
                if sealed and (here.config.learner.keep == "all" or names(stored(sealed), here.me)):
                    self._own.append(Row(link.id, sealed, link.version.term, link.version.step, b""))
            self._own.sync()

        if links:
            await asyncio.to_thread(keep)

"""Keep count of what this node gave to the model, as the chain of versions grows.

In: the head's chain, in memory and on disk. Out: `Credit` of a day and of all days.
"""

from itertools import chain
from pathlib import Path

from p2prl.codec import ZERO_HASH
from p2prl.records import Manifest
from p2prl.versions.credit import Credit, credit_of, kept_in, midnight, stored
from p2prl.versions.ledger import Versions


class Credits:
    def __init__(self, versions: Versions, peer: str, own_manifests: Path) -> None:
        self._versions, self._peer, self._own_manifests = versions, peer, own_manifests
        self._counted = b"", 0.0, dict[str, Credit]()  # the newest manifest that counts, the day, and the result

    def read(self, now: float) -> dict[str, Credit]:
        """Return the credit of "today" and "ever". Reads what is new from the disk: not for the event loop."""
        (counted, day, before), head, today = self._counted, self._versions.head_id, midnight(now)
        new, end = self._back(head, counted, {})
        periods = {"today": today, "ever": 0.0}
        if (end, day) == (counted, today):
            found = {name: before[name] + credit_of(new, self._peer, since) for name, since in periods.items()}
        else:  # another day, a gap, or another branch has won
            new, end = self._back(head, b"", self._versions.table.after())
            head = head if end == ZERO_HASH else b""  # the chain was thinned meanwhile: count again next time
            found = {
                name: credit_of(chain(new, kept_in(self._own_manifests)), self._peer, since)
                for name, since in periods.items()
            }
        self._counted = head, today, found
        return found

    def _back(self, manifest_id: bytes, until: bytes, after: dict[bytes, bytes]) -> tuple[list[Manifest], bytes]:
        """Return the manifests back to `until` or to a missing one, and the id at which they end."""
        found = list[Manifest]()
        while manifest_id not in (ZERO_HASH, until) and (sealed := self._versions.sealed(manifest_id)):
            found.append(stored(sealed))
            manifest_id = after.get(manifest_id, found[-1].parent_id)
        return found, manifest_id

"""Keep count of what this node gave to the model, as the chain of versions grows.

In: the head's chain, in memory and on disk. Out: `Credit` of a day and of all days.
"""

import asyncio
from itertools import chain
from pathlib import Path

from p2prl.records import Manifest
from p2prl.runtime.codec import ZERO_HASH
from p2prl.telemetry.status import finite
from p2prl.versions.chain.credit import Credit, credit_of, kept_in, midnight, step_row, stored
from p2prl.versions.store import Versions


class Credits:
    def __init__(self, versions: Versions, peer: str, own_manifests: Path) -> None:
        self._versions = versions
        self._peer = peer
        self._own_manifests = own_manifests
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


# Return the rewards of the whole run by training step, however late this node came or started again.
#
# Invariant: at most MAX_POINTS versions and the head are looked at, and each is read once.

MAX_POINTS = 256


class Curve:
    def __init__(self, versions: Versions) -> None:
        self._versions = versions
        self._read: dict[bytes, dict[str, float]] = {}  # by manifest

    async def columns(self) -> dict[str, list[float | None]]:
        versions = self._versions
        known = self._read
        width = 1 << (versions.head.step // MAX_POINTS).bit_length()  # doubles seldom, so the same versions are chosen
        links = [link for link in versions.tree.chain(versions.head_id) if link.version.step]
        chosen = [*{link.version.step // width: link for link in reversed(links)}.values()][::-1] + links[-1:]
        self._read = read = await asyncio.to_thread(
            lambda: {link.id: known.get(link.id) or self._values(link.id) for link in chosen}
        )
        rewards = {float(link.version.step): read[link.id].get("reward") for link in chosen}
        scores = {each.get("eval_step", -1.0): each.get("eval_reward") for each in read.values()}
        newest = versions.evaluations.newest
        base = versions.evaluations.base
        if newest is not None:
            scores[newest.step] = newest.score.reward
        steps = sorted(step for step in rewards | scores if 0 <= step <= versions.head.step)
        return {
            "t": [*steps],
            "reward": [*map(rewards.get, steps)],
            "eval_reward": [*map(scores.get, steps)],
            "eval_base": [base and base.reward for _ in steps],
        }

    def _values(self, manifest_id: bytes) -> dict[str, float]:
        if not (sealed := self._versions.sealed(manifest_id)):  # the chain was thinned meanwhile
            return {}
        row = step_row(stored(sealed))
        return row.metrics | finite({} if row.reward_mean is None else {"reward": row.reward_mean})

"""Return the rewards of the whole run by training step, however late this node came or started again.

In: the head's chain, in memory and on disk. Out: the columns of a plot, as `figures.Series` gives them, with steps as "t".

Invariant: at most MAX_POINTS versions and the head are looked at, and each is read once.
"""

import asyncio

from p2prl.status import finite
from p2prl.versions.credit import stored
from p2prl.versions.ledger import Versions
from p2prl.versions.step_row import step_row

MAX_POINTS = 256


class Curve:
    def __init__(self, versions: Versions) -> None:
        self._versions = versions
        self._read: dict[bytes, dict[str, float]] = {}  # by manifest

    async def columns(self) -> dict[str, list[float | None]]:
        versions, known = self._versions, self._read
        width = 1 << (versions.head.step // MAX_POINTS).bit_length()  # doubles seldom, so the same versions are chosen
        links = [link for link in versions.tree.chain(versions.head_id) if link.version.step]
        chosen = [*{link.version.step // width: link for link in reversed(links)}.values()][::-1] + links[-1:]
        self._read = read = await asyncio.to_thread(
            lambda: {link.id: known.get(link.id) or self._values(link.id) for link in chosen}
        )
        rewards = {float(link.version.step): read[link.id].get("reward") for link in chosen}
        scores = {each.get("eval_step", -1.0): each.get("eval_reward") for each in read.values()}
        newest, base = versions.evaluations.newest, versions.evaluations.base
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

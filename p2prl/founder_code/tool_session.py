"""The daemon's handle on one group's environment instances, which live in one reward process."""

import json
from collections.abc import Callable, Mapping
from functools import partial

from p2prl.environments.messages import RewardInput
from p2prl.founder_code import messages
from p2prl.founder_code.calling import MAX_ERROR_CHARACTERS
from p2prl.founder_code.child import RewardProcess
from p2prl.founder_code.client import RewardClient
from p2prl.founder_code.episodes import EpisodesLost, HostBusy, ProcessLost, RequestRefused, ToolsCrashed
from p2prl.founder_code.pool import ProcessGone
from p2prl.founder_code.totals import GroupScores
from p2prl.runtime.children import ChildDied


class ToolSession:
    """Implements `episodes.Tools`. `key` is unique among the client's sessions."""

    def __init__(self, client: RewardClient, key: int) -> None:
        self._client = client
        self._key = key
        self._child: RewardProcess | None = None

    async def reset(self, row: RewardInput, size: int, seed: int) -> messages.Opened:
        opened = await self._ask(partial(messages.Open, key=self._key, row=row, size=size, seed=seed), messages.Opened)
        if opened.is_refused:
            raise RequestRefused(opened.error[:MAX_ERROR_CHARACTERS])
        if opened.error:
            raise (HostBusy if opened.is_busy else EpisodesLost)(opened.error[:MAX_ERROR_CHARACTERS])
        return opened

    async def call(self, turns: dict[int, str]) -> dict[int, messages.CallResults]:
        num_calls = sum(len(json.loads(turn).get("tool_calls", ())) or 1 for turn in turns.values())
        return await self._play(messages.Call, turns, num_calls)

    async def deliver(self, turns: Mapping[int, messages.AgentTurn | None]) -> dict[int, messages.CallResults]:
        return await self._play(messages.Deliver, turns, sum(map(messages.num_steps, turns.values())))

    async def _play(
        self, kind: Callable[..., object], turns: Mapping[int, object], num_calls: int
    ) -> dict[int, messages.CallResults]:
        called = await self._ask(partial(kind, key=self._key, turns=turns), messages.Called, num_calls)
        if called.error or called.results.keys() != turns.keys():
            raise EpisodesLost(called.error[:MAX_ERROR_CHARACTERS] or "the reward process sent a malformed reply")
        return called.results

    async def score(self, group: RewardInput) -> GroupScores:
        try:
            scores, is_spent = await self._client.score_once(group, self._child, self._key)
        except ProcessGone as error:
            raise ProcessLost(str(error)) from None
        if is_spent:
            raise ToolsCrashed("the reward functions ran out of memory (setting reward.memory)")
        if scores.is_unscored and self._child is not None and not self._child.alive:
            raise ToolsCrashed(scores.errors[0])
        return scores

    def close(self) -> None:
        if self._child is not None:
            self._client.tell(self._child, partial(messages.Close, key=self._key))
            self._child = None

    async def _ask[T: (messages.Opened, messages.Called)](
        self, make: Callable[[int], object], kind: type[T], num_calls: int = 0
    ) -> T:
        try:
            self._child, reply = await self._client.ask(make, self._child, num_calls)
        except ProcessGone as error:
            raise ProcessLost(str(error)) from None
        except ChildDied as error:
            raise ToolsCrashed(str(error)) from None
        if not isinstance(reply, kind):
            raise EpisodesLost("the reward process sent a malformed reply")
        return reply

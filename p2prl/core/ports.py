"""Interfaces between the loops and the processes that they use: real child processes, or scripts in a simulation."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from p2prl.environments.messages import Ready, ScoringItem, ScoringResult, TurnItem
from p2prl.environments.rewards.totals import GroupScores
from p2prl.records import Group, Prompt


class ChildPort(Protocol):
    """The engine or the learner, as `children.Child`."""

    on_notice: Callable[[Any], None]  # called with records that answer no request

    @property
    def alive(self) -> bool: ...

    async def start(self, setup: object | None, *, timeout_s: float = ...) -> Any: ...
    async def request(self, make: Callable[[int], object], *, timeout_s: float) -> Any: ...
    async def stop(self, patience_s: float | None = None) -> None: ...


class EnvironmentPort(Protocol):
    """As `environments.client.EnvironmentClient`."""

    @property
    def ready(self) -> Ready | None: ...

    async def start(self) -> Ready: ...
    async def prompts(self, indices: Sequence[int]) -> tuple[Prompt, ...]: ...
    async def turns(self, items: Sequence[TurnItem]) -> tuple[tuple[int, ...], ...]: ...
    async def texts(self, parts: Sequence[tuple[int, ...]]) -> tuple[str, ...]: ...
    async def score_groups(self, groups: Sequence[Group]) -> tuple[ScoringResult, ...]: ...
    async def score_items(self, items: tuple[ScoringItem, ...]) -> tuple[ScoringResult, ...]: ...
    async def run_reward_code(self, item: ScoringItem) -> GroupScores: ...
    async def stop(self) -> None: ...


@dataclass(frozen=True)
class Ports:
    """The processes beside one node's loops."""

    engine: ChildPort
    learner: ChildPort
    environment: EnvironmentPort

"""Interfaces of a node's child processes, so that the simulator can substitute scripted fakes."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from p2prl.environments.messages import (
    DemonstrationRules,
    EncodedDemonstration,
    Ready,
    ScoringItem,
    ScoringResult,
    TurnItem,
)
from p2prl.founder_code.episodes import Episodes
from p2prl.founder_code.totals import GroupScores
from p2prl.records import Group, Hash, Pixels, Prompt


class ChildPort(Protocol):
    """The engine or trainer process. Implemented by `children.Child`."""

    on_notice: Callable[[Any], None]  # called with messages that aren't replies

    @property
    def alive(self) -> bool: ...

    async def start(self, setup: object | None, *, timeout_s: float = ...) -> Any: ...
    # `make` builds the request from its id.
    async def request(self, make: Callable[[int], object], *, timeout_s: float) -> Any: ...
    # The process is killed if it has not exited within `patience_s`.
    async def stop(self, patience_s: float | None = None) -> None: ...


class EnvironmentPort(Protocol):
    """The process that builds prompts and scores completions. Implemented by `founder_code.environment`."""

    @property
    def ready(self) -> Ready | None: ...
    @property
    def num_reward_slots(self) -> int: ...  # how many groups to give to `run_reward_code` at once
    @property
    def cpu_s(self) -> float: ...  # that its running processes have taken

    async def start(self) -> Ready: ...
    async def prompts(self, indices: Sequence[int]) -> tuple[Prompt, ...]: ...
    async def pixels(self, hashes: Sequence[Hash]) -> tuple[Pixels, ...]: ...
    async def picture(self, name: str) -> bytes: ...
    async def prompt_text(self, group: Group) -> str: ...
    # The environment's next reply, as tokens, in each multi-turn conversation.
    async def turns(self, items: Sequence[TurnItem]) -> tuple[tuple[int, ...], ...]: ...
    # Decodes alternating policy and environment turns.
    async def texts(self, parts: Sequence[tuple[int, ...]]) -> tuple[str, ...]: ...
    async def references(self, indices: Sequence[int]) -> tuple[str, ...]: ...
    async def score_groups(self, groups: Sequence[Group]) -> tuple[ScoringResult, ...]: ...
    async def score_items(self, items: tuple[ScoringItem, ...]) -> tuple[ScoringResult, ...]: ...
    async def run_reward_code(self, item: ScoringItem) -> GroupScores: ...
    async def open_episodes(self, index: int, size: int, seed: int, step: int) -> Episodes: ...
    async def encode_demonstrations(
        self, lines: Sequence[bytes], rules: DemonstrationRules
    ) -> tuple[EncodedDemonstration, ...]: ...
    async def stop(self) -> None: ...


@dataclass(frozen=True)
class Ports:
    """One node's child processes."""

    engine: ChildPort
    trainer: ChildPort
    environment: EnvironmentPort

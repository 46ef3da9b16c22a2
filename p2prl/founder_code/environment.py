"""A recipe's environment together with its founder's reward functions and tools."""

import asyncio
import itertools
from functools import partial
from typing import IO

import msgspec

from p2prl.config import RewardSection
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.conversation import split_turns
from p2prl.environments.messages import ScoringItem
from p2prl.errors import ConfigError
from p2prl.founder_code import consent
from p2prl.founder_code.agents.episodes import AgentEpisodes
from p2prl.founder_code.bundle import Bundle
from p2prl.founder_code.client import RewardClient
from p2prl.founder_code.episodes import Episodes, LocalEpisodes, replay
from p2prl.founder_code.tool_session import ToolSession
from p2prl.founder_code.totals import GroupScores
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home


class EnvironmentWithCode(EnvironmentClient):
    """Implements `ports.EnvironmentPort`. The founder's code, if there is any, starts at its first use."""

    def __init__(
        self,
        recipe: Recipe,
        home: Home,
        stderr: IO[bytes] | None = None,
        limits: RewardSection | None = None,
        *,
        has_consent: bool = False,
    ) -> None:
        """`limits` are the owner's settings for reward code, which runs in a second process."""
        super().__init__(recipe, home, stderr)
        limits = limits or RewardSection()
        self._rewards = RewardClient(recipe, home, limits, stderr, has_consent=has_consent)
        self.may_call_out = limits.network  # Each run of the code may then cost money.
        self.recipe = recipe
        self._code_home = home
        self._session_keys = itertools.count()

    async def stop(self) -> None:
        await asyncio.gather(super().stop(), self._rewards.stop())

    @property
    def num_reward_slots(self) -> int:
        return self._rewards.num_slots

    @property
    def cpu_s(self) -> float:
        return super().cpu_s + self._rewards.cpu_s

    async def run_reward_code(self, item: ScoringItem) -> GroupScores:
        """Run the recipe's reward code on a group. Raises ConfigError where it may not run, or can't be imported.

        With tools, the group's turns are played again, under the seed that evaluations use.
        """
        if self._spec.has_tools:
            pairs = itertools.zip_longest(item.completions, item.runs, fillvalue=())
            turns = [split_turns(*pair).drawn for pair in pairs]
            return await replay(
                await self.open_episodes(item.index, len(turns), item.index, item.step), turns, item.finishes
            )
        reward_input = await self.reward_input(item)
        return await self._rewards.score(msgspec.structs.replace(reward_input, step=item.step))

    async def open_episodes(self, index: int, size: int, seed: int, step: int) -> Episodes:
        """Begin a group's episodes with the recipe's tools. Raises EpisodesLost, or as `run_reward_code` does."""
        tools = self.tool_session()
        section = self.recipe.tools
        begin = partial(AgentEpisodes.open, section=section) if section.agent else LocalEpisodes.open
        return await begin(self, tools, self._spec.rules, index=index, size=size, seed=seed, step=step)

    def bundle(self) -> Bundle:
        """Return the founder's code. Raises ConfigError if it is not on this machine."""
        if (bundle := consent.stored_bundle(self.recipe, self._code_home)) is None:
            raise ConfigError(
                f"the file {self.recipe.reward.file} is not here; put it beside the recipe, or join the swarm"
            )
        return bundle

    def tool_session(self) -> ToolSession:
        return ToolSession(self._rewards, next(self._session_keys))

"""The daemon's side of the reward process. A process that hangs or dies is started again by the next request."""

import asyncio
import math
import os
from pathlib import Path
from typing import IO

from p2prl.config import RewardSection
from p2prl.environments.messages import RewardInput
from p2prl.environments.rewards import consent, messages
from p2prl.environments.rewards.calling import MAX_REWARD
from p2prl.environments.rewards.models import fetch_models
from p2prl.environments.rewards.totals import GroupScores, combine, unscored
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe
from p2prl.runtime.children import Child, ChildDied
from p2prl.runtime.paths import Home

MODULE = "p2prl.environments.rewards.process"
START_TIMEOUT_S = 600.0  # for imports, and a reward model from a slow disk
# Environment variables that reward code always gets.
_HARMLESS = ("PATH", "LANG", "LC_ALL", "TZ", "PYTHONPATH", "LD_LIBRARY_PATH", "VIRTUAL_ENV")
_FOR_NETWORK = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy", "SSL_CERT_FILE")
_GPU_DEVICES = ("nvidia*", "dxg", "kfd", "dri")


class RewardCodeRefused(ConfigError):
    """The reward file may not run here, or can't be imported."""


class RewardClient:
    def __init__(self, recipe: Recipe, home: Home, settings: RewardSection, stderr: IO[bytes] | None = None) -> None:
        self._recipe = recipe
        self._home = home
        self._settings = settings
        self._scratch = home.reward_scratch / recipe.reward.hash[:16]
        self._environ = self._variables()
        # Blank the others before the process starts: /proc/self/environ keeps what it was started with.
        blanked = dict.fromkeys(os.environ, "") | self._environ
        self._child = Child(MODULE, (), messages.Reply, environ=blanked, stderr=stderr, patience_s=0.5)
        self._lock = asyncio.Lock()

    def _variables(self) -> dict[str, str]:
        settings = self._settings
        passed = (*_HARMLESS, *settings.secrets, *(_FOR_NETWORK if settings.network else ()))
        variables = {name: os.environ[name] for name in passed if name in os.environ}
        variables |= dict.fromkeys(("HOME", "TMPDIR", "XDG_CACHE_HOME", "HF_HOME"), str(self._scratch))
        variables |= {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false", "PYTHONDONTWRITEBYTECODE": "1"}
        if self._recipe.reward.models or not settings.network:
            variables |= {"HF_HUB_CACHE": str(self._home.reward_models), "HF_HUB_OFFLINE": "1"}
        if settings.device == "cpu":
            variables["CUDA_VISIBLE_DEVICES"] = ""
        elif "CUDA_VISIBLE_DEVICES" in os.environ:
            variables["CUDA_VISIBLE_DEVICES"] = os.environ["CUDA_VISIBLE_DEVICES"]
        return variables

    async def start(self) -> None:
        """Import the reward file. Raises ConfigError without the owner's consent, or when the import fails."""
        reward = self._recipe.reward
        if not consent.may_score(self._recipe, self._home):
            raise RewardCodeRefused(
                f"the rewards come from the Python file {reward.file}; to let it run, add --trust-code"
            )
        path = consent.stored_file(self._recipe, self._home)
        if path is None:
            raise RewardCodeRefused(
                f"the reward file {reward.file} is not here; put it beside the recipe, or join the swarm"
            )
        await asyncio.to_thread(fetch_models, reward.models, self._home.reward_models)
        self._scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        devices = [device for name in _GPU_DEVICES for device in Path("/dev").glob(name)]
        setup = messages.Setup(
            path=str(path),
            name=Path(reward.file).name,
            hash=reward.hash,
            functions=reward.functions,
            is_chat=reward.format == "chat",
            scratch=str(self._scratch),
            readable=(str(self._home.reward_models),),
            devices=tuple(map(str, devices)) if self._settings.device == "gpu" else (),
            keep=tuple(self._environ),
            network=self._settings.network,
            memory_bytes=self._settings.memory,
        )
        try:
            await self._child.start(setup, timeout_s=START_TIMEOUT_S)
        except ChildDied as error:
            raise RewardCodeRefused(str(error)) from None

    async def stop(self) -> None:
        await self._child.stop()

    async def score(self, group: RewardInput) -> GroupScores:
        """Return a group's rewards, or why it has none. Raises ConfigError only when the process can't start."""
        reward = self._recipe.reward
        count = len(group.completions)
        timeout_s = self._settings.timeout_s
        async with self._lock:
            if not self._child.alive:
                await self.start()
            try:
                async with asyncio.timeout(timeout_s):
                    reply = await self._child.request(
                        lambda request_id: messages.Score(request_id, group), timeout_s=timeout_s * 2
                    )
            except TimeoutError:
                await self._child.stop(0.0)
                why = f"the reward functions took more than {timeout_s:g} s for one group (setting reward.timeout_s)"
                return unscored(count, len(reward.functions), why)
            except ChildDied as error:
                return unscored(count, len(reward.functions), str(error))
        if not _is_well_formed(reply, count, len(reward.functions)):
            return unscored(count, len(reward.functions), "the reward process sent a malformed reply")
        return combine(reply.values, reply.errors, reward.all_weights)


def _is_well_formed(reply: messages.Scored, count: int, num_functions: int) -> bool:
    numbers = [value for row in reply.values for value in row if value is not None]
    has_shape = len(reply.errors) == count and [len(row) for row in reply.values] == [num_functions] * count
    return has_shape and all(math.isfinite(value) and abs(value) <= MAX_REWARD for value in numbers)

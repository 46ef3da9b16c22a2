"""The daemon's side of the reward processes. One that hangs, dies or runs out of memory is replaced."""

import asyncio
import contextlib
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import IO, Any

from msgspec.structs import replace

from p2prl.config import RewardSection
from p2prl.environments.messages import RewardInput
from p2prl.environments.scorer import CHARACTERS_A_TOKEN
from p2prl.errors import HubUnreachable, P2prlError
from p2prl.founder_code import consent, messages
from p2prl.founder_code.calling import MAX_ERROR_CHARACTERS, MAX_REWARD
from p2prl.founder_code.child import RewardProcess, remove_abandoned
from p2prl.founder_code.messages import RewardCodeRefused, ToolRefused
from p2prl.founder_code.models import fetch_models
from p2prl.founder_code.pool import Pool
from p2prl.founder_code.totals import GroupScores, combine, unscored
from p2prl.recipe import Recipe
from p2prl.runtime.children import ChildDied, trim_log
from p2prl.runtime.paths import Home
from p2prl.runtime.tasks import TaskSet

MAX_CALLS_S = 720.0  # for all calls of a round, since other groups wait for the process
START_TIMEOUT_S = 600.0  # for imports, and a reward model from a slow disk
# Environment variables that reward code always gets.
HARMLESS = ("PATH", "LANG", "LC_ALL", "TZ", "PYTHONPATH", "LD_LIBRARY_PATH", "VIRTUAL_ENV")
FOR_NETWORK = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy", "SSL_CERT_FILE")
_GPU_DEVICES = ("nvidia*", "dxg", "kfd", "dri")
_THREADS = "/proc/self/task"  # CUDA names its threads there, and does not start if it can't


class JudgeUnreachable(RewardCodeRefused):
    """Code with network access failed at its import. A service starts again after this exit code."""

    exit_code = HubUnreachable.exit_code


class RewardClient:
    def __init__(
        self,
        recipe: Recipe,
        home: Home,
        settings: RewardSection,
        stderr: IO[bytes] | None = None,
        *,
        has_consent: bool = False,
    ) -> None:
        """`has_consent`: the owner has asked for this one use, which no stored decision records."""
        self._has_consent = has_consent
        self._recipe = recipe
        self._home = home
        self._settings = settings
        self._scratch = home.reward_scratch / recipe.reward.hash[:16]
        self._environ = self._variables()
        self._stderr = stderr
        self._setup: messages.Setup | None = None
        self._telling = TaskSet()
        # Each process would put its own copy of a reward model on the GPU.
        self._pool = Pool(self._spawn, 1 if settings.device == "gpu" else settings.concurrency, settings.memory)

    @property
    def num_slots(self) -> int:
        """How many groups to score at once."""
        return self._pool.num_slots

    @property
    def cpu_s(self) -> float:
        return self._pool.cpu_s

    def _variables(self) -> dict[str, str]:
        settings = self._settings
        passed = (*HARMLESS, *settings.secrets, *(FOR_NETWORK if settings.network else ()))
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
        async with self._pool.lease():
            pass

    async def stop(self) -> None:
        await self._pool.stop()
        await asyncio.gather(*self._telling)

    async def _spawn(self) -> RewardProcess:
        if not (self._has_consent or consent.may_score(self._recipe, self._home)):
            raise RewardCodeRefused(
                f"the rewards come from the Python file {self._recipe.reward.file}; to let it run, add --trust-code"
            )
        if self._setup is None or not all(map(os.path.isdir, (self._setup.folder, self._scratch))):  # an emptied cache
            self._setup = await asyncio.to_thread(self._prepare)
        # Blank the others before the process starts: /proc/self/environ keeps what it was started with.
        blanked = dict.fromkeys(os.environ, "") | self._environ
        child = RewardProcess(self._scratch, blanked, self._stderr)
        try:
            ready = await child.start(self._setup, timeout_s=START_TIMEOUT_S)
        except ChildDied as error:
            raise RewardCodeRefused(str(error)) from None
        if not ready.error:
            return child
        await child.stop()
        if ready.is_tool_refused:
            raise ToolRefused(ready.error)
        if unset := [name for name in self._settings.secrets if name not in os.environ]:
            raise RewardCodeRefused(f"{ready.error}. Set the variables of reward.secrets: {', '.join(unset)}")
        if ready.is_transient:
            raise JudgeUnreachable(f"{ready.error}. If its judge is down, start again later; a service does so itself")
        raise RewardCodeRefused(ready.error)

    def _prepare(self) -> messages.Setup:
        """Put the bundle's files and models in place. Blocks."""
        reward = self._recipe.reward
        if (unpacked := consent.unpack(self._recipe, self._home)) is None:
            raise RewardCodeRefused(
                f"the reward file {reward.file} is not here; put it beside the recipe, or join the swarm"
            )
        bundle, folder = unpacked
        fetch_models(reward.models, self._home.reward_models)
        self._scratch.mkdir(mode=0o700, parents=True, exist_ok=True)
        remove_abandoned(self._scratch)
        tools = self._recipe.tools
        devices = [str(device) for name in _GPU_DEVICES for device in Path("/dev").glob(name)]
        return messages.Setup(
            folder=str(folder.absolute()),
            entry=bundle.entry,
            module=bundle.module,
            functions=reward.functions,
            is_chat=reward.format == "chat",
            scratch=str(self._scratch.resolve()),
            readable=(str(self._home.reward_models),),
            devices=(*devices, _THREADS) if self._settings.device == "gpu" else (),
            keep=tuple(self._environ),
            secrets=self._settings.secrets,
            network=self._settings.network,
            memory_bytes=self._settings.memory,
            max_steps=self._recipe.learner.last_version,
            tools=tools.functions,
            environment=tools.environment,
            rules=messages.ToolRules(tools.observation, takes_last_reward=tools.step_rewards == "last"),
            tool_timeout_s=self._settings.tool_timeout_s,
            max_result_characters=CHARACTERS_A_TOKEN * self._recipe.environment.max_given_tokens,
            group_size=self._recipe.sampling.group_size,
            groups_per_step=self._recipe.learner.groups_per_step,
            agent=tools.agent,
            failure_reward=tools.failure_reward,
            stop=self._recipe.sampling.stop,
            timeout_s=self._settings.timeout_s,
        )

    async def score(self, group: RewardInput) -> GroupScores:
        """Return a group's rewards, or why it has none. Raises ConfigError only when no process can start."""
        scores, is_spent = await self.score_once(group)
        if is_spent:  # a function may have caught a MemoryError, so even its rewards can't be trusted
            scores, _ = await self.score_once(group)
        return scores

    async def score_once(
        self, group: RewardInput, holder: RewardProcess | None = None, key: int | None = None
    ) -> tuple[GroupScores, bool]:
        """Return the scores, and whether the process was ended for its memory. `holder` has the episodes `key`."""
        reward = self._recipe.reward
        shape = len(group.completions), len(reward.functions)
        # A larger group has the time of as many plain groups as it holds.
        timeout_s = self._settings.timeout_s * max(1.0, len(group.completions) / self._recipe.sampling.group_size)
        now = asyncio.get_running_loop().time
        asked_at = now()
        async with self._pool.lease(holder) as child:
            queued_s = now() - asked_at
            try:
                reply = await self._request(
                    child, lambda number: messages.Score(number, group, key), "reward functions", timeout_s
                )
                if not isinstance(reply, messages.Scored) or not _is_well_formed(reply, *shape):
                    raise ChildDied("the reward process sent a malformed reply")
            except ChildDied as error:
                await child.stop(0.0)
                return replace(unscored(*shape, str(error)), queued_s=queued_s), False
            if reply.is_spent:
                await child.stop(0.0)
        scores = combine(reply.values, reply.errors, reward.all_weights, reply.failed)
        return replace(scores, warning=reply.warning[:MAX_ERROR_CHARACTERS], queued_s=queued_s), reply.is_spent

    async def ask(
        self, make: Callable[[int], object], holder: RewardProcess | None, num_calls: int = 0
    ) -> tuple[RewardProcess, Any]:
        """Send a request about episodes to their `holder`, or to any process. Raises ChildDied if that ends it."""
        calls_s = min(num_calls * self._settings.tool_timeout_s, MAX_CALLS_S)
        async with self._pool.lease(holder) as child:
            reply = await self._request(child, make, "tools", self._settings.timeout_s + calls_s)
            if reply.is_spent:
                raise ChildDied("the tools ran out of open files, or of memory (setting reward.memory)")
        return child, reply

    def tell(self, holder: RewardProcess, make: Callable[[int], object]) -> None:
        """Like `ask`, in the background."""

        async def send() -> None:
            with contextlib.suppress(P2prlError):
                await self.ask(make, holder)

        self._telling.start(send(), "close episodes")

    async def _request(self, child: RewardProcess, make: Callable[[int], object], what: str, timeout_s: float) -> Any:
        try:
            async with asyncio.timeout(timeout_s):
                return await child.request(make, timeout_s=timeout_s * 2)
        except TimeoutError:
            raise ChildDied(
                f"the {what} took more than {timeout_s:g} s for one group (setting reward.timeout_s)"
            ) from None
        except ChildDied:
            if child.is_over_limit:
                raise ChildDied(
                    f"the {what}, their programs and temporary files passed the setting reward.memory"
                ) from None
            raise
        finally:
            if self._stderr is not None:
                trim_log(self._stderr)


def _is_well_formed(reply: messages.Scored, count: int, num_functions: int) -> bool:
    numbers = [value for row in reply.values for value in row if value is not None]
    has_shape = len(reply.errors) == count and [len(row) for row in reply.values] == [num_functions] * count
    return has_shape and all(math.isfinite(value) and abs(value) <= MAX_REWARD for value in numbers)

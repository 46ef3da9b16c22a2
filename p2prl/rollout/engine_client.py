"""The daemon's client for the inference engine process.

Where "auto" chose vLLM and it does not start, transformers takes its place until the node restarts. An engine is probed
against plain transformers when it has loaded its first version, and again after its first weight update. One that fails is
replaced by the other built-in engine, whoever chose it.

When memory runs out, a smaller KV cache limit is saved for this model, engine, device and precision, and never raised. An
engine that ran on a GPU is not restarted on the CPU: the node continues without one and reports why.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, Protocol

import msgspec

from p2prl.config import NodeConfig
from p2prl.core.ports import ChildPort
from p2prl.engines import AUTO, BUILT_IN, TRANSFORMERS, installed
from p2prl.errors import ConfigError, P2prlError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.lora_rule import lora_of
from p2prl.planning.engine import Plan, Wish, after_kill
from p2prl.planning.resources import child_threads
from p2prl.recipe import Recipe
from p2prl.records import Tokens, Version
from p2prl.rollout import messages
from p2prl.runtime.accelerator import VISIBLE, gpus
from p2prl.runtime.children import Child, ChildDied
from p2prl.runtime.paths import Home

MODULE = "p2prl.rollout.engine_process"
# An engine that computes or uses the disk gets longer than these timeouts: see `runtime.progress`.
START_TIMEOUT_S = 600.0
LOAD_TIMEOUT_S = 180.0
PROBE_TIMEOUT_S = 600.0
NUM_PROBES = 2  # versions probed after each start
SILENCE_TIMEOUT_S = 45.0  # a busy engine sends a heartbeat every few seconds


class Log(Protocol):
    def info(self, event: str, **values: object) -> None: ...
    def warning(self, event: str, **values: object) -> None: ...


def child_environ(threads: int) -> dict[str, str]:
    return {"OMP_NUM_THREADS": str(threads), "RAYON_NUM_THREADS": str(threads), "TOKENIZERS_PARALLELISM": "false"}


def engine_child(
    threads: int, stderr: IO[bytes] | None, gpus: Sequence[str] = (), variables: Mapping[str, str] = {}
) -> Child:
    """Return the engine's process, not started yet. `gpus`: names of those that it may use; (): all."""
    environ = child_environ(threads) | dict(variables) | ({VISIBLE: ",".join(gpus)} if gpus else {})
    return Child(MODULE, (), messages.Reply, environ=environ, stderr=stderr, patience_s=10.0)


def engine_children(
    config: NodeConfig, stderr: IO[bytes] | None, gpus_each: int = 1, variables: Mapping[str, str] = {}
) -> list[Child]:
    """Return a process for each `gpus_each` GPUs where the user wants all of them used, else one."""
    threads = child_threads(config)
    names = [*gpus()] if config.rollout.gpus == "all" else []
    gpu_sets = [names[begin : begin + gpus_each] for begin in range(0, len(names) - gpus_each + 1, gpus_each)]
    return [engine_child(threads, stderr, gpu_set, variables) for gpu_set in gpu_sets or [()]]


def was_killed(error: P2prlError) -> bool:
    """Tell whether the engine ended by SIGKILL, as it does when the machine runs out of memory."""
    return isinstance(error, ChildDied) and error.module == MODULE and error.killed


class EngineClient:
    def __init__(
        self, child: ChildPort, home: Home, config: NodeConfig, recipe: Recipe, threads: int, log: Log
    ) -> None:
        self._child = child
        self._home = home
        self._recipe = recipe
        self._threads = threads
        self._log = log
        self._sampling = recipe.sampling.record()
        self._setup = Wish()  # the settings requested at the last start
        self._special_ids: tuple[Sequence[int], int] = ((), 0)  # stop ids and pad id, for restarts
        self._probed: set[Version] = set()  # since the last start
        self.probe: messages.Probed | None = None  # the last one that passed
        self.config = config
        self.plan = Plan()  # the engine, precision and memory budget that the process chose
        self.ready = messages.Ready("")
        self.sleeps = False  # whether `sleep` will be called
        self.is_asleep = False
        self._engine = config.rollout.engine  # its name, or "auto"
        self.version: Version | None = None  # loaded
        self.busy_s = 0.0  # total generation time
        self._replied_at = 0.0
        child.on_notice = self._on_notice

    @property
    def alive(self) -> bool:
        return self._child.alive

    @property
    def on_gpu(self) -> bool:
        return self.plan.device not in ("", "cpu")

    async def start(self, stop_ids: Sequence[int], pad_id: int) -> messages.Ready:
        """Start or restart the process. Raises ChildDied; if memory ran out, the next start uses a smaller cache."""
        config = self.config.rollout
        recipe = self._recipe
        self.version = None
        self.is_asleep = False
        self._special_ids = (stop_ids, pad_id)
        self._probed = set()
        setup = self._setup = messages.Setup(
            source=recipe.model.source,
            models_cache=str(self._home.models),
            stop_ids=tuple(stop_ids),
            pad_id=pad_id,
            threads=self._threads,
            engine=self._engine,
            lora=lora_of(recipe),
            adapters=config.adapters,
            device="cuda" if self.plan.device == "cuda" else "auto",
            dtype=config.dtype,
            group_size=recipe.sampling.max_group_size,
            max_new_tokens=recipe.max_completion_tokens,
            max_batch_tokens=self._saved_cache_limit(),
            max_bytes=config.memory,
            stop=recipe.sampling.stop,
            sleeps=self.sleeps,
            dictated=recipe.sampling.is_verifiable,
            precisions=recipe.sampling.precisions,
            splits=config.gpus == "all",  # allow tensor parallelism
        )
        try:
            self.ready = await self._child.start(setup, timeout_s=START_TIMEOUT_S)
        except P2prlError as error:
            if self.failed(error) or self._engine != AUTO or self.plan.engine in ("", TRANSFORMERS.name):
                raise
            self._log.warning(
                "the engine does not start", engine=self.plan.engine, why=str(error)[:300], instead=TRANSFORMERS.name
            )
            self._engine = TRANSFORMERS.name
            return await self.start(stop_ids, pad_id)
        return self.ready

    async def stop(self, patience_s: float | None = None) -> None:
        await self._child.stop(patience_s)

    async def load(self, weights: Path, version: Version) -> None:
        """Switch to other weights; rollouts in flight go on under them. Raises ConfigError if no engine passes the probe."""
        fault = await self._load(weights, version)
        if not fault:
            return
        first = self.plan.engine
        faults = f"{first} fails the probe ({fault})"
        configured = self._engine
        for other in sorted(BUILT_IN.keys() & installed() - {first}):
            self._log.warning("the engine fails the probe", engine=first, why=fault, instead=other)
            self._engine = other
            try:
                await self.start(*self._special_ids)
                fallback_fault = await self._load(weights, version)
            except P2prlError as error:
                fallback_fault = str(error)
            if not fallback_fault:
                return
            faults += f", and so does {other} ({fallback_fault})"
        self._engine = configured
        await self.stop()
        raise ConfigError(f"no engine here runs this model correctly: {faults}; use another model")

    async def _load(self, weights: Path, version: Version) -> str:
        """Load a version, and probe the engine if that is due. Returns why it fails the probe, or ""."""
        path = str(weights)
        is_due = self.ready.can_probe and len(self._probed) < NUM_PROBES and version not in self._probed
        await self._child.request(lambda request_id: messages.Load(request_id, path, version), timeout_s=LOAD_TIMEOUT_S)
        self.version = version
        self.is_asleep = False
        if is_due:
            try:
                probe = await self._child.request(
                    lambda request_id: messages.Probe(request_id, path, version), timeout_s=PROBE_TIMEOUT_S
                )
            except P2prlError as error:
                if was_killed(error):
                    raise
                return str(error)[:400]
            self._probed.add(version)
            self.probe = probe
            if probe.note:
                self._log.warning("a shortcut of the engine fails the probe", engine=self.plan.engine, why=probe.note)
        return ""

    async def sleep(self) -> None:
        """Free the GPU until the next `load`, which resumes the completions in flight."""
        await self._child.request(messages.Sleep, timeout_s=LOAD_TIMEOUT_S)
        self.is_asleep = True

    async def generate(
        self,
        version: Version,
        prompts: Sequence[Tokens],
        num_completions: int,
        seed: int,
        numbers: Sequence[Numbers] = (),
    ) -> messages.Generated | messages.Outdated:
        clock = asyncio.get_running_loop().time
        began = clock()
        reply = await self._child.request(
            lambda request_id: messages.Generate(
                request_id, version, tuple(prompts), num_completions, self._sampling, seed, tuple(numbers)
            ),
            timeout_s=SILENCE_TIMEOUT_S,
        )
        self.busy_s += clock() - max(began, self._replied_at)  # requests may overlap
        self._replied_at = clock()
        return reply

    def failed(self, error: P2prlError) -> bool:
        """Plan for less memory at the next start if the system killed the engine; return whether that is possible."""
        smaller_limit = after_kill(self.plan, self._setup) if was_killed(error) else None
        if smaller_limit is not None:
            self._save_cache_limit(
                msgspec.structs.replace(self.plan, batch_tokens=smaller_limit, why="it was killed with more")
            )
        return smaller_limit is not None

    def _on_notice(self, notice: Any) -> None:
        if isinstance(notice, messages.Planned):
            before = self.plan
            self.plan = notice.plan
            self._log.info("engine", plan=str(self.plan))
            if self._key(before) == self._key(self.plan) and self.plan.batch_tokens < before.batch_tokens:
                self._save_cache_limit(self.plan)

    def _key(self, plan: Plan) -> str:
        return f"{self._recipe.model.source} {plan.engine} {plan.device} {plan.dtype}"

    def _saved_cache_limit(self) -> int:
        """Return the saved KV cache limit, or 0. Before the first plan, return the lowest one saved for this model."""
        start = self._key(self.plan) if self.plan.engine else f"{self._recipe.model.source} "
        return min((bound for key, bound in self._read_cache_limits().items() if key.startswith(start)), default=0)

    def _read_cache_limits(self) -> dict[str, int]:
        try:
            return msgspec.json.decode((self._home.state / "engine.json").read_bytes(), type=dict[str, int])
        except (OSError, msgspec.MsgspecError):  # none yet, or damaged: it is learnt again
            return {}

    def _save_cache_limit(self, plan: Plan) -> None:
        self.plan = plan
        bounds = self._read_cache_limits()
        key = self._key(plan)
        bounds[key] = min(plan.batch_tokens, bounds.get(key, plan.batch_tokens))
        staged = self._home.state / "engine.staged"
        try:
            staged.write_bytes(msgspec.json.encode(bounds))
            staged.replace(staged.with_suffix(".json"))
        except OSError as error:
            self._log.warning("the engine's memory bound was not saved", why=str(error)[:200])
        self._log.warning("the engine uses smaller batches from now on", plan=str(plan))


class GpuEngines:
    """A `ports.ChildPort` that presents the engines on several GPUs as one.

    A `Generate` goes to the least busy engine, and other requests to all. If one engine exits, the next start restarts all.
    """

    def __init__(self, children: Sequence[Child]) -> None:
        self._children = children
        self._num_in_flight = [0] * len(children)
        # Engines that have sent their first plan; these plans are alike, so only one is forwarded.
        self._planned: set[int] = set()
        self.on_notice: Callable[[Any], None] = lambda notice: None
        for number, child in enumerate(children):
            child.on_notice = lambda notice, number=number: self._forward_notice(number, notice)

    @property
    def alive(self) -> bool:
        return all(child.alive for child in self._children)

    async def start(self, setup: object | None, *, timeout_s: float = 120.0) -> messages.Ready:
        self._planned = set()
        try:
            replies = await asyncio.gather(*(child.start(setup, timeout_s=timeout_s) for child in self._children))
        except BaseException:  # a cancellation too: no engine may stay when another did not start
            await self.stop()
            raise
        return msgspec.structs.replace(
            replies[0], num_engines=len(replies), context=min(ready.context for ready in replies)
        )

    async def request(self, make: Callable[[int], object], *, timeout_s: float) -> Any:
        if not isinstance(make(0), messages.Generate):  # built with a dummy id, only to see its type
            replies = await asyncio.gather(*(child.request(make, timeout_s=timeout_s) for child in self._children))
            return replies[0]
        least_busy = self._num_in_flight.index(min(self._num_in_flight))
        self._num_in_flight[least_busy] += 1
        try:
            return await self._children[least_busy].request(make, timeout_s=timeout_s)
        finally:
            self._num_in_flight[least_busy] -= 1

    async def stop(self, patience_s: float | None = None) -> None:
        await asyncio.gather(*(child.stop(patience_s) for child in self._children))

    def _forward_notice(self, number: int, notice: Any) -> None:
        if number == 0 or number in self._planned:
            self.on_notice(notice)
        self._planned.add(number)

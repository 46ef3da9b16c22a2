"""The daemon's client for the inference engine process.

A fast path that fails is left out until the node restarts: transformers replaces a vLLM that "auto" chose, and the eager
decoding step replaces the compiled one. That takes a new process, since a CUDA error can spoil the old one. An engine is
probed against plain transformers when it has loaded its first version, and again after its first weight update. One that
fails is replaced by the other built-in engine, whoever chose it. A copy of the base model on the GPU is given up first, if
memory runs out or a load crashes.

What was given up for lack of memory is tried again later: see `shortage`. An engine that ran on a GPU is not restarted on
the CPU: the node continues without one and reports why.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple, Protocol

import msgspec

from p2prl.config import NodeConfig
from p2prl.core.ports import ChildPort
from p2prl.engines import AUTO, BUILT_IN, TRANSFORMERS, installed
from p2prl.errors import ConfigError, P2prlError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.lora_rule import lora_of
from p2prl.planning.engine import Plan, Wish, after_kill
from p2prl.planning.images import image_cost
from p2prl.planning.resources import child_threads
from p2prl.recipe import Recipe
from p2prl.records import Pixels, Tokens, Version
from p2prl.rollout import messages
from p2prl.rollout.shortage import Shortage
from p2prl.runtime.accelerator import VISIBLE, gpus
from p2prl.runtime.children import Child, ChildDied
from p2prl.runtime.failure import ChildFailed, FailureKind, kind_of
from p2prl.runtime.paths import Home

MODULE = "p2prl.rollout.engine_process"
# An engine that computes or uses the disk gets longer than these timeouts: see `runtime.progress`.
START_TIMEOUT_S = 600.0
LOAD_TIMEOUT_S = 180.0
PROBE_TIMEOUT_S = 600.0
NUM_PROBES = 2  # This many versions are probed after each start.
SILENCE_TIMEOUT_S = 45.0  # A busy engine sends a heartbeat every few seconds.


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


def _lacks_memory(error: P2prlError) -> bool:
    return kind_of(error) in (FailureKind.OUT_OF_MEMORY, FailureKind.UNEXPLAINED)


def _now() -> float:
    return asyncio.get_running_loop().time()


class _Choice(NamedTuple):
    """The part of an engine's `Setup` that failures change."""

    engine: str  # This is an engine's name, or "auto".
    compiles: bool = True
    max_batch_tokens: int = 0
    may_keep_base: bool = True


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
        self._setup = Wish()  # The last start requested these settings.
        self._special_ids: tuple[Sequence[int], int] = ((), 0)  # A restart needs the stop ids and the pad id again.
        self._probed_since_start: set[Version] = set()
        self.probe: messages.Probed | None = None  # This is the last probe that passed.
        self.config = config
        self.plan = Plan()  # The process chooses its engine, precision and memory budget.
        self.ready = messages.Ready("")
        self.sleeps = False  # This is true if `sleep` will be called.
        self.is_in_node = False  # Only a node loads enough versions to keep the base model.
        self.is_asleep = False
        self._choice = _Choice(config.rollout.engine)  # The next start uses this choice.
        self._before_shortage: _Choice | None = None
        self._plainer: _Choice | None = None  # This choice lacks the fast path of the running process, if that has one.
        self._shortage = Shortage()
        self._is_loading = False
        self._logged_probe_notes: set[str] = set()
        self.has_fallen_back = False  # If true, a failure has been logged, and the next start avoids its cause.
        self.version: Version | None = None  # The engine has loaded this version.
        self.busy_s = 0.0  # This sums the time spent generating.
        self._replied_at = 0.0
        child.on_notice = self._on_notice

    @property
    def alive(self) -> bool:
        return self._child.alive

    @property
    def on_gpu(self) -> bool:
        return self.plan.device not in ("", "cpu")

    @property
    def should_restart(self) -> bool:
        """Whether it is time to find out if a shortage of memory is over."""
        return _now() >= self._shortage.retry_at

    async def start(self, stop_ids: Sequence[int], pad_id: int) -> messages.Ready:
        """Start or restart the process. Raises ChildDied; if memory ran out, the next start uses a smaller cache."""
        config = self.config.rollout
        recipe = self._recipe
        self.version = None
        self.is_asleep = False
        self._special_ids = (stop_ids, pad_id)
        self._probed_since_start = set()
        self._plainer = None
        if self.should_restart or self._before_shortage is None:
            self._choice = self._before_shortage or self._choice
            self._before_shortage = None
            self._shortage.restarted(_now())
        lora = lora_of(recipe)
        may_keep_base = self.is_in_node and not self.sleeps and lora is not None
        image = image_cost(recipe.model.images)
        setup = self._setup = messages.Setup(
            source=recipe.model.source,
            models_cache=str(self._home.models),
            stop_ids=tuple(stop_ids),
            pad_id=pad_id,
            threads=self._threads,
            engine=self._choice.engine,
            compiles=self._choice.compiles,
            lora=lora,
            images=recipe.model.image_settings,
            image_tokens=image.num_tokens,
            image_bytes=image.activation_bytes,
            device="cuda" if self.plan.device == "cuda" else "auto",
            dtype=config.dtype,
            group_size=recipe.sampling.group_size,
            max_new_tokens=recipe.max_completion_tokens,
            max_batch_tokens=self._choice.max_batch_tokens,
            max_bytes=config.memory,
            stop=recipe.sampling.stop,
            sleeps=self.sleeps,
            dictated=recipe.sampling.is_verifiable,
            precisions=recipe.sampling.precisions,
            splits=config.gpus == "all",  # This allows tensor parallelism.
            may_keep_base=may_keep_base and self._choice.may_keep_base,
            num_groups=recipe.learner.groups_per_step,
        )
        try:
            self.ready = await self._child.start(setup, timeout_s=START_TIMEOUT_S)
        except P2prlError as error:
            self.has_fallen_back = False
            if self.failed(error) or not self._fall_back(error):
                raise
            return await self.start(stop_ids, pad_id)
        self.has_fallen_back = False
        if self.ready.compiles:
            self._plainer = self._choice._replace(compiles=False)
        return self.ready

    async def stop(self, patience_s: float | None = None) -> None:
        self._plainer = None
        await self._child.stop(patience_s)

    async def load(self, weights: Path, version: Version) -> None:
        """Switch to other weights; rollouts in flight go on under them. Raises ConfigError if no engine passes the probe."""
        may_restart = not self.is_in_node  # A node's loop does that itself, once it has ended its batches.
        if self.has_fallen_back and not may_restart:
            raise P2prlError("the engine must start again after its failure")
        faults: dict[str, P2prlError] = {}  # The keys are the engines' names.
        choice = self._choice
        while True:
            try:
                if faults or self.has_fallen_back:
                    await self.start(*self._special_ids)
                fault = await self._load(weights, version)
            except P2prlError as error:
                if not (faults or (self.has_fallen_back and may_restart)):
                    raise
                fault = error
            if fault is None:
                return
            engine = self.plan.engine if self._setup.engine == AUTO else self._setup.engine
            faults[engine] = fault
            if self.has_fallen_back or self._fall_back(fault):
                continue
            if not (others := sorted(BUILT_IN.keys() & installed() - faults.keys())):
                break
            self._log.warning("the engine fails the probe", engine=engine, why=str(fault)[:400], instead=others[0])
            self._choose(self._choice._replace(engine=others[0]), fault)
        self._choice = choice
        await self.stop()
        reasons = " and ".join(f"{engine} fails ({str(fault)[:400]})" for engine, fault in faults.items())
        if any(map(_lacks_memory, faults.values())) or isinstance(faults.get(TRANSFORMERS.name), ChildDied):
            raise P2prlError(f"no engine completes the probe: {reasons}")
        raise ConfigError(f"no engine here runs this model correctly: {reasons}; use another model")

    async def _load(self, weights: Path, version: Version) -> P2prlError | None:
        """Load a version, and probe the engine if that is due. Returns why it fails the probe."""
        path = str(weights)
        is_due = (
            self.ready.can_probe
            and len(self._probed_since_start) < NUM_PROBES
            and version not in self._probed_since_start
        )
        self._is_loading = True
        try:
            await self._request(lambda request_id: messages.Load(request_id, path, version), LOAD_TIMEOUT_S)
        finally:
            self._is_loading = False
        self.version = version
        self.is_asleep = False
        if not is_due:
            return None
        try:
            probe = await self._request(lambda request_id: messages.Probe(request_id, path, version), PROBE_TIMEOUT_S)
        except P2prlError as error:
            if was_killed(error):
                raise
            return error
        self._probed_since_start.add(version)
        self.probe = probe
        if probe.note and self.ready.compiles:  # Compiling is the first shortcut that a probe switches off.
            self._choose(self._choice._replace(compiles=False), ChildFailed(probe.note, probe.kind))
        if probe.note and probe.note not in self._logged_probe_notes:
            self._logged_probe_notes.add(probe.note)
            self._log.warning("a shortcut of the engine fails the probe", engine=self.plan.engine, why=probe.note)
        return None

    async def _request(self, make: Callable[[int], object], timeout_s: float) -> Any:
        try:
            return await self._child.request(make, timeout_s=timeout_s)
        except P2prlError as error:
            has_died = isinstance(error, ChildDied)
            if self.plan.base_bytes and (_lacks_memory(error) or (has_died and self._is_loading)):
                self._fall_back(error, blames_base=True)
            elif has_died:
                self._fall_back(error)
            raise

    def _fall_back(self, error: P2prlError, *, blames_base: bool = False) -> bool:
        """Leave out the failed process's fast path from the next start on, and return whether it had one."""
        plainer = self._plainer
        if blames_base and self._choice.may_keep_base:
            plainer = self._choice._replace(may_keep_base=False)
        if plainer is None or kind_of(error) is FailureKind.STOPPED:
            return False
        instead = "uncompiled decoding" if plainer.engine == self._choice.engine else plainer.engine
        if blames_base:
            instead = "uploading it for each version"
        event = "the GPU fails beside a resident base model" if blames_base else "the engine fails"
        self._log.warning(event, engine=self.plan.engine, why=str(error)[:400], instead=instead)
        self._choose(plainer, error)
        self.has_fallen_back = True
        return True

    def _choose(self, choice: _Choice, cause: P2prlError) -> None:
        if _lacks_memory(cause):
            self._before_shortage = self._before_shortage or self._choice
            self._shortage.began(_now())
        elif (choice.engine, choice.may_keep_base) != (self._choice.engine, self._choice.may_keep_base):
            self._shortage.forget_plans()
        self._choice = choice
        self._plainer = None

    async def sleep(self) -> None:
        """Free the GPU until the next `load`, which resumes the completions in flight."""
        await self._request(messages.Sleep, LOAD_TIMEOUT_S)
        self.is_asleep = True

    async def generate(
        self,
        version: Version,
        prompts: Sequence[Tokens],
        num_completions: int,
        seed: int,
        numbers: Sequence[Numbers] = (),
        images: Sequence[Sequence[Pixels]] = (),
    ) -> messages.Generated | messages.Outdated:
        """`images` has those of each prompt, if any has some."""
        began = _now()
        hashes = tuple(tuple(image.hash for image in own) for own in images)
        pixels = tuple({image.hash: image for own in images for image in own}.values())
        reply = await self._request(
            lambda request_id: messages.Generate(
                request_id,
                version,
                tuple(prompts),
                num_completions,
                self._sampling,
                seed,
                tuple(numbers),
                hashes,
                pixels,
            ),
            timeout_s=SILENCE_TIMEOUT_S,
        )
        self.busy_s += _now() - max(began, self._replied_at)  # Requests may overlap.
        self._replied_at = _now()
        if isinstance(reply, messages.Generated) and reply.num_answers:
            self.ready = msgspec.structs.replace(self.ready, num_answers=reply.num_answers)
        return reply

    def failed(self, error: P2prlError) -> bool:
        """Plan for less memory at the next start if the system killed the engine; return whether that is possible."""
        smaller_limit = after_kill(self.plan, self._setup) if was_killed(error) else None
        if smaller_limit is not None:
            self._choose(self._choice._replace(max_batch_tokens=smaller_limit), error)
            self._log.warning("the engine was killed, and uses smaller batches for a while", tokens=smaller_limit)
        return smaller_limit is not None

    def _on_notice(self, notice: Any) -> None:
        if isinstance(notice, messages.Planned):
            self.plan = notice.plan
            self._log.info("engine", plan=str(self.plan))
            self._shortage.planned(self.plan, _now())
            if self._choice.engine == AUTO and self.plan.engine != TRANSFORMERS.name:
                self._plainer = self._choice._replace(engine=TRANSFORMERS.name)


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
        except BaseException:  # No engine may stay when another did not start, even after a cancellation.
            await self.stop()
            raise
        return msgspec.structs.replace(
            replies[0], num_engines=len(replies), context=min(ready.context for ready in replies)
        )

    async def request(self, make: Callable[[int], object], *, timeout_s: float) -> Any:
        if not isinstance(make(0), messages.Generate):  # The request is built with a dummy id, only to see its type.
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

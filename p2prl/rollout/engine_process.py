"""The engine process, which keeps generation out of the daemon's event loop and address space.

    python -m p2prl.rollout.engine_process FD

Requests are begun in order, and a `BatchingEngine` works on several at once. But a `Load` or `Sleep` is done at once:
before the `Generate`s that still wait, and between two tokens of those in flight, so that tokens are sampled under the
newest version. After a `Sleep` nothing is done until a `Load`. The process ends at a `Stop` or when the daemon closes the
pipe, also in the middle of a completion.
"""

import pkgutil
import select
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import msgspec

from p2prl import engines
from p2prl.errors import EngineError
from p2prl.models.load import ModelFiles
from p2prl.pipes import BlockingPipe, PipeClosed, exit_when_orphaned
from p2prl.planning.engine import Plan, decide
from p2prl.rollout import messages
from p2prl.rollout.engine import BatchingEngine, Drawn, Engine
from p2prl.rollout.messages import Generate, Load, Probe, Reply, Request, Setup, Sleep, Stop
from p2prl.runtime.accelerator import forbid_spilling
from p2prl.runtime.children import NO_MEMORY, run_child, set_session_niceness
from p2prl.runtime.failure import kind_of
from p2prl.runtime.heap import skip_final_collection

NICENESS = 10  # The trainer goes first on shared cores, since a step waits for the gradient and not for the rollouts.
SESSION_NICENESS = 5  # This keeps the same distance from the trainer, whose session has a niceness of 0.
HEARTBEAT_S = 5.0  # The daemon considers the engine hung after several missed heartbeats.


def start(pipe: BlockingPipe[Request]) -> tuple[messages.Ready, Callable[[], None]]:
    """Prepare the engine that the daemon's `Setup` asks for; one with a server of its own serves here and never returns."""
    setup = pipe.receive()
    if not isinstance(setup, Setup):
        raise EngineError(f"the first message was a {type(setup).__name__}, not a Setup")
    plan = None
    files = None
    if prepared := prepare_plan(setup):
        plan, files = prepared
        pipe.send(messages.Planned(plan))
        if serve := engines.find(plan.engine).serve:
            pkgutil.resolve_name(serve)(pipe.detach(), setup, plan, files)
    engine = make_engine(setup, plan)
    server = Server(engine, pipe, plan)
    # The probe compares log-probs with plain transformers. The built-in model, which has no folder, is not probed.
    if plan is not None and files is not None and files.folder is not None:
        from p2prl.rollout.probe import Prober  # This imports torch, which an engine without a model does not need.

        server.probe = partial(Prober(setup, files, plan.dtype, engine.context).run, engine)
    capacity = engine.max_completions(setup.max_new_tokens) if isinstance(engine, BatchingEngine) else 0
    ready = messages.Ready(
        engine.name,
        engine.vocab_size,
        capacity,
        context=engine.context,
        can_probe=server.probe is not None,
        compiles=_compiles(engine),
    )
    return ready, server.serve


def prepare_plan(setup: Setup) -> tuple[Plan, ModelFiles] | None:
    """Return what to load and how, and the model's files; None for an engine without a model. Raises ConfigError."""
    # `on`: the devices that it loads a model on.
    if setup.engine != engines.AUTO and not engines.find(setup.engine).on:
        return None
    from p2prl.models.load import prepare
    from p2prl.planning.hardware import describe, measure

    files = prepare(setup.source, Path(setup.models_cache), lambda _: None)
    forbid_spilling()  # WSL would otherwise spill GPU memory into RAM.
    return decide(setup, measure(setup.device, setup.splits), describe(files)), files


def make_engine(setup: Setup, plan: Plan | None) -> Engine:
    """Make the engine in this process, without the weights of a version yet."""
    kind = engines.find(plan.engine if plan else setup.engine)
    # Verifiable sampling prescribes each token's random number, which the engine must support.
    if setup.dictated and not kind.takes_numbers:
        raise EngineError(engines.without_numbers(kind))
    return pkgutil.resolve_name(kind.make)(setup, plan)


class Server:
    """Serves an engine that runs in this thread."""

    def __init__(
        self,
        engine: Engine,
        pipe: BlockingPipe[Request],
        plan: Plan | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.engine = engine
        self._pipe = pipe
        self._plan = plan
        self._clock = clock
        self._queue: deque[Request] = deque()
        self._heartbeat_at = 0.0
        self._started_at: dict[int, float] = {}  # The keys are the ids of the requests that a batching engine works on.
        self.probe: Callable[[Probe], messages.Probed] | None = None

    def serve(self) -> None:
        """Serve requests until PipeClosed."""
        batching = self.engine if isinstance(self.engine, BatchingEngine) else None
        while True:
            self._receive(wait=not self._queue and not self._started_at)
            if not self._started_at and self._serve_load_or_sleep():
                continue
            if batching and self._queue and isinstance(request := self._queue[0], Generate):
                self._queue.popleft()
                self._submit(batching, request)
            elif batching and self._started_at:  # A probe waits until these requests have ended.
                self._step(batching)
            else:
                self._pipe.send(self.handle(self._queue.popleft()))

    def _submit(self, engine: BatchingEngine, request: Generate) -> None:
        if outdated := self._outdated(request):
            self._pipe.send(outdated)
            return
        try:
            engine.submit(
                request.id,
                request.prompts,
                request.num_answers,
                request.sampling,
                request.seed,
                request.numbers,
                **request.image_argument,
            )
        except Exception as error:  # noqa: BLE001  # the user needs the reason
            self._pipe.send(messages.Failed(_reason(error), request.id, kind=kind_of(error)))
            return
        if not self._started_at:
            self._heartbeat_at = self._clock()
        self._started_at[request.id] = self._clock()

    def _step(self, engine: BatchingEngine) -> None:
        between = partial(self._between, next(iter(self._started_at)))
        try:
            ended = engine.step(between)
        except PipeClosed:
            raise
        except Exception as error:  # noqa: BLE001  # model code raises errors of every kind
            reason = _reason(error)
            is_refusal = isinstance(error, EngineError) and error.__cause__ is None
            # After a fatal error, the daemon starts an engine that does not compile.
            is_fatal = _compiles(self.engine) and not is_refusal
            while self._started_at:
                self._pipe.send(
                    messages.Failed(reason, self._started_at.popitem()[0], fatal=is_fatal, kind=kind_of(error))
                )
            return
        for id, sampled in ended.items():
            self._pipe.send(self._generated(id, sampled, self._started_at.pop(id)))

    def handle(self, request: Request) -> Reply:
        number = getattr(request, "id", -1)
        try:
            match request:
                case Load(id, path, version):
                    self.engine.load(Path(path), version)
                    return messages.Loaded(id, version)
                case Sleep(id):
                    self.engine.sleep()
                    return messages.Asleep(id)
                case Generate():
                    return self._generate(request)
                case Probe() if self.probe is not None:
                    return self.probe(request)
                case _:
                    raise EngineError(f"a {type(request).__name__} is out of place here")
        except PipeClosed:
            raise
        except Exception as error:  # noqa: BLE001  # model code raises errors of every kind, and the user needs the reason
            return messages.Failed(_reason(error), number, kind=kind_of(error))

    def _outdated(self, request: Generate) -> messages.Outdated | None:
        loaded = self.engine.version
        return None if loaded is None or loaded == request.version else messages.Outdated(request.id, loaded)

    def _generate(self, request: Generate) -> Reply:
        engine = self.engine
        if outdated := self._outdated(request):
            return outdated
        started = self._heartbeat_at = self._clock()
        extra_args = {"numbers": request.numbers} if request.numbers else {}
        between = partial(self._between, request.id)
        sampled = engine.generate(
            request.prompts,
            request.num_answers,
            request.sampling,
            request.seed,
            between,
            **extra_args,
            **request.image_argument,
        )
        return self._generated(request.id, sampled, started)

    def _generated(self, id: int, sampled: Drawn, started_at: float) -> Reply:
        engine = self.engine
        wall_s = self._clock() - started_at
        if self._plan is not None and engine.batch_tokens < self._plan.batch_tokens:
            self._plan = msgspec.structs.replace(
                self._plan, batch_tokens=engine.batch_tokens, why="memory ran out with more"
            )
            self._pipe.send(messages.Planned(self._plan))
        if engine.version is not None and engine.version != sampled.versions[0] and not any(sampled.completions):
            return messages.Outdated(id, engine.version)
        return messages.generated(id, sampled, wall_s)

    def _between(self, request_id: int, may_load: bool) -> None:
        """Between forward passes: send a heartbeat if one is due, and serve any `Load` or `Sleep` that has arrived."""
        now = self._clock()
        if now - self._heartbeat_at >= HEARTBEAT_S:
            self._heartbeat_at = now
            self._pipe.send(messages.Beat(request_id))
        self._receive(wait=False)
        while may_load and self._serve_load_or_sleep():
            pass

    def _receive(self, wait: bool) -> None:
        """Queue all requests that have arrived. With `wait`, block until there is at least one."""
        while wait or select.select([self._pipe], [], [], 0)[0]:
            request = self._pipe.receive()
            if isinstance(request, Stop):
                raise PipeClosed("the engine was told to stop")
            self._queue.append(request)
            wait = False

    def _serve_load_or_sleep(self) -> bool:
        """Serve the first queued `Load` or `Sleep`, and return whether there was one.

        After a `Sleep`, block until a `Load`.
        """
        request = next((queued for queued in self._queue if isinstance(queued, Load | Sleep)), None)
        if request is None:
            return False
        self._queue.remove(request)
        reply = self.handle(request)
        self._pipe.send(reply)
        while isinstance(reply, messages.Asleep) and not self._serve_load_or_sleep():
            if select.select([self._pipe], [], [], HEARTBEAT_S)[0]:
                self._receive(wait=True)
            else:
                self._pipe.send(messages.Beat())
        return True


def _compiles(engine: Engine) -> bool:
    return getattr(engine, "compiles", False)


def _reason(error: Exception) -> str:
    if isinstance(error, EngineError):
        return str(error)
    if isinstance(error, MemoryError):
        return NO_MEMORY
    traceback.print_exception(error)
    return f"{type(error).__name__}: {str(error)[:300]}"


if __name__ == "__main__":
    skip_final_collection()
    exit_when_orphaned(int(sys.argv[1]))
    set_session_niceness(SESSION_NICENESS)
    # The message types for `run_child`, with a failure at start-up marked as fatal.
    at_start = SimpleNamespace(Request=Request, Failed=partial(messages.Failed, fatal=True))
    raise SystemExit(run_child(int(sys.argv[1]), at_start, start, niceness=NICENESS))

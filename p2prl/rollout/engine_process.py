"""The engine process, which keeps generation out of the daemon's event loop and address space.

    python -m p2prl.rollout.engine_process FD

Requests are served in order, but a `Load` or `Sleep` is done at once: before the `Generate`s that still wait, and between
two tokens of the one in flight, so that tokens are sampled under the newest version. After a `Sleep` nothing is done until a
`Load`. The process ends at a `Stop` or when the daemon closes the pipe, also in the middle of a completion.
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
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.planning.engine import Plan, decide
from p2prl.rollout import messages
from p2prl.rollout.engine import Engine
from p2prl.rollout.messages import Generate, Load, Probe, Reply, Request, Setup, Sleep, Stop
from p2prl.runtime.accelerator import forbid_spilling
from p2prl.runtime.children import NO_MEMORY, run_child

NICENESS = 5
HEARTBEAT_S = 5.0  # the daemon considers the engine hung after several missed heartbeats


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
        from p2prl.rollout.probe import Prober  # needs torch, unlike an engine without a model

        server.probe = partial(Prober(setup, files, plan.dtype, engine.context).run, engine)
    ready = messages.Ready(engine.name, engine.vocab_size, context=engine.context, can_probe=server.probe is not None)
    return ready, server.serve


def prepare_plan(setup: Setup) -> tuple[Plan, ModelFiles] | None:
    """Return what to load and how, and the model's files; None for an engine without a model. Raises ConfigError."""
    # `on`: the devices that it loads a model on.
    if setup.engine != engines.AUTO and not engines.find(setup.engine).on:
        return None
    from p2prl.models.load import prepare
    from p2prl.planning.hardware import describe, measure

    files = prepare(setup.source, Path(setup.models_cache), lambda _: None)
    forbid_spilling()  # of GPU memory into RAM, in WSL
    return decide(setup, measure(setup.device, setup.splits), describe(files)), files


def make_engine(setup: Setup, plan: Plan | None) -> Engine:
    """Make the engine in this process, without the weights of a version yet."""
    kind = engines.find(plan.engine if plan else setup.engine)
    # Verifiable sampling prescribes each token's random number, which the engine must support.
    if setup.dictated and not kind.takes_numbers:
        raise EngineError(engines.without_numbers(kind))
    return pkgutil.resolve_name(kind.make)(setup, plan)


class Server:
    """Serves an engine that works on one request at a time."""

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
        self.probe: Callable[[Probe], messages.Probed] | None = None

    def serve(self) -> None:
        """Serve requests until PipeClosed."""
        while True:
            self._receive(wait=not self._queue)
            if not self._serve_load_or_sleep():
                self._pipe.send(self.handle(self._queue.popleft()))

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
        except EngineError as error:
            return messages.Failed(str(error), number)
        except MemoryError:
            return messages.Failed(NO_MEMORY, number)
        except PipeClosed:
            raise
        except Exception as error:  # noqa: BLE001  # model code raises errors of every kind, and the user needs the reason
            traceback.print_exception(error)
            return messages.Failed(f"{type(error).__name__}: {str(error)[:300]}", number)

    def _generate(self, request: Generate) -> Reply:
        engine = self.engine
        if engine.version is not None and engine.version != request.version:
            return messages.Outdated(request.id, engine.version)
        started = self._heartbeat_at = self._clock()
        extra_args = {"numbers": request.numbers} if request.numbers else {}
        between = partial(self._between, request.id)
        sampled = engine.generate(
            request.prompts, request.num_answers, request.sampling, request.seed, between, **extra_args
        )
        wall_s = self._clock() - started
        if self._plan is not None and engine.batch_tokens < self._plan.batch_tokens:
            self._plan = msgspec.structs.replace(
                self._plan, batch_tokens=engine.batch_tokens, why="memory ran out with more"
            )
            self._pipe.send(messages.Planned(self._plan))
        return messages.generated(request.id, sampled, wall_s)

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


if __name__ == "__main__":
    # The message types for `run_child`, with a failure at start-up marked as fatal.
    at_start = SimpleNamespace(Request=Request, Failed=partial(messages.Failed, fatal=True))
    raise SystemExit(run_child(int(sys.argv[1]), at_start, start, niceness=NICENESS))

"""The engine process with vLLM, which works on any number of requests at once.

A `Load` is done at once, in mid-completion. The process ends when the daemon closes the pipe, and vLLM's processes with it.
"""

import asyncio
import gc
import os
import socket
import sys
import time
import traceback
from pathlib import Path
from typing import Any, NoReturn

from p2prl.errors import EngineError
from p2prl.models.load import ModelFiles
from p2prl.models.stop_strings import load_stop_strings
from p2prl.pipes import AsyncPipe, PipeClosed
from p2prl.planning.engine import Plan
from p2prl.rollout import messages
from p2prl.rollout.messages import Generate, Load, Probe, Request, Setup, Sleep, Stop
from p2prl.rollout.probe import NUM_COMPLETIONS, Prober
from p2prl.rollout.vllm.engine import EngineDead, VllmEngine
from p2prl.rollout.vllm.first_error import keep_first_error
from p2prl.rollout.vllm.settings import prune_compiled, reloads_in_place, set_environment
from p2prl.rollout.vllm.weights import Folders, scratch_folder
from p2prl.runtime.children import NO_MEMORY
from p2prl.runtime.failure import kind_of

HEARTBEAT_S = 5.0


def run(
    sock: socket.socket,
    setup: Setup,
    plan: Plan,
    files: ModelFiles,
    server: type[Server] | None = None,
    requests: Any = Request,
) -> NoReturn:
    """Serve until the daemon closes the pipe, then end this process. Raises if vLLM fails to start."""
    set_environment(setup.threads, Path(setup.models_cache), plan.device)
    prune_compiled(Path(setup.models_cache))
    with scratch_folder(Path(setup.models_cache), files.hash.hex()[:16]) as scratch:
        keep_first_error(scratch)
        weights = Folders(
            files,
            scratch,
            setup.lora,
            keeps_base=bool(plan.base_bytes),
            images=setup.images,
            unties=not reloads_in_place(plan.device),
        )
        code = asyncio.run(_run(sock, setup, plan, files, weights, server or Server, requests))
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # Nothing is left to clear up, and Python takes seconds to unload vLLM's modules.


async def _run(
    sock: socket.socket,
    setup: Setup,
    plan: Plan,
    files: ModelFiles,
    weights: Folders,
    server: type[Server],
    requests: Any,
) -> int:
    stops = load_stop_strings(setup.stop, setup.source, Path(setup.models_cache), setup.stop_ids)
    # `dictated`: verifiable sampling, where each token's random number is prescribed.
    engine = VllmEngine.start(plan, setup.group_size, setup.stop_ids, stops, weights, setup.sleeps, setup.dictated)
    gc.freeze()  # vLLM makes objects for each token, and each collection would walk through all of its modules.
    try:
        await engine.prepare()
        num_completions = engine.max_completions(setup.max_new_tokens)
        serving = server(engine, await AsyncPipe.open(sock, requests), num_completions)
        serving.prober = Prober(setup, files, plan.dtype, engine.context)
        return await serving.serve()
    finally:
        engine.stop()


class Server:
    def __init__(self, engine: VllmEngine, pipe: AsyncPipe[Request], num_completions: int) -> None:
        self.engine = engine
        self._pipe = pipe
        self._num_completions = num_completions
        self._working: dict[asyncio.Task, Request] = {}
        self._dead = asyncio.Event()
        self.prober: Prober | None = None

    async def serve(self) -> int:
        """Return 0 at a `Stop` or when the daemon has closed the pipe, 1 when vLLM is dead."""
        engine = self.engine
        can_probe = self.prober is not None
        await self._pipe.send(
            messages.Ready(
                name=engine.name,
                vocab_size=engine.vocab_size,
                num_answers=self._num_completions,
                context=engine.context,
                can_probe=can_probe,
            )
        )
        helpers = [asyncio.create_task(self._send_heartbeats()), asyncio.create_task(self._dead.wait())]
        reading = asyncio.create_task(self._read())
        try:
            await asyncio.wait([reading, helpers[1]], return_when=asyncio.FIRST_COMPLETED)
            return 1 if self._dead.is_set() else 0
        finally:
            for task in (*helpers, reading, *self._working):
                task.cancel()
            await asyncio.gather(*helpers, reading, *self._working, return_exceptions=True)

    async def _read(self) -> None:
        try:
            while not isinstance(request := await self._pipe.receive(), Stop):
                task = asyncio.create_task(self._handle(request))
                self._working[task] = request
                task.add_done_callback(self._handled)
        except PipeClosed:
            return

    def _handled(self, task: asyncio.Task) -> None:
        """End the process after an unexpected error, as of a reload that fails halfway and leaves vLLM paused."""
        del self._working[task]
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, PipeClosed):
            traceback.print_exception(error)
            self._dead.set()

    async def _handle(self, request: Request) -> None:
        try:
            reply = await self.reply(request)
        except EngineError as error:
            fatal = isinstance(error, EngineDead)
            await self._pipe.send(
                messages.Failed(str(error), getattr(request, "id", -1), fatal=fatal, kind=kind_of(error))
            )
            if fatal:
                self._dead.set()
        except Exception as error:  # The process ends in `_handled`; the daemon gets the reason first.
            reason = f"vLLM failed: {type(error).__name__}: {str(error)[:300]}"
            if isinstance(error, MemoryError):
                reason = NO_MEMORY
            await self._pipe.send(messages.Failed(reason, getattr(request, "id", -1), fatal=True, kind=kind_of(error)))
            raise
        else:
            await self._pipe.send(reply)

    async def reply(self, request: Request) -> Any:
        engine = self.engine
        match request:
            case Load(id, path, version):
                await engine.load(Path(path), version)
                return messages.Loaded(id, version)
            case Sleep(id):
                await engine.sleep()
                return messages.Asleep(id)
            case Generate(id, version, prompts, num_completions, sampling, seed, numbers):
                if engine.version is None:
                    raise EngineError("no weights are loaded yet; send Load first")
                if engine.version != version:
                    return messages.Outdated(id, engine.version)
                started = time.monotonic()
                sampled = await engine.generate(
                    version, prompts, num_completions, sampling, seed, numbers, **request.image_argument
                )
                capacity = engine.max_completions(sampling.max_new_tokens)
                return messages.generated(id, sampled, time.monotonic() - started, capacity)
            case Probe(id, _, version) if (prober := self.prober) is not None:
                sampled = await engine.generate(
                    version, prober.prompts, NUM_COMPLETIONS, prober.sampling, seed=0, **prober.image_argument
                )
                return messages.Probed(id, await asyncio.to_thread(prober.gap, request, sampled.completions))
            case _:
                raise EngineError(f"a {type(request).__name__} is out of place here")

    async def _send_heartbeats(self) -> None:
        """Send heartbeats while tokens are being generated, or the trainer has the GPU. A load may hang, and sends none."""
        before = 0
        while True:
            await asyncio.sleep(HEARTBEAT_S)
            requests = list(self._working.values())
            is_resting = self.engine.is_asleep and not any(isinstance(request, Load) for request in requests)
            if is_resting or (requests and self.engine.num_tokens != before):
                before = self.engine.num_tokens
                await self._pipe.send(messages.Beat(getattr(requests[0], "id", -1) if requests else -1))

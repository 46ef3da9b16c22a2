"""The trainer process: optimiser steps, outside the daemon's event loop and memory.

It speaks `protocol` on an inherited socket, and ends when the daemon closes that. On several GPUs it starts one more process
for each, or works with those that torchrun started.

    python -m p2prl.trainer.process FD
"""

import os
import select
import signal
import sys
import tempfile
import time
from contextlib import nullcontext, suppress
from pathlib import Path

import msgspec
import torch
from filelock import FileLock
from pydantic import ValidationError

from p2prl.errors import LearnerError, P2prlError
from p2prl.models.attention import keep_attention_fused
from p2prl.pipes import BlockingPipe, PipeClosed, exit_when_orphaned, on_hangup
from p2prl.recipe import Recipe
from p2prl.runtime.accelerator import forbid_spilling
from p2prl.runtime.children import NO_MEMORY
from p2prl.runtime.failure import kind_of
from p2prl.runtime.heap import skip_final_collection, trim_heap
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.model.score_norms import ScoreNorms
from p2prl.trainer.objective_options import check_objective, equal_rewards_of, recipe_objective
from p2prl.trainer.parallel import cluster
from p2prl.trainer.parallel.other_ranks import OtherRanks
from p2prl.trainer.parallel.ranks import Ranks
from p2prl.trainer.server import checkpoint_in_background, reply_to
from p2prl.trainer.trainer import Trainer

_NICENESS = 5
HEARTBEAT_S = 10.0
IDLE_S = 30.0  # A step's memory goes back to the system after this long without a request.


class _Heartbeat:
    """Tells the daemon that a long request makes progress. It would otherwise end a trainer that stays silent."""

    def __init__(self, pipe: BlockingPipe[protocol.Request]) -> None:
        self._pipe = pipe
        self._due_at = 0.0

    def restart(self) -> None:
        self._due_at = time.monotonic() + HEARTBEAT_S

    def progressed(self) -> None:
        if time.monotonic() >= self._due_at:
            self._pipe.send(protocol.Beat())
            self.restart()


def start(setup: protocol.Setup) -> tuple[Trainer, protocol.Ready]:
    torch.set_num_threads(max(1, setup.threads))
    ranks = Ranks(setup.rank, setup.num_ranks)
    # This comes before anything that can fail, since the other ranks would wait here.
    ranks.init_process_group(setup.place)
    try:
        recipe = Recipe.model_validate_json(setup.recipe_json)
    except ValidationError as error:
        raise LearnerError(f"the daemon sent a recipe that can't be read: {error}") from error
    check_objective(recipe)  # A wrong objective must fail the start, and not the first step.
    device = "cuda" if torch.cuda.is_available() else "cpu"
    torchrun = cluster.find()
    if device == "cuda":
        torch.cuda.set_device(torchrun.gpu if torchrun else setup.rank)
        forbid_spilling()
        keep_attention_fused()
    # With several ranks (`place` is their rendezvous), load one at a time: a model takes twice its memory while it is read.
    with FileLock(Path(tempfile.gettempdir(), f"p2prl-{os.getuid()}.lock")) if setup.place else nullcontext():
        policy = Policy.load(recipe, Path(setup.models_cache), device, offloads=setup.shares_gpu, ranks=ranks)
    trainer = Trainer(recipe, policy, Path(setup.checkpoints), setup.pass_tokens, setup.keep_checkpoints)
    if setup.was_killed and not setup.rank:  # Memory may have been the cause. The other ranks adopt rank 0's size.
        trainer.micro_batch_size.halve()
    # Names a layer for which per-completion gradient norms (score norms) have no fast rule.
    unknown = ScoreNorms(policy.module, policy.head).unknown if recipe_objective(recipe).needs_score_norms else ""
    notes = (f"steps are slow: score norms take one backward pass per completion, since {unknown}",) if unknown else ()
    return trainer, protocol.Ready(
        policy.version, device, tuple(map(protocol.Note, (*policy.notes, *notes))), equal_rewards_of(recipe)
    )


def main(fd: int) -> int:
    """Serve until the daemon closes the pipe or sends Stop; return 1 after a failed start."""
    # Ctrl-C reaches the whole process group; the daemon drains, then closes the pipe.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.nice(_NICENESS)
    pipe: BlockingPipe[protocol.Request] = BlockingPipe.inherited(fd, protocol.Request)
    try:
        setup = pipe.receive()
        if isinstance(setup, protocol.Stop):
            return cluster.OVER
        if not isinstance(setup, protocol.Setup):
            pipe.send(protocol.Failed(-1, "the first message to a trainer is its Setup"))
            return 1
        torchrun = cluster.find()
        num_ranks = torchrun.size if torchrun else setup.num_ranks or max(1, torch.cuda.device_count())
        if setup.rank and torchrun:  # The first process may be gone in the middle of a step, and its machine with it.
            on_hangup(pipe.detach(), lambda: os._exit(1))
        setup = msgspec.structs.replace(setup, num_ranks=num_ranks)
        if setup.rank or num_ranks == 1:
            return serve(pipe, setup, None)
        others = OtherRanks(setup, torchrun)
        try:
            return serve(pipe, msgspec.structs.replace(setup, place=others.rendezvous), others)
        finally:
            others.shutdown()
    except PipeClosed:
        return 0


def serve(pipe: BlockingPipe[protocol.Request], setup: protocol.Setup, others: OtherRanks | None) -> int:
    """Start, then serve until Stop; return 1 after a failed start."""
    try:
        trainer, ready = start(setup)
        if others is not None:
            others.wait()
    except (MemoryError, P2prlError, ImportError, OSError, RuntimeError) as error:
        pipe.send(protocol.Failed(-1, NO_MEMORY if isinstance(error, MemoryError) else str(error), kind_of(error)))
        if setup.rank:
            pipe.receive()  # Wait until rank 0 has passed the reason on, and hangs up.
        return 1
    trim_heap()
    pipe.send(ready)
    heartbeat = _Heartbeat(pipe)
    if not setup.rank:  # The ranks work in step, so the first one speaks for all.
        trainer.report_progress(heartbeat.progressed)

    def send_unless_closed(reply: protocol.Reply) -> None:
        with suppress(PipeClosed):  # The main thread notices that too.
            pipe.send(reply)

    has_computed = False  # A member loads one version between two work units.
    while not isinstance(request := pipe.receive(), protocol.Stop):
        heartbeat.restart()
        if isinstance(request, protocol.Checkpoint) and trainer.can_overlap_checkpoint:
            checkpoint_in_background(trainer, request, send_unless_closed)
            continue
        if others is not None:
            others.send(request)
        reply = reply_to(trainer, request)
        if others is not None:
            others.check_replies(reply)
        pipe.send(reply)
        # The next step would have to fault all of its memory in again, which takes a sixth of a small one.
        is_in_step = isinstance(request, protocol.OnGroups | protocol.Imitate | protocol.Show) or (
            has_computed and isinstance(request, protocol.Follow)
        )
        has_computed = isinstance(request, protocol.Compute)
        if not (is_in_step and select.select([pipe], [], [], IDLE_S)[0]):
            trim_heap()
    return 0


if __name__ == "__main__":
    skip_final_collection()
    exit_when_orphaned(int(sys.argv[1]))
    raise SystemExit(main(int(sys.argv[1])))

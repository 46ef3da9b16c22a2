"""An engine and a trainer that take turns on one GPU, so that every gradient costs time for generation.

The engine batches continuously, stands still while it sleeps, and rebuilds its KV cache whenever it loads weights.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from p2prl.rollout import messages as drawing
from p2prl.step_records import PASSED_TOKENS, StepInput, StepReport
from p2prl.trainer import protocol
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import FORWARD_SHARE, EngineScript, Gpu, LearnerScript

NUM_TICKS = 64  # in the time that a full engine needs for a completion


@dataclass
class _Job:
    num_completions: int
    progress: float = 0.0


class CardEngine(EngineScript):
    def __init__(self, setup: drawing.Setup, pace: Pace, gpu: Gpu) -> None:
        super().__init__(setup, pace, gpu)
        assert pace.card is not None
        self._card = pace.card
        self.ready = drawing.Ready(self.ready.name, self.ready.vocab_size, int(pace.card.room))
        self._jobs: dict[int, _Job] = {}
        self._stalled_until = 0.0
        self._advanced_at = 0.0

    def begin(self, request: drawing.Request) -> Callable[[], drawing.Reply]:
        """A reply states the time that it really took, from which a leader knows its own speed."""
        finish = super().begin(request)
        now = asyncio.get_running_loop().time
        began = now()

        def timed() -> drawing.Reply:
            reply = finish()
            return replace(reply, wall_s=now() - began) if isinstance(reply, drawing.Generated) else reply

        return timed

    async def work_on(self, request: drawing.Generate) -> None:
        if self._engine.version != request.version:
            return
        self._advance()
        job = self._jobs[request.id] = _Job(len(request.prompts) * request.num_answers)
        try:
            while job.progress < 1:
                await asyncio.sleep(self._card.generate_s * self._card.room / NUM_TICKS)
                self._advance()
        finally:
            del self._jobs[request.id]

    def takes_s(self, request: drawing.Request) -> float:
        if isinstance(request, drawing.Generate):
            return 0.0
        self._advance()
        card = self._card
        cached = sum(job.num_completions * job.progress for job in self._jobs.values() if job.progress < 1)
        load_s = card.load_s * isinstance(request, drawing.Load)
        # A full engine's completions are half done on average.
        self._stalled_until = self._advanced_at + load_s + 2 * card.refill_s * cached / card.room
        return load_s

    def _advance(self) -> None:
        card = self._card
        now = asyncio.get_running_loop().time()
        spent_s = max(0.0, now - max(self._advanced_at, self._stalled_until)) * self._gpu.engine_awake
        self._advanced_at = now
        jobs = [job for job in self._jobs.values() if job.progress < 1]
        load = min(1.0, sum(job.num_completions for job in jobs) / card.room)
        whole_s = card.generate_s * card.room * (card.weights_share + (1 - card.weights_share) * load)
        free = card.room
        for job in jobs:
            job.progress += spent_s / whole_s * min(1.0, free / job.num_completions)
            free = max(0.0, free - job.num_completions)


class CardLearner(LearnerScript):
    _is_merged = False

    def _report(self, step: StepInput, snapshot: str) -> StepReport:
        report = super()._report(step, snapshot)
        passed = (each for group in step.groups if group.has_advantage for each in group.trajectories)
        report.metrics[PASSED_TOKENS] = sum(len(each.completion.token_ids) for each in passed)
        return report

    def takes_s(self, request: protocol.Request) -> float:
        card = self._pace.card
        assert card is not None

        def gradient_s(step: StepInput) -> float:
            passes_all = isinstance(request, protocol.Compute | protocol.Check)
            passed = [group for group in step.groups if passes_all or group.has_advantage]
            load_s = 0.0 if self._is_merged else card.load_s
            self._is_merged = True
            return load_s + card.gradient_s * sum(len(group.trajectories) for group in passed)

        match request:
            case protocol.EndTurn():
                self._is_merged = False
            case protocol.Compute(unit=unit):
                return gradient_s(unit) + card.encode_s
            case protocol.Add(unit=unit):
                return card.add_s if unit.parts else gradient_s(unit)
            case protocol.Check(unit=unit):
                return 2 * card.load_s + (1 + 2 * FORWARD_SHARE) * gradient_s(unit) + card.add_s
            case protocol.Train(step=step, is_summed=is_summed):
                return card.optimiser_s + (0.0 if is_summed else gradient_s(step))
        return super().takes_s(request)

"""Find engines whose fresh rollouts disagree with the learner's policy. No I/O.

A fresh rollout was sampled from the very weights that the learner scores it with, so the mean of its negative log ratios
estimates the KL divergence between engine and learner. Rounding explains about 1e-3 a token in bf16; an engine with wrong
weights shows 0.1 or more. This blames no peer: an honest volunteer can have a faulty engine.
"""

import math

from p2prl.engines import precision_of
from p2prl.step_records import Ratios, StepInput

MIN_TOKENS = 512  # One estimate needs this many tokens.
MAX_KL = 0.05  # The limit is in nats per token.
MAX_KL_4_BITS = 0.5
MAX_ENGINES = 64  # Peers choose the engines' names, so their number needs a bound.


class EngineCheck:
    def __init__(self) -> None:
        # By engine: the sum of negative log ratios, and the number of tokens, since its last estimate.
        self._sums: dict[str, tuple[float, int]] = {}
        self.disagreeing: dict[str, float] = {}  # This holds each engine's last estimate, if that is over the limit.

    def add(self, step: StepInput, log_ratios: Ratios) -> None:
        """Count the fresh groups of a step. `log_ratios` has one for each completion of each group."""
        for group, ages, ratios in zip(step.groups, step.ages, log_ratios, strict=True):
            if any(ages) or len(ratios) != len(group.trajectories) or not all(map(math.isfinite, ratios)):
                continue
            segments = (segment for trajectory in group.trajectories for segment in trajectory.completion.segments)
            total, num_tokens = self._sums.pop(group.engine, (0.0, 0))
            total -= sum(ratios)
            num_tokens += sum(segment.num_tokens for segment in segments if segment.drawn)
            if num_tokens >= MIN_TOKENS:
                self._assess(group.engine, total / num_tokens)
                total = 0.0
                num_tokens = 0
            self._sums[group.engine] = (total, num_tokens)
        for engine in list(self._sums)[:-MAX_ENGINES]:  # Forget the engines that were seen least recently.
            del self._sums[engine]
            self.disagreeing.pop(engine, None)

    def _assess(self, engine: str, kl: float) -> None:
        if abs(kl) > (MAX_KL_4_BITS if precision_of(engine) == "nf4" else MAX_KL):
            self.disagreeing[engine] = abs(kl)
        else:
            self.disagreeing.pop(engine, None)

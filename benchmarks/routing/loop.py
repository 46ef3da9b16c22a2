"""One run of the cheap loop: a recipe's own objective and step size, on a `Classifier`.

Runs with one seed are paired: they have the same adapter at the start, the same prompts and the same random numbers.
"""

import functools
import itertools
import math
import random
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor

from benchmarks.harness.report import Say
from benchmarks.routing.classifier import Classifier
from configs.examples.routing import right_topic
from p2prl.objectives.batch import Batch
from p2prl.recipe import Recipe
from p2prl.trainer.automatic_rate import Evidence, next_rate
from p2prl.trainer.metrics import PartialGradient, step_size_ess, with_ess
from p2prl.trainer.model.policy import MIN_REMEMBERED_STEPS
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.step import signal_of
from p2prl.trainer.step_size import BatchFacts, gradient_factor, step_size

Row = dict[str, str]
EVALUATED_AT_ONCE = 20
BIN = 5  # A stored training metric is the mean of this many steps.


class Trial(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The settings of a run that are not in its recipe."""

    seed: int = 0
    steps: int = 200
    stale: int = 0  # The versions between sampling a group and training on it.
    rows: int = 400  # The held-out rows that are scored.
    every: int = 0  # The steps between evaluations. The last step always has one.
    bonus: float = 0.0  # The weight of an exact entropy bonus.
    floor: float = 1.0  # The entropy at which that bonus ends, in nats.
    failed: bool = False  # Only groups without a right answer get the bonus.
    bfloat16: bool = False  # Multiply by frozen matrices in bfloat16, as GPUs do. A CPU with AMX is then much faster.


class Score(msgspec.Struct, frozen=True):
    greedy: float
    sampled: float
    by_label: dict[str, float]  # The greedy accuracy.


class Run(msgspec.Struct):
    arm: str
    data: str
    settings: dict[str, Any]
    trial: Trial
    held_out: dict[int, Score] = {}
    metrics: dict[str, list[float]] = {}
    cpu_s: float = 0.0


class Rollouts(NamedTuple):
    rows: Sequence[Row]
    tokens: Tensor  # long [groups, completions]
    logp: Tensor  # [groups, completions]
    step: int


class Loop:
    def __init__(self, recipe: Recipe, trial: Trial, rows: Sequence[Row]) -> None:
        torch.manual_seed(trial.seed)
        self._recipe = recipe
        self._trial = trial
        self._objective = recipe_objective(recipe)
        self.classifier = Classifier(recipe, torch.bfloat16 if trial.bfloat16 else torch.float32)
        tokenizer = self.classifier.tokenizer
        vocab_size = self.classifier.model.config.vocab_size  # a padded output layer is larger than the tokenizer
        texts = [tokenizer.decode([token]) for token in range(vocab_size)]
        self._rewards = functools.cache(lambda label: torch.tensor(right_topic(texts, [label] * len(texts))))
        self._rows = _shuffled_for_ever(rows, trial.seed)
        learner = recipe.learner
        self._adam = torch.optim.AdamW(
            self.classifier.weights, betas=learner.betas, weight_decay=learner.weight_decay, fused=True
        )
        self._waiting: deque[Rollouts] = deque()
        self._mean_square_norm = 0.0
        self._automatic_rate = 0.0

    def step(self, step: int) -> dict[str, float]:
        """Train the version `step` further. The accuracies are those of its prompts before the update."""
        rollouts, all_logp = self._next_rollouts(step)
        facts, signal = self.backward(rollouts, all_logp, step)
        rate = 0.0
        if gradient_l1 := sum(weight.grad.abs().sum().item() for weight in self.classifier.weights):
            base = self._base_rate(Evidence(signal, gradient_l1, mean_length=1.0), step)
            rate = self._adam.param_groups[0]["lr"] = step_size(self._recipe, base, facts, step).rate
            self._clip(step)
            self._adam.step()
        self._adam.zero_grad()
        entropy = -(all_logp.exp() * all_logp).sum(1).mean().item()
        greedy, sampled = self._accuracies(rollouts.rows, all_logp.detach()).mean(0).tolist()
        return {"greedy": greedy, "sampled": sampled, "entropy": entropy, "lr": rate}

    def backward(self, rollouts: Rollouts, all_logp: Tensor, step: int) -> tuple[BatchFacts, float]:
        """Accumulate the gradient of the mean loss. Also return that loss's signal."""
        num_groups, size = rollouts.tokens.shape
        reward = self._rewards_of(rollouts.rows).gather(1, rollouts.tokens)
        logp = all_logp.gather(1, rollouts.tokens).reshape(-1, 1)
        entropy = -(all_logp.exp() * all_logp).sum(1)
        batch = Batch(
            group=torch.arange(len(logp)) // size,
            mask=torch.ones(logp.shape, dtype=torch.bool),
            behavior_logp=rollouts.logp.reshape(-1, 1),
            reward=reward.flatten(),
            age=torch.full(logp.shape, step - rollouts.step),
        ).prepare()
        # An exact score norm would take a backward pass for each completion, so VCPO gets the norm at the logits.
        square = 1 - 2 * logp.exp().reshape(num_groups, size) + (2 * all_logp).exp().sum(1, keepdim=True)
        score_norm = square.detach().clamp(min=0).sqrt().flatten()
        loss, _ = self._objective(replace(batch, step=step, score_norm=score_norm), logp)
        bonus = entropy.clamp(max=self._trial.floor) * (reward.amax(1) == 0 if self._trial.failed else 1)
        (loss - self._trial.bonus * bonus.mean()).backward()
        facts = BatchFacts(
            unsolved=(reward.amin(1) < 1).float().mean().item(),
            rho=step_size_ess(with_ess(PartialGradient(), batch, logp, self._objective), self._recipe).rho,
            on_policy_ess=1.0,
        )
        return facts, signal_of(batch, self._recipe) / len(logp)

    def _base_rate(self, evidence: Evidence, step: int) -> float:
        learner = self._recipe.learner
        if not learner.has_automatic_rate:
            return learner.highest_rate
        self._automatic_rate, applied = next_rate(learner, self._automatic_rate, evidence, step)
        return applied

    @torch.no_grad()
    def score(self, rows: Sequence[Row]) -> Score:
        parts = [rows[first : first + EVALUATED_AT_ONCE] for first in range(0, len(rows), EVALUATED_AT_ONCE)]
        accuracies = torch.cat([self._accuracies(part, self._logprobs(part)) for part in parts])
        by_label = defaultdict(list)
        for row, is_right in zip(rows, accuracies[:, 0].tolist(), strict=True):
            by_label[row["answer"]].append(is_right)
        greedy, sampled = (round(mean, 4) for mean in accuracies.mean(0).tolist())
        return Score(greedy, sampled, {label: round(fmean(by_label[label]), 2) for label in sorted(by_label)})

    def _next_rollouts(self, step: int) -> tuple[Rollouts, Tensor]:
        """Return the step's groups, and the policy's log-probs [groups, vocabulary] for their prompts."""
        if not self._trial.stale:
            return self._sample(step)
        with torch.no_grad():
            while len(self._waiting) <= min(self._trial.stale, self._trial.steps - step - 1):
                self._waiting.append(self._sample(step)[0])
        rollouts = self._waiting.popleft()
        return rollouts, self._logprobs(rollouts.rows)

    def _sample(self, step: int) -> tuple[Rollouts, Tensor]:
        rows = list(itertools.islice(self._rows, self._recipe.learner.groups_per_step))
        all_logp = self._logprobs(rows)
        tokens = torch.multinomial(all_logp.detach().exp(), self._recipe.sampling.group_size, replacement=True)
        return Rollouts(rows, tokens, all_logp.detach().gather(1, tokens), step), all_logp

    def _clip(self, step: int) -> None:
        learner = self._recipe.learner
        gradients = [weight.grad for weight in self.classifier.weights]
        norm = torch.nn.utils.get_total_norm(gradients).item()
        decay = learner.betas[1]
        usual = math.sqrt(self._mean_square_norm / (1 - decay**step)) if step >= MIN_REMEMBERED_STEPS else 0.0
        factor = gradient_factor(norm, learner.max_grad_norm, usual, learner.relative_grad_norm)
        torch._foreach_mul_(gradients, factor)
        self._mean_square_norm += (1 - decay) * ((factor * norm) ** 2 - self._mean_square_norm)

    def _accuracies(self, rows: Sequence[Row], all_logp: Tensor) -> Tensor:
        """Return [rows, 2]: the reward of the likeliest token, and the expected reward of a sampled one."""
        rewards = self._rewards_of(rows)
        greedy = rewards.gather(1, all_logp.argmax(1, keepdim=True))
        return torch.cat([greedy, (rewards * all_logp.exp()).sum(1, keepdim=True)], 1)

    def _logprobs(self, rows: Sequence[Row]) -> Tensor:
        return self.classifier.logprobs([row["prompt"] for row in rows])

    def _rewards_of(self, rows: Sequence[Row]) -> Tensor:
        return torch.stack([self._rewards(row["answer"]) for row in rows])


def _shuffled_for_ever(rows: Sequence[Row], seed: int) -> Iterator[Row]:
    source = random.Random(seed)
    while True:
        yield from source.sample(rows, len(rows))


def train(recipe: Recipe, run: Run, rows: Sequence[Row], held_out: Sequence[Row], say: Say) -> None:
    """Train from the base model, and fill in the run."""
    trial = run.trial
    loop = Loop(recipe, trial, rows)
    steps = []
    for step in range(1, trial.steps + 1):
        began_s = time.process_time()
        steps.append(loop.step(step - 1))
        run.cpu_s = round(run.cpu_s + time.process_time() - began_s, 2)
        if step % 25 == 0:
            means = ", ".join(f"{name} {fmean(each[name] for each in steps[-25:]):.3g}" for name in steps[0])
            say(f"{run.arm}: step {step} of {trial.steps}, {means}")
        if step == trial.steps or (trial.every and step % trial.every == 0):
            run.held_out[step] = loop.score(held_out[: trial.rows])
    bins = [steps[first : first + BIN] for first in range(0, len(steps), BIN)]
    run.metrics = {name: [float(f"{fmean(each[name] for each in part):.3g}") for part in bins] for name in steps[0]}

"""A learner in the benchmark's process. For a tiny model it is quicker than `lockstep.py`, and a seed fixes its result."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.step_records import AUTOMATIC_RATE, StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import PartialGradient, merge
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import Step, apply_gradient, compute_gradient

TERM = 1


@dataclass
class Learner:
    """A policy that is trained as a node's trainer process does it."""

    policy: Policy
    recipe: Recipe
    on_policy_ess: float = 0.0  # measured by the first step, whose groups are fresh in every run
    num_skipped: int = 0
    automatic_rate: float = 0.0

    @property
    def version(self) -> Version:
        return self.policy.version

    def train(self, step: StepInput) -> tuple[Step, PartialGradient]:
        part = merge([compute_gradient(self.policy, collate(step, self.recipe.learner.max_age), self.recipe)])
        made = apply_gradient(self.policy, part, self.recipe, step.on_policy_ess, self.automatic_rate, step.rate_share)
        self.automatic_rate = made.metrics.get(AUTOMATIC_RATE, 0.0)
        self.on_policy_ess = made.on_policy_ess
        self.num_skipped += bool(made.skipped)
        return made, part


@torch.no_grad()
def right_answer_probability(policy: Policy, right: Sequence[tuple[tuple[int, ...], tuple[int, ...]]]) -> float:
    """Return the mean probability that the policy answers a prompt with the right answer, both given as tokens."""
    row = torch.tensor([number for number, (_, answer) in enumerate(right) for _ in answer])
    position = torch.tensor([len(prompt) + place for prompt, answer in right for place in range(len(answer))])
    ids = torch.nn.utils.rnn.pad_sequence([torch.tensor(prompt + answer) for prompt, answer in right], batch_first=True)
    tokens = Tokens(ids[row, position], torch.ones(len(row)), row, len(right))
    logprobs, _ = policy.head.logprobs(policy.completion_states(ids, row, position), tokens)
    return torch.zeros(len(right)).index_add(0, row, logprobs).exp().mean().item()

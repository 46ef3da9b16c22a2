"""One supervised step on demonstrations: the mean cross-entropy of the policy's own tokens, as in TRL's `SFTTrainer`."""

import math
from collections.abc import Sequence
from itertools import chain

import torch

from p2prl.errors import LearnerError
from p2prl.objectives.batch import Batch
from p2prl.recipe import Recipe
from p2prl.step_records import Episode
from p2prl.trainer.collate import Rows
from p2prl.trainer.logprobs import run_micro_batch
from p2prl.trainer.micro_batches import own_micro_batches
from p2prl.trainer.model.policy import Gradient, Policy

MAX_GRADIENT_NORM = 1.0
# Whatever the recipe's optimiser is, these steps take AdamW with TRL's defaults.
OPTIMISER = {"optimiser": "adamw", "betas": (0.9, 0.999), "weight_decay": 0.0}


def collate_episodes(episodes: Sequence[Episode]) -> Rows:
    """Each episode is a group of its own. The temperature is 1, since any other would change the likelihood."""
    completions = [[*chain.from_iterable(episode.parts)] for episode in episodes]
    lengths = [len(episode.prompt_ids) + len(tokens) for episode, tokens in zip(episodes, completions, strict=True)]
    ids = torch.zeros((len(episodes), max(lengths)), dtype=torch.long)
    mask = torch.zeros((len(episodes), max(map(len, completions))), dtype=torch.bool)
    for row, (episode, tokens) in enumerate(zip(episodes, completions, strict=True)):
        ids[row, : lengths[row]] = torch.tensor([*episode.prompt_ids, *tokens])
        is_own = [number % 2 == 0 for number, part in enumerate(episode.parts) for _ in part]
        mask[row, : len(tokens)] = torch.tensor(is_own)
    batch = Batch(
        group=torch.arange(len(episodes)),
        mask=mask,
        behavior_logp=torch.zeros(mask.shape),
        reward=torch.zeros(len(episodes)),
        age=torch.zeros(mask.shape, dtype=torch.long),
    )
    return Rows(
        ids=ids,
        prompt_length=torch.tensor([len(episode.prompt_ids) for episode in episodes]),
        length=torch.tensor(lengths),
        temperature=torch.ones(len(episodes)),
        batch=batch.prepare(),
        num_dropped=0,
        images={row: episode.images for row, episode in enumerate(episodes) if episode.images},
    )


def likelihood_gradient(policy: Policy, rows: Rows, recipe: Recipe) -> tuple[float, Gradient]:
    """Return the mean loss of a token, and this rank's part of its gradient."""
    total = 0.0
    policy.zero_gradient()
    try:
        for micro_batch in own_micro_batches(policy, rows, recipe.learner.micro_batch_tokens):
            _, tokens = run_micro_batch(policy, rows, micro_batch)
            loss = -tokens.logp.sum() * micro_batch.is_real / rows.batch.num_tokens
            loss.backward()
            total += loss.item()
        return sum(policy.ranks.all_gather(total)), policy.take_gradient()
    finally:
        policy.zero_gradient()


def apply_clipped(policy: Policy, gradient: Gradient, rate: float) -> None:
    """Raises LearnerError for a gradient that is not finite."""
    norm = policy.gradient_norm(gradient)
    if not math.isfinite(norm):
        raise LearnerError("the gradient of the demonstrations is not finite; lower warm_start.learning_rate")
    factor = min(1.0, MAX_GRADIENT_NORM / norm) if norm else 1.0
    policy.apply(gradient, rate, factor)

"""Score completions again, to see whether they were sampled by the random numbers that the recipe prescribes.

For each completion it returns a log-likelihood ratio: how much likelier its tokens are if all or some have nothing to do with
their numbers, as where they were typed, copied, or picked from several samples. False log-probs count against the worker
too: raised ones would hide a completion from the learner.

A number that chance alone gives lies beside its token's interval as often as the interval leaves room. An honest token's
number does so where other arithmetic moved the interval: seldom, and hardly ever by far. Misses are measured in logits,
since rounding moves a bound near 0 or 1 least: that shows typed completions of which the policy is nearly sure.

Invariants: each token is scored under the version that sampled it, so staleness changes no limit. The limits are those of
the lowest precision that the recipe takes, whatever a group says of its own: a false stamp gains nothing.
"""

import math
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

import msgspec
import numpy
import torch
from torch import Tensor

from p2prl.groups.audits import log_bet
from p2prl.groups.prompt_assignment import numbers_of
from p2prl.models import inverse_cdf
from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.step_records import StepInput
from p2prl.trainer.collate import Rows, collate
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.old_weights import OldWeights


class Limits(NamedTuple):
    """How far rounding moves honest tokens; `tests.bench.draw_limits` measures it."""

    misses: tuple[float, float, float]  # of a number from its token's interval, exceeded by the shares RARE of tokens
    usual: float  # of a log-prob from the learner's, which most tokens of a completion keep
    gross: float  # the same, exceeded by the share RARE[-1]


RARE = (2e-2, 1e-3, 1e-4)  # at most
WIDE = Limits((0.08, 0.4, 0.8), 0.1, 1.5)  # for float32 too: the learner may compute in bfloat16
LIMITS = {
    "float32": WIDE,
    "bfloat16": WIDE,
    "int8": Limits((0.12, 0.5, 1.0), 0.15, 2.0),
    "nf4": Limits((1.8, 3.5, 5.0), 1.5, 10.0),
}
# Shares of a completion's tokens that are not sampled: the sampled ones must not hide a typed phrase.
SHARES = (0.02, 0.2, 0.98)
LOG_ODDS_FALSE = math.log(100)
LOG_ODDS_ABSURD = 100.0  # of a completion with log-probs so low that a step leaves it out
LOG_PROVEN = math.log(1e12)  # of the bet against a group, from which its other versions are not worth a pass each
EPS = 1e-4  # sums of probabilities are no more exact
ANY_AGE = 2**62


@torch.no_grad()
def check_sampling(
    policy: Policy, step: StepInput, recipe: Recipe, swarm: bytes, old: OldWeights | None = None
) -> tuple[tuple[float, ...], ...]:
    """Return the evidence against each completion, by group. `recipe` may have smaller passes than that of `swarm`, an id."""
    rows = collate(step, ANY_AGE, policy.vocab_size)
    old = old or OldWeights(policy)
    assert not rows.num_dropped, "admission refuses completions whose fields contradict each other"
    limits = max(LIMITS[precision] for precision in recipe.sampling.precisions)
    numbers, masks = _random_numbers(step, rows, swarm, old)
    odds = torch.ones(numbers.shape)
    errors = torch.zeros(numbers.shape)
    sizes = [len(group.trajectories) for group in step.groups]
    unscored = rows.batch.mask.clone()  # [B, A]; without the groups that are proven false
    with closing(old.visit(masks)) as versions:
        for version in versions:
            sampled = replace(rows, batch=replace(rows.batch, mask=unscored & masks[version]))
            for picked in policy.micro_batches(sampled, recipe.learner.micro_batch_tokens):
                row, offset = sampled.batch.mask[picked].nonzero(as_tuple=True)
                at = (picked[row], offset)
                (low, high, own) = _score(policy, rows, picked, row, offset)
                odds[at] = _odds(low, high, numbers[at], limits)
                errors[at] = (own - rows.batch.behavior_logp[at]).abs()
            unscored &= ~masks[version]
            so_far = _evidence(odds, errors, rows.batch.mask.sum(1), limits).split(sizes)
            is_proven = torch.tensor([log_bet(each.tolist()) > LOG_PROVEN for each in so_far])
            unscored[is_proven.repeat_interleave(torch.tensor(sizes))] = False
            if not unscored.any():
                break
    found = iter(_evidence(odds, errors, rows.batch.mask.sum(1), limits).tolist())
    return tuple(tuple(next(found) for _ in group.trajectories) for group in step.groups)


def _random_numbers(step: StepInput, rows: Rows, swarm: bytes, old: OldWeights) -> tuple[Tensor, dict[Version, Tensor]]:
    """Return the random number of each sampled token [B, A], and the tokens [B, A] to score under each version."""
    under = numpy.full(rows.batch.mask.shape, -1)
    data = list[bytes]()
    places = dict[Version, int]()
    for group in step.groups:
        first = numbers_of(swarm, group, 0)
        versions = [places.setdefault(old.nearest(version), len(places)) for version in group.versions]
        for completion_index, trajectory in enumerate(group.trajectories):
            begin = 0
            row = len(data)
            for part in trajectory.completion.segments:
                under[row, begin : begin + part.num_tokens] = versions[part.version] if part.drawn else -1
                begin += part.num_tokens
            data.append(msgspec.structs.replace(first, answer=completion_index).take(int((under[row] >= 0).sum())))
    numbers = torch.zeros(under.shape)
    numbers[torch.from_numpy(under >= 0)] = inverse_cdf.uniform(b"".join(data))
    return numbers, {version: torch.from_numpy(under == place) for version, place in places.items()}


def _score(policy: Policy, rows: Rows, picked: Tensor, row: Tensor, offset: Tensor) -> Tensor:
    """Return [3, N]: the bounds of the numbers that give each token, and its log-prob."""
    device = policy.device
    ids = rows.ids[picked].to(device)
    position = (rows.prompt_length[picked][row] + offset).to(device)
    row = row.to(device)
    found = list[Tensor]()
    tokens = Tokens(ids[row, position], rows.temperature[picked].to(device)[row], row, len(ids))
    for part, logprobs in policy.head.distributions(policy.completion_states(ids, row, position), tokens):
        own = logprobs.gather(1, tokens.ids[part, None])[:, 0]
        found.append(torch.stack([*inverse_cdf.interval(logprobs, tokens.ids[part]), own]))
    return torch.cat(found, 1).cpu()


def _odds(low: Tensor, high: Tensor, numbers: Tensor, limits: Limits) -> Tensor:
    """Return how much likelier [N] chance makes each number miss its interval by so much than an honest engine does."""
    edges = torch.tensor([*limits.misses, math.inf])
    low, high, numbers = (each.logit(EPS) for each in (low, high, numbers))
    within = (high[:, None] + edges).sigmoid() - (low[:, None] - edges).sigmoid()
    by_chance = within.diff(prepend=torch.zeros(len(low), 1))
    band = torch.bucketize(torch.maximum(low - numbers, numbers - high), edges[:-1])
    return (by_chance / torch.tensor([1.0, *RARE])).gather(1, band[:, None])[:, 0]


def _evidence(odds: Tensor, errors: Tensor, lengths: Tensor, limits: Limits) -> Tensor:
    """Return the evidence against each completion [B], from its tokens' odds and the errors of their log-probs [B, A]."""
    odds = (odds + (errors > limits.gross) / RARE[1]).double()
    bets = torch.stack([(share * (odds - 1)).log1p().sum(1) for share in SHARES])
    log_odds_forged = bets.logsumexp(0) - math.log(len(SHARES))
    is_false = 2 * (errors > limits.usual).sum(1) > lengths
    return torch.where(is_false, log_odds_forged.clamp(min=LOG_ODDS_FALSE), log_odds_forged).masked_fill(
        lengths == 0, LOG_ODDS_ABSURD
    )

"""Score completions again, to check that they were sampled with the prescribed random numbers.

Workers sample by inverse CDF: each token has a seeded uniform number, which must lie in that token's interval of the
cumulative distribution. The result for each completion is a log-likelihood ratio of forged to honest. Forged means that
some or all tokens are independent of their numbers, as when they were typed, copied, or picked from several samples. False
log-probs count against the worker too: inflated ones would hide a completion from the learner.

A forged token's number misses its interval with the probability mass outside it. An honest token's number misses only if
different rounding moved the interval, which is rare and hardly ever far. Misses are measured in logits, since rounding
moves bounds near 0 or 1 least. That exposes forged completions even where the policy is nearly certain.

Each token is scored under the version that sampled it, so staleness changes no tolerance. The tolerances are those of the
lowest precision that the recipe accepts, so a group gains nothing by misreporting its own.
"""

import math
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

import msgspec
import numpy
import torch
from torch import Tensor

from p2prl.groups.prompt_assignment import numbers_of
from p2prl.models import inverse_cdf
from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.step_records import StepInput
from p2prl.trainer.collate import Rows, collate
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.old_weights import OldWeights
from p2prl.trust.audits import log_likelihood_ratio


class Limits(NamedTuple):
    """How far rounding moves honest tokens; `benchmarks.audits.draw_limits` measures it."""

    # A random number misses its token's interval by more than these distances at the rates RARE.
    misses: tuple[float, float, float]
    usual: float  # Most tokens of a completion have a log-prob error within this.
    gross: float  # This log-prob error is exceeded at the rate RARE[-1].


RARE = (2e-2, 1e-3, 1e-4)  # At most these shares of honest tokens lie beyond each of `Limits.misses`.
# These limits hold for float32 too, since the trainer may compute in bfloat16.
WIDE = Limits((0.08, 0.4, 0.8), 0.1, 1.5)
LIMITS = {
    "float32": WIDE,
    "bfloat16": WIDE,
    "int8": Limits((0.12, 0.5, 1.0), 0.15, 2.0),
    "nf4": Limits((1.8, 3.5, 5.0), 1.5, 10.0),
}
# Hypotheses for the forged fraction of a completion's tokens, so that honest tokens can't hide a forged phrase.
SHARES = (0.02, 0.2, 0.98)
LOG_ODDS_FALSE = math.log(100)  # This is the least evidence against a completion whose log-probs are mostly wrong.
LOG_ODDS_ABSURD = 100.0  # This is the evidence against a completion with log-probs so low that a step leaves it out.
LOG_PROVEN = math.log(1e12)  # Above this log-likelihood ratio, a group's other versions are not scored.
EPS = 1e-4  # Cumulative probabilities have this precision.
ANY_AGE = 2**62  # This limit on staleness masks no token.


@torch.no_grad()
def check_sampling(
    policy: Policy, step: StepInput, recipe: Recipe, swarm: bytes, old: OldWeights | None = None
) -> tuple[tuple[float, ...], ...]:
    """Return each completion's log-likelihood ratio of forged to honest, by group.

    `swarm` is passed separately because `recipe` may have a reduced micro-batch size, which changes its id.
    """
    rows = collate(step, ANY_AGE)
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
                (low, high, logp) = _score(policy, rows, picked, row, offset)
                odds[at] = _odds(low, high, numbers[at], limits)
                errors[at] = (logp - rows.batch.behavior_logp[at]).abs()
            unscored &= ~masks[version]
            so_far = _evidence(odds, errors, rows.batch.mask.sum(1), limits).split(sizes)
            is_proven = torch.tensor(
                [log_likelihood_ratio(group_evidence.tolist()) > LOG_PROVEN for group_evidence in so_far]
            )
            unscored[is_proven.repeat_interleave(torch.tensor(sizes))] = False
            if not unscored.any():
                break
    evidence = iter(_evidence(odds, errors, rows.batch.mask.sum(1), limits).tolist())
    return tuple(tuple(next(evidence) for _ in group.trajectories) for group in step.groups)


# Shapes: B completions of at most A tokens, N scored tokens.
def _random_numbers(step: StepInput, rows: Rows, swarm: bytes, old: OldWeights) -> tuple[Tensor, dict[Version, Tensor]]:
    """Return the random number of each sampled token [B, A], and the tokens [B, A] to score under each version."""
    version_index = numpy.full(rows.batch.mask.shape, -1)
    data = list[bytes]()
    indices = dict[Version, int]()
    for group in step.groups:
        first = numbers_of(swarm, group, 0)
        versions = [indices.setdefault(old.nearest(version), len(indices)) for version in group.versions]
        for completion_index, trajectory in enumerate(group.trajectories):
            begin = 0
            row = len(data)
            for segment in trajectory.completion.segments:
                version_index[row, begin : begin + segment.num_tokens] = (
                    versions[segment.version] if segment.drawn else -1
                )
                begin += segment.num_tokens
            data.append(
                msgspec.structs.replace(first, answer=completion_index).take(int((version_index[row] >= 0).sum()))
            )
    numbers = torch.zeros(version_index.shape)
    numbers[torch.from_numpy(version_index >= 0)] = inverse_cdf.uniform(b"".join(data))
    return numbers, {version: torch.from_numpy(version_index == index) for version, index in indices.items()}


def _score(policy: Policy, rows: Rows, picked: Tensor, row: Tensor, offset: Tensor) -> Tensor:
    """Return [3, N]: the bounds of the numbers that give each token, and its log-prob."""
    ids = rows.ids[picked]
    position = rows.prompt_length[picked][row] + offset
    chunks = list[Tensor]()
    tokens = Tokens(ids[row, position], rows.temperature[picked][row], row, len(ids)).to(policy.device)
    states = policy.completion_states(ids, row, position, images=rows.images_of(picked))
    for part, logprobs in policy.head.distributions(states, tokens):
        logp = logprobs.gather(1, tokens.ids[part, None])[:, 0]
        chunks.append(torch.stack([*inverse_cdf.interval(logprobs, tokens.ids[part]), logp]))
    return torch.cat(chunks, 1).cpu()


def _odds(low: Tensor, high: Tensor, numbers: Tensor, limits: Limits) -> Tensor:
    """Return each token's likelihood ratio [N] of forged to honest, from how far its number misses its interval."""
    edges = torch.tensor([*limits.misses, math.inf])
    low, high, numbers = (probability.logit(EPS) for probability in (low, high, numbers))
    within = (high[:, None] + edges).sigmoid() - (low[:, None] - edges).sigmoid()
    p_forged = within.diff(prepend=torch.zeros(len(low), 1))
    band = torch.bucketize(torch.maximum(low - numbers, numbers - high), edges[:-1])
    return (p_forged / torch.tensor([1.0, *RARE])).gather(1, band[:, None])[:, 0]


def _evidence(odds: Tensor, errors: Tensor, lengths: Tensor, limits: Limits) -> Tensor:
    """Return the evidence against each completion [B], from its tokens' odds and the errors of their log-probs [B, A]."""
    # A gross log-prob error adds to a token's odds of being forged.
    odds = (odds + (errors > limits.gross) / RARE[1]).double()
    log_ratios = torch.stack([(share * (odds - 1)).log1p().sum(1) for share in SHARES])
    log_odds_forged = log_ratios.logsumexp(0) - math.log(len(SHARES))
    is_false = 2 * (errors > limits.usual).sum(1) > lengths
    return torch.where(is_false, log_odds_forged.clamp(min=LOG_ODDS_FALSE), log_odds_forged).masked_fill(
        lengths == 0, LOG_ODDS_ABSURD
    )

"""Measures how far optimiser steps move the policy, as a KL divergence per token.

The probe is some completions of an earlier batch. They only supply contexts, at which the trainer compares its own
distributions of the next token before and after WINDOW steps. So no log-prob that a worker reports has any influence.

Momentum makes these steps point nearly the same way, and the divergence grows with the square of their summed rates. The
noise of bfloat16 does not grow, so it matters far less than over a single step, and the probe runs less often.
"""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from p2prl.recipe import Recipe
from p2prl.trainer.collate import Rows
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.steering import WINDOW, Movement

PROBE_SHARE = 0.25  # A probe takes at most this share of a batch's completions.
MAX_POSITIONS = 1024
TOP_TOKENS = 256  # This many tokens are compared at each position, and all others count as one.
NUM_PROBES = 4  # Probes wait in a queue of this length, so that the momentum has forgotten their batch.
BFLOAT16_NOISE = 0.001  # Two passes diverge by this much if their products are rounded differently.
MIN_PROBABILITY = 1e-6
TAKEOVER_WINDOW = 2  # A new leader measures early, so that the rate adapts even if no leader stays for long.


class Probe(NamedTuple):
    ids: Tensor  # long [B, T]
    row: Tensor  # long [N]
    position: Tensor  # long [N]
    temperature: Tensor  # [N]


class Distributions(NamedTuple):
    tokens: Tensor  # long [N, K]
    probabilities: Tensor  # [N, K + 1]; the last is that of all other tokens


@dataclass(frozen=True)
class Window:
    """The steps since the policy gave `before` at the first of `probes`."""

    probes: tuple[Probe, ...] = ()
    before: Distributions | None = None
    rates: tuple[float, ...] = ()
    num_steps: int = WINDOW

    def with_step(self, rate: float) -> "Window":
        return replace(self, rates=(*self.rates, rate))


def advance(window: Window, policy: Policy, rows: Rows, recipe: Recipe) -> tuple[Window, Movement | None]:
    """Call this before the step on `rows`. Return the window of that step, and the measurement of one that has ended."""
    if not rows.batch.live.any() or (window.before is not None and len(window.rates) < window.num_steps):
        return window, None
    probes = (*window.probes, _probe_of(policy, rows, recipe.learner.micro_batch_tokens))[-NUM_PROBES:]
    if not window.probes:
        return Window(probes), None
    movement = None
    if window.before is not None:
        before = window.before.probabilities
        after = _distributions(policy, window.probes[0], window.before.tokens).probabilities
        # This is the mean of the KL divergences in both directions.
        divergence = ((before - after) * (before / after).log()).sum(1).mean().item() / 2
        noise = BFLOAT16_NOISE if policy.compute == "bfloat16" else 0.0
        if math.isfinite(divergence):
            movement = Movement(max(0.0, divergence - noise), sum(window.rates))
    has_taken_over = window.before is None and policy.version.step > len(window.rates)
    num_steps = TAKEOVER_WINDOW if has_taken_over else WINDOW
    return Window(probes, _distributions(policy, probes[0]), num_steps=num_steps), movement


def _probe_of(policy: Policy, rows: Rows, budget: int) -> Probe:
    """Take the batch's first completions, which share their prompts, as far as they fit into one micro-batch."""
    live = rows.batch.live
    picked = policy.micro_batches(rows.only(live.cumsum(0) <= math.ceil(PROBE_SHARE * int(live.sum()))), budget)[0]
    places = rows.batch.mask[picked].nonzero()
    chosen = torch.randperm(len(places), generator=torch.Generator().manual_seed(0))[:MAX_POSITIONS]
    row, offset = places[chosen.sort().values].unbind(1)
    return Probe(rows.ids[picked], row, rows.prompt_length[picked][row] + offset, rows.temperature[picked][row])


@torch.no_grad()
def _distributions(policy: Policy, probe: Probe, wanted: Tensor | None = None) -> Distributions:
    """Return the probabilities of the `wanted` tokens, by default the likeliest ones, on the CPU."""
    ids, row, position, temperature = (each.to(policy.device) for each in probe)
    states = policy.completion_states(ids, row, position)
    tokens = []
    probabilities = []
    for part, logp in policy.head.distributions(states, Tokens(ids[row, position], temperature, row, len(ids))):
        top = logp.topk(min(TOP_TOKENS, logp.shape[1])).indices if wanted is None else wanted[part].to(logp.device)
        tokens.append(top.cpu())
        probabilities.append(logp.gather(1, top).exp().cpu())
    known = torch.cat(probabilities)
    with_rest = torch.cat([known, 1 - known.sum(1, keepdim=True)], 1)
    return Distributions(torch.cat(tokens), with_rest.clamp(min=MIN_PROBABILITY))

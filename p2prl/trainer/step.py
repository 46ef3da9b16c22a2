"""One optimiser step: groups to a gradient, a gradient to the next weights.

A `PartialGradient` has the summed gradient and metrics of some groups. Fresh means on-policy. Score norms are
per-completion gradient norms. A micro-batch that is not `is_real` is a dummy, which keeps the GPU ranks in step.

rho is the effective sample size as a fraction of the batch. It and the factors in `step_size.py` scale the step's learning
rate and nothing else. A gradient or a rho that is not finite skips the step, is reported, and leaves the weights unchanged.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain

import torch
from torch import Tensor

from p2prl.errors import BatchError
from p2prl.objectives.batch import Batch
from p2prl.objectives.ess import usable_on_policy_ess
from p2prl.objectives.groups import group_index, group_sum
from p2prl.objectives.objective import Loss, Objective, token_mean, within_completion
from p2prl.objectives.penalties import base_kl, entropy_gap
from p2prl.planning.trainer import saturating_tokens_for
from p2prl.recipe import Recipe
from p2prl.recipe.sections import ObjectiveSection
from p2prl.records import FreshEss
from p2prl.step_records import AUTOMATIC_RATE
from p2prl.trainer.automatic_rate import EXPLORING_GAIN, AutomaticRate, Evidence, next_rate
from p2prl.trainer.collate import Rows
from p2prl.trainer.logprobs import (
    TokenLogprobs,
    interpolate_prox,
    recompute_prox,
    run_micro_batch,
    token_logprobs,
    with_base,
)
from p2prl.trainer.metrics import PartialGradient, merge, step_metrics, step_size_ess, summary, with_idle, with_sums
from p2prl.trainer.micro_batches import MicroBatch, own_micro_batches, runs_prompts_apart, split_by_group
from p2prl.trainer.model.layers import accumulating_in_place
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.model.score_norms import ScoreNorms
from p2prl.trainer.objective_options import equal_rewards_of, recipe_objective
from p2prl.trainer.score_step import Pass, scored_step
from p2prl.trainer.step_size import (
    BatchFacts,
    gradient_factor,
    step_size,
    unsolved_share,
)
from p2prl.trainer.whole_groups import BatchLoss, LossOf, backward_oversized, backward_passes


@dataclass(frozen=True)
class Step:
    """The result of a step; `skipped` is why it was not made, else empty."""

    metrics: dict[str, float]
    on_policy_ess: float
    skipped: str
    fresh_ess: dict[str, FreshEss] = field(default_factory=dict)


def compute_gradient(policy: Policy, rows: Rows, recipe: Recipe, *, passes_all: bool = False) -> PartialGradient:
    """Run the forward and backward passes of all micro-batches; the weights stay as they are.

    Several ranks share the micro-batches. Each gets its shard of the gradient, and all of the metrics. Groups without
    a gradient get no pass, except with `passes_all`: a member's file must have the ratios of its whole work unit.
    """
    objective = recipe_objective(recipe)
    budget = recipe.learner.micro_batch_tokens
    partial_grad = summary(rows)
    if not partial_grad.num_completions:
        return partial_grad
    partial_grad = replace(partial_grad, signal=signal_of(rows.batch, recipe))
    if not passes_all and (is_idle := _lacks_gradient(rows.batch, recipe)).any():
        partial_grad = with_idle(partial_grad, rows.only(is_idle))
        rows = rows.only(~is_idle)
    if recipe.objective.prox == "recompute":
        rows = recompute_prox(policy, rows, budget)
    if recipe.objective.kl_base:
        rows = with_base(policy, rows, budget)
    loss_of = partial(_summed_loss, objective, recipe.objective)
    try:
        with accumulating_in_place(runs_prompts_apart(policy, rows) and not objective.needs_score_norms):
            return _with_gradient(policy, partial_grad, rows, recipe, loss_of)
    except BatchError as error:  # The objective can't use this batch, as when its log-probs are not finite.
        return replace(partial_grad, faults=(str(error),))


def _with_gradient(
    policy: Policy, partial_grad: PartialGradient, rows: Rows, recipe: Recipe, loss_of: LossOf
) -> PartialGradient:
    objective = recipe_objective(recipe)
    budget = recipe.learner.micro_batch_tokens
    shares_prompts = policy.shares_prompts
    policy.zero_gradient()
    try:
        if objective.needs_score_norms:
            policy.shares_prompts = False
            partial_grad = _run_with_score_norms(policy, partial_grad, rows, budget, objective, loss_of)
        elif objective.needs_whole_groups:
            whole, oversized = split_by_group(policy, rows, budget)
            micro_batches = (MicroBatch(*each) for each in policy.ranks.distribute(whole))
            partial_grad = _run(policy, partial_grad, rows, micro_batches, objective, loss_of)
            has_penalty = recipe.objective.kl_base or recipe.objective.entropy_floor  # No factor scales a penalty.
            may_guess = bool(policy.adapters) and not has_penalty
            for result in backward_oversized(policy, oversized, budget, loss_of, may_guess=may_guess):
                partial_grad = with_sums(partial_grad, *result, objective)
        else:
            partial_grad = _run(policy, partial_grad, rows, own_micro_batches(policy, rows, budget), objective, loss_of)
        return replace(partial_grad, gradient=policy.take_gradient())
    finally:
        policy.shares_prompts = shares_prompts
        policy.zero_gradient()


def _run(
    policy: Policy,
    partial_grad: PartialGradient,
    rows: Rows,
    micro_batches: Iterable[MicroBatch],
    objective: Objective,
    loss_of: LossOf,
) -> PartialGradient:
    """Add the metrics of some micro-batches, and accumulate their gradient."""
    for micro_batch in micro_batches:
        batch, tokens = run_micro_batch(policy, rows, micro_batch)
        with policy.ranks.sharing_errors():
            loss = loss_of(replace(batch, entropy=tokens.entropy), tokens.logp)
        (loss[0] * micro_batch.is_real).backward()
        partial_grad = _with_all_ranks(policy, partial_grad, (batch, tokens, loss), objective, micro_batch.is_real)
    return partial_grad


def _run_with_score_norms(
    policy: Policy, partial_grad: PartialGradient, rows: Rows, budget: int, objective: Objective, loss_of: LossOf
) -> PartialGradient:
    norms = ScoreNorms(policy.module, policy.head, policy.shards)
    deferred: list[Pass] = []
    enough = saturating_tokens_for(policy.module, policy.device.type)
    batches = [pieces for part in rows.by_images() for pieces in part.group_batches(budget, enough)]
    for pieces, is_real in policy.ranks.distribute(batches):
        picked = torch.cat(pieces)
        batch = rows.batch.split(picked).to(policy.device)

        def run(chosen: Tensor, batch: Batch = batch, picked: Tensor = picked) -> TokenLogprobs:
            return token_logprobs(policy, rows, batch.split(chosen), picked[chosen])

        tokens, loss, own_deferred = scored_step(norms, run, batch, [len(piece) for piece in pieces], loss_of, is_real)
        deferred += chain(*policy.ranks.all_gather([(picked[chosen], grad_logp) for chosen, grad_logp in own_deferred]))
        partial_grad = _with_all_ranks(policy, partial_grad, (batch, tokens, loss), objective, is_real)
    backward_passes(policy, rows, deferred)
    return partial_grad


def _with_all_ranks(
    policy: Policy, partial_grad: PartialGradient, result: BatchLoss, objective: Objective, is_real: bool
) -> PartialGradient:
    """Add the metrics of the micro-batch that each rank has just run."""
    with policy.ranks.sharing_errors():
        sums = with_sums(PartialGradient(), *result, objective)
    return merge([partial_grad, *policy.ranks.all_gather(sums if is_real else PartialGradient())])


def _summed_loss(objective: Objective, section: ObjectiveSection, batch: Batch, logp: Tensor) -> Loss:
    """Return the loss with the recipe's penalties as a sum: its divisor is known when all partial gradients are merged."""
    # Truncated completions stay in the baseline and the metrics.
    if section.mask_truncated and batch.is_truncated is not None:
        logp = torch.where(batch.is_truncated[:, None], logp.detach(), logp)
    if section.prox == "a3po":
        batch = interpolate_prox(batch, logp)
    loss, metrics = objective(batch, logp)
    loss = loss * (batch.num_answers if objective.per == "answer" else batch.num_tokens)
    penalties = {}
    if section.kl_base:
        penalties["token_kl_base"] = section.kl_base, base_kl(batch, logp)
    if section.entropy_floor:
        penalties["token_entropy_gap"] = section.entropy_weight, entropy_gap(batch, logp, section.entropy_floor)
    for name, (weight, terms) in penalties.items():
        loss = loss + weight * (within_completion(batch, terms) if objective.per == "answer" else terms).sum()
        metrics = metrics | {name: token_mean(batch, terms.detach()).item()}
    return loss, metrics


@torch.enable_grad()
def signal_of(batch: Batch, recipe: Recipe) -> float:
    """Return how hard the rewards pull at a batch's tokens, for an automatic rate. This needs no model, so no helper can lie.

    The summed loss is taken on-policy, and without the penalties and the exploring, which don't follow the advantages.
    Exploring counts by the mean reward instead, which is 0 in a step where the leader forbids it.
    """
    section = recipe.objective
    if not recipe.learner.has_automatic_rate or not batch.live.any():
        return 0.0
    objective = recipe_objective(recipe)
    factor = 1 + EXPLORING_GAIN * batch.pass_rate if objective.explores else 1.0
    logp = batch.behavior_logp.clone().requires_grad_()
    on_policy = replace(batch, pass_rate=0.0, prox_logp=logp.detach() if section.prox == "recompute" else None)
    unpenalised = section.model_copy(update={"kl_base": 0.0, "entropy_floor": 0.0})
    try:
        loss, _ = _summed_loss(objective, unpenalised, on_policy.prepare(), logp)
    except BatchError:  # The step itself reports this.
        return 0.0
    return factor * torch.autograd.grad(loss, logp)[0].abs().sum().item() if loss.requires_grad else 0.0


def _lacks_gradient(batch: Batch, recipe: Recipe) -> Tensor:
    """Return the rows (bool [B]) of the groups whose equal rewards give no gradient."""
    number, index = group_index(batch.group)
    mean_length = group_sum(batch.length * batch.live, index, number)[index] / batch.group_size.clamp(min=1)
    has_gradient = equal_rewards_of(recipe).give_gradient(batch.reward, mean_length, batch.pass_rate)
    return batch.live & (batch.group_spread == 0) & ~has_gradient


def apply_gradient(
    policy: Policy,
    partial_grad: PartialGradient,
    recipe: Recipe,
    on_policy_ess: float,
    stated_rate: float = 0.0,
    rate_share: float = 1.0,
) -> Step:
    """Make one optimiser step of the merged partial gradient, which is scaled in place.

    `on_policy_ess` is the rho of fresh completions; with 0.0 this batch is taken to be fresh, and its own rho becomes rho_on.
    `stated_rate` is the parent's automatic rate.
    """
    section = recipe.objective
    learner = recipe.learner
    per = recipe_objective(recipe).per
    rho = (on_policy_ess or 1.0) if partial_grad.is_idle else step_size_ess(partial_grad, recipe).rho
    if partial_grad.num_completions:
        on_policy_ess = usable_on_policy_ess(on_policy_ess or rho)
    divisor = partial_grad.divisor(per)
    norm = policy.gradient_norm(partial_grad.gradient) / divisor
    solved_from = section.solved_from(partial_grad.maxima.get("reward_max", 0.0))
    facts = BatchFacts(unsolved=unsolved_share(partial_grad.lowest, solved_from), rho=rho, on_policy_ess=on_policy_ess)
    skipped = _reason_to_skip(partial_grad, rho, norm)
    base = _base_rate(policy, PartialGradient() if skipped else partial_grad, recipe, stated_rate)
    size = step_size(recipe, base.applied, facts, policy.version.step, policy.optimiser.warmup_factor, rate_share)
    rate = size.rate
    usual_norm = policy.usual_gradient_norm() if learner.relative_grad_norm else 0.0
    factor = gradient_factor(norm, learner.max_grad_norm, usual_norm, learner.relative_grad_norm)
    # A zero gradient would lower Adam's second moments, and the relative clip with them.
    is_empty = learner.steady and not norm
    if skipped or is_empty:
        rate = 0.0
    else:
        policy.apply(partial_grad.gradient, rate, factor / divisor)
    used = {
        "lr": rate,
        "lr_multiplier": size.staleness,
        "unsolved_multiplier": size.unsolved,
        "solved_groups": float(sum(reward >= solved_from for reward in partial_grad.lowest)),
        "grad_norm": norm,
        "grad_multiplier": factor,
        "rho_on": on_policy_ess,
        "skipped": float(bool(skipped)),
        "optimiser_steps": float(policy.optimiser.num_steps),
    }
    if learner.warmup_steps or learner.versions:
        used["schedule_multiplier"] = size.schedule
    if base.stated:
        used[AUTOMATIC_RATE] = base.stated
    return Step(step_metrics(partial_grad, per) | used, on_policy_ess, skipped)


def _base_rate(policy: Policy, partial_grad: PartialGradient, recipe: Recipe, stated: float) -> AutomaticRate:
    """Return the rate before all factors. A constant one states nothing."""
    learner = recipe.learner
    if not learner.has_automatic_rate:
        return AutomaticRate(stated=0.0, applied=learner.highest_rate)
    dense_l1 = partial_grad.dense_l1
    evidence = Evidence(
        signal=policy.ranks.from_rank_zero(partial_grad.signal),
        gradient_l1=policy.gradient_l1(partial_grad.gradient) if dense_l1 is None else dense_l1,
        mean_length=partial_grad.num_tokens / max(1, partial_grad.num_completions),
    )
    return next_rate(learner, stated, evidence, policy.version.step - recipe.warm_start_step)


def _reason_to_skip(partial_grad: PartialGradient, rho: float, norm: float) -> str:
    if partial_grad.faults:
        return f"step skipped: {partial_grad.faults[0]}"
    if not partial_grad.num_completions:
        return "step skipped: none of its groups has a completion with a usable token"
    if not math.isfinite(rho):
        return (
            f"step skipped: the effective sample size of its {partial_grad.num_completions} completions is not finite"
        )
    if not math.isfinite(norm):
        return f"step skipped: the gradient of its {partial_grad.num_completions} completions is not finite"
    return ""

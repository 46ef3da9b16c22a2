"""Write, read and verify partial gradients: each is one learner's gradient of a work unit, a subset of a step's groups.

A partial gradient follows from the parent version, the work unit's groups and the recipe alone, so any learner can compute
it again.

What follows from the groups (rewards, ages, numbers of completions) is counted here, never taken from a file; the effective
sample size follows from the log ratios. A file that contradicts them is refused.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import torch
from blake3 import blake3
from torch import Tensor

from p2prl.errors import BadRecord, LearnerError
from p2prl.objectives.batch import log_ratio, num_segments
from p2prl.objectives.ess import EssState
from p2prl.recipe import Recipe
from p2prl.recipe.sections import LearnerSection
from p2prl.step_records import Ratios, StepInput
from p2prl.trainer.collate import Rows, collate
from p2prl.trainer.logprobs import all_logprobs
from p2prl.trainer.metrics import PartialGradient, by_group, summary, with_log_ratios
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.parallel import compression, dense
from p2prl.trainer.parallel.messages import PartHead, head_bytes, split_partial
from p2prl.trainer.server import BadPartials

# Tolerances between a member's partial gradient and the leader's recomputation.
MIN_COSINE = 0.9
MAX_NORM_RATIO = 1.15  # Neither norm may exceed the other by more than this factor.
PENALTY_NOISE = 8.0  # This scales `noise_floor`. Up to 2.5 was measured with the built-in model.
# This caps `noise_floor` by our own norm, for adapters' small gradients. Up to 1.6 was measured.
MAX_NOISE_RATIO = 10.0
MAX_LOG_RATIO = 0.3  # This bounds the mean difference of a completion's log ratio.
TOKEN_LOG_RATIO = 0.05  # For long completions, the bound is this times the square root of their tokens.
FLOAT32_LOG_RATIO = 0.002  # In float32, this is the only bound. One step moves the ratios more, so an old parent shows.
# One completion may differ by this multiple of the limit: one false ratio can ruin the effective sample size.
OUTLIER_FACTOR = 6
MAX_RHO = 0.1  # The effective sample size ratios may differ by this much.
ENTROPY_NOISE = 0.02  # Rounding can make the entropy negative, by up to this many nats per token.
MAX_ROUNDING = 0.02  # `as_rounded` shifts a completion's mean log-prob by at most this.
PROBED = 2  # This many groups of a work unit are also scored under the previous version.
NEARER = 2.0  # Log ratios look old if they are this many times closer to the previous version's.
SAMPLED = 2**20  # `weights_sample` hashes this many weights, of which a step changes thousands.


def is_float32(learner: LearnerSection) -> bool:
    """Whether all learners compute in float32, from the same bits."""
    return learner.compute == "float32" and learner.training == "full"


def weights_sample(policy: Policy, unit: StepInput) -> bytes:
    """Return a hash of a work unit and a sample of the trained weights, as proof that the learner had those weights.

    It can't be derived from a manifest or another partial gradient. Every rank of a learner must call this.
    """
    if policy.adapters and not unit.parent.step:  # No file has these adapters: each machine samples and rounds its own.
        return bytes(32)
    ranks = policy.ranks
    digest = blake3(b"p2prl weights sample 1\0" + b"".join(unit.group_ids))
    *begins, length = ranks.begins(policy.trained)
    stride = length // SAMPLED | 1  # The stride is odd, and so at least 1.
    first = int.from_bytes(digest.digest(8))
    picked = [
        ranks.own(value)[(first - begin) % stride :: stride].bfloat16().cpu().view(torch.int16).numpy().tobytes()
        for value, begin in zip(policy.trained, begins, strict=True)
    ]
    return digest.update(b"".join(map(b"".join, zip(*ranks.all_gather(picked), strict=True)))).digest()


def probe(policy: Policy, unit: StepInput, learner: LearnerSection) -> Ratios:
    """Return the log ratios of a work unit's first groups under the weights that the policy has now."""
    first = {name: getattr(unit, name)[:PROBED] for name in ("groups", "group_ids", "ages")}
    rows = collate(msgspec.structs.replace(unit, **first), learner.max_age)
    batch = rows.batch
    ratios = log_ratio(batch, all_logprobs(policy, rows, learner.micro_batch_tokens))
    return [ratios[batch.group[batch.live] == group].tolist() for group in range(len(first["groups"]))]


def as_rounded(policy: Policy, rows: Rows, theirs: Ratios, learner: LearnerSection) -> tuple[Rows, Ratios]:
    """Return rows shifted to reproduce another learner's importance ratios, within rounding, and the true log ratios.

    Clipping is discontinuous: without this, an honest completion just across the threshold would change the whole gradient
    of a small work unit. A partial gradient names no rows, so a group's completions are matched by sorted log ratio.
    """
    batch = rows.batch
    mine = log_ratio(batch, all_logprobs(policy, rows, learner.micro_batch_tokens))
    group = batch.group[batch.live]
    order = mine.argsort()
    claimed = torch.empty_like(mine)
    claimed[order[group[order].argsort(stable=True)]] = mine.new_tensor(
        [ratio for group_ratios in theirs for ratio in sorted(group_ratios)]
    )
    shift = torch.zeros_like(batch.length)
    shift[batch.live] = ((claimed - mine) / batch.length[batch.live]).clamp(-MAX_ROUNDING, MAX_ROUNDING).to(shift)
    shifted = replace(
        batch, behavior_logp=batch.behavior_logp - shift[:, None], log_expectation=batch.log_expectation - shift
    )
    return replace(rows, batch=shifted), [mine[group == number].tolist() for number in range(len(theirs))]


def looks_old(theirs: Ratios, mine: Ratios, older: Ratios) -> bool:
    """Whether log ratios are much nearer to those under the version before than to ours. Rounding can do that too."""
    return NEARER * sum(_gaps(theirs[: len(older)], older)) < sum(_gaps(theirs[: len(older)], mine[: len(older)]))


def _gaps(one: Ratios, other: Ratios) -> list[float]:
    # Each group is sorted below, since micro-batching may reorder its completions.
    pairs = zip(one, other, strict=True)
    return [abs(left - right) for pair in pairs for left, right in zip(*map(sorted, pair), strict=True)]


def noise_floor(mine: PartialGradient, recipe: Recipe) -> float:
    """Return the distance within which another gradient counts as ours, whatever its direction.

    Groups with equal rewards have only the KL penalty's gradient. Near the base model that consists of rounding errors,
    which add up like a random walk.
    """
    if is_float32(recipe.learner) or mine.sums["equal_reward_groups"] < mine.num_groups:
        return 0.0
    return PENALTY_NOISE * recipe.objective.kl_base * math.sqrt(mine.divisor(recipe_objective(recipe).per))


def difference(theirs: PartialGradient, mine: PartialGradient, is_float32: bool = False, floor: float = 0.0) -> str:
    """Return what is wrong with their partial gradient, or "". Where `is_float32`, the limits are narrower.

    Machines and precisions round differently, so the partial gradients of honest learners are alike, not equal. In
    bfloat16 a step may move the log ratios by less than the limits allow. A learner that lacks the version shows in
    `weights_sample`, which is exact. One that has the version and still computes on the one before shows in `looks_old`,
    if the step was above rounding.
    """
    num_groups = 1 + max((group for group, _ in mine.log_ratios), default=-1)
    gaps = _gaps(by_group(theirs, num_groups), by_group(mine, num_groups))
    sqrt_length = math.sqrt(mine.num_tokens / max(1, mine.num_completions))
    limit = FLOAT32_LOG_RATIO * sqrt_length if is_float32 else max(MAX_LOG_RATIO, TOKEN_LOG_RATIO * sqrt_length)
    if sum(gaps) > limit * len(gaps) or max(gaps, default=0.0) > OUTLIER_FACTOR * limit:
        return "its log ratios are not those of the version"
    if abs(theirs.ess_weights.rho - mine.ess_weights.rho) > MAX_RHO:
        return "its effective sample size is another one"
    their_square, my_square, product = (
        sum(torch.sum(left.double() * right).item() for left, right in zip(first, second, strict=True))
        for first, second in (
            (theirs.gradient, theirs.gradient),
            (mine.gradient, mine.gradient),
            (theirs.gradient, mine.gradient),
        )
    )
    if their_square + my_square - 2 * product <= min(floor**2, MAX_NOISE_RATIO**2 * my_square):
        return ""
    if not 1 / MAX_NORM_RATIO**2 < their_square / max(
        my_square, 1e-300
    ) < MAX_NORM_RATIO**2 or product < MIN_COSINE * math.sqrt(their_square * my_square):
        return "its gradient is another one"
    return ""


_ROUNDING = 1e-9


def _is_dense(recipe: Recipe) -> bool:
    return recipe.learner.part_share == 1


def encode(gradient: Sequence[Tensor], recipe: Recipe) -> bytes:
    if _is_dense(recipe):
        return dense.encode(gradient, recipe.learner.part_bits)
    return compression.encode(gradient, recipe.learner.part_share, recipe.learner.part_bits)


def decode(data: memoryview, num_values: int, recipe: Recipe) -> Iterator[compression.Run]:
    if _is_dense(recipe):
        return dense.decode(data, num_values, recipe.learner.part_bits)
    return compression.decode(data, num_values, recipe.learner.part_share, recipe.learner.part_bits)


def write(path: Path, partial_grad: PartialGradient, unit: StepInput, recipe: Recipe, sample: bytes) -> None:
    """Write the partial gradient of a work unit, with its `weights_sample`.

    Raises LearnerError for one that would spoil a step.
    """
    if partial_grad.faults:
        raise LearnerError(partial_grad.faults[0])
    head = PartHead(
        parent=unit.parent,
        group_ids=unit.group_ids,
        log_ratios=by_group(partial_grad, len(unit.groups)),
        ess_weights=msgspec.structs.astuple(partial_grad.ess_weights),
        sums=partial_grad.sums,
        weights_sample=sample,
    )
    gradient = encode(partial_grad.gradient, recipe) if partial_grad.gradient else b""
    path.write_bytes(head_bytes(head) + gradient)


def claimed_ratios(path: Path, unit: StepInput, rows: Rows) -> Ratios:
    """Return the log ratios in a partial gradient's file. Raises BadPartials, as number 0."""
    try:
        return _open(path, unit, rows)[0].log_ratios
    except BadRecord as error:
        raise BadPartials({0: str(error)}) from None


def check(
    policy: Policy, path: Path, mine: PartialGradient, unit: StepInput, recipe: Recipe, floor: float = 0.0
) -> PartialGradient:
    """Return a partial gradient without its tensors, if it is like the one that was computed here.

    Raises BadPartials, as number 0.
    """
    learner = recipe.learner
    if mine.faults:
        raise LearnerError(mine.faults[0])
    gradient = [torch.zeros_like(value) for value in mine.gradient]
    if mine.gradient:
        compression.sparsify(mine.gradient, learner.part_share, learner.part_bits)
    try:
        theirs, data = read_head(path, unit, collate(unit, learner.max_age))
        if theirs.num_completions:
            compression.add_runs(decode(data, sum(map(torch.numel, gradient)), recipe), gradient)
    except BadRecord as error:
        raise BadPartials({0: str(error)}) from None
    if fault := difference(replace(theirs, gradient=gradient), mine, is_float32(learner), floor):
        raise BadPartials({0: fault})
    return theirs


def read_head(path: Path, unit: StepInput, rows: Rows, sample: bytes = b"") -> tuple[PartialGradient, memoryview]:
    """Return a partial gradient without its tensors, and their bytes. Raises BadRecord."""
    head, partial_grad, data = _open(path, unit, rows, sample)
    partial_grad = replace(
        with_log_ratios(partial_grad, head.log_ratios),
        ess=EssState.of(torch.tensor([value for values in head.log_ratios for value in values], dtype=torch.float64)),
        ess_weights=EssState(*head.ess_weights),
        sums=head.sums | partial_grad.sums,
    )
    return partial_grad, data


def _open(path: Path, unit: StepInput, rows: Rows, sample: bytes = b"") -> tuple[PartHead, PartialGradient, memoryview]:
    """Return a file's checked head, what is known of its partial gradient without the file, and the bytes of its gradient."""
    head, data = split_partial(memoryview(path.read_bytes()))
    if head.parent != unit.parent or head.group_ids != unit.group_ids:
        raise BadRecord("it is of another version or of other groups")
    if sample and head.weights_sample != sample:
        raise BadRecord("it was computed with other weights than the version's")
    partial_grad = summary(rows)
    _check(head, partial_grad, rows)
    return head, partial_grad, data


def _check(head: PartHead, partial_grad: PartialGradient, rows: Rows) -> None:
    """Raise BadRecord where a head contradicts the groups or itself."""
    live = rows.batch.group[rows.batch.live]
    num_completions = torch.bincount(live, minlength=len(head.group_ids)).tolist()
    if list(map(len, head.log_ratios)) != num_completions:
        raise BadRecord("it has log ratios of other completions")
    numbers = [*head.sums.values(), *(value for values in head.log_ratios for value in values)]
    if not all(map(math.isfinite, numbers)):
        raise BadRecord("it has numbers that are not finite")
    if head.sums.get("entropy", 0.0) < -ENTROPY_NOISE * partial_grad.num_tokens:
        raise BadRecord("its entropy is negative")
    top, total, squares, num = head.ess_weights
    # Weights are relative to the largest, so 1 <= sum of squares <= sum <= count.
    is_possible = math.isfinite(top) and 1 <= squares <= total + _ROUNDING <= num + 2 * _ROUNDING
    counts = partial_grad.num_completions, int(num_segments(rows.batch).sum())
    if num not in counts or not (is_possible or (top, total, squares) == (-math.inf, 0, 0)):
        raise BadRecord("its effective sample size is impossible")

"""Compare the part of another learner with the same part computed here.

In: two parts of one lot, both with the entries that are sent. Out: what is wrong with the first; "" when nothing is.

Machines and precisions round differently, so the parts of honest learners are alike, not equal. In bfloat16 a step may move
the log ratios by less than the limits allow. A learner that lacks the version shows in `weights_sample`, which is
exact. One that has the version and still computes on the one before shows in `looks_old`, if the step was above rounding.
"""

import math
from dataclasses import replace

import msgspec
import torch
from blake3 import blake3

from p2prl.learner.collate import Rows, collate
from p2prl.learner.gradient_parts import Part, by_group
from p2prl.learner.logprobs import all_logprobs
from p2prl.learner.policy import Policy
from p2prl.objectives.batch import log_ratio
from p2prl.recipe_sections import LearnerSection
from p2prl.step_records import Ratios, StepInput

MIN_COSINE = 0.9
MAX_NORMS = 1.15  # times as long, or as short
MAX_LOG_RATIO = 0.3  # mean difference of an answer's log ratio
TOKEN_LOG_RATIO = 0.05  # the same for long answers, times the root of their tokens
WIDE_LOG_RATIO = 0.002  # instead of both, in float32: one step moves the ratios more, so an old parent shows
WORST = 6  # times the mean, for one answer: a single false ratio can bring down the effective sample size
MAX_RHO = 0.1
MAX_ROUNDING = 0.02  # of an answer's mean log-prob: so far a check follows the other learner across a clip
PROBED = 2  # groups of a lot that are scored under the version before, too
NEARER = 2.0  # times
SAMPLED = 2**20  # weights; a step changes thousands of them


def is_wide(learner: LearnerSection) -> bool:
    """Whether all learners compute in float32, from the same bits."""
    return learner.compute == "float32" and learner.training == "full"


def weights_sample(policy: Policy, lot: StepInput) -> bytes:
    """Return a hash over a lot and some of the trained weights. No manifest or other part gives it away.

    Every process of a learner must call it.
    """
    if policy.adapters and not lot.parent.step:  # no file has these adapters: each machine draws and rounds its own
        return bytes(32)
    ranks, digest = policy.ranks, blake3(b"p2prl weights sample 1\0" + b"".join(lot.group_ids))
    *begins, length = ranks.begins(policy.trained)
    stride = length // SAMPLED | 1
    first = int.from_bytes(digest.digest(8))
    picked = [
        ranks.own(value)[(first - begin) % stride :: stride].bfloat16().cpu().view(torch.int16).numpy().tobytes()
        for value, begin in zip(policy.trained, begins, strict=True)
    ]
    return digest.update(b"".join(map(b"".join, zip(*ranks.tell(picked), strict=True)))).digest()


def probe(policy: Policy, lot: StepInput, learner: LearnerSection) -> Ratios:
    """Return the log ratios of a lot's first groups under the weights that the policy has now."""
    first = {name: getattr(lot, name)[:PROBED] for name in ("groups", "group_ids", "ages")}
    rows = collate(msgspec.structs.replace(lot, **first), learner.max_age)
    batch = rows.batch
    ratios = log_ratio(batch, all_logprobs(policy, rows, learner.micro_batch_tokens))
    return [ratios[batch.group[batch.live] == group].tolist() for group in range(len(first["groups"]))]


def as_rounded(policy: Policy, rows: Rows, theirs: Ratios, learner: LearnerSection) -> tuple[Rows, Ratios]:
    """Return rows whose weights are rounded as another learner's were, and the true log ratios.

    A clip is a jump: without this, an honest answer just across its edge would change the whole gradient of a small lot.
    A part names no rows, so the answers of a group are matched by the order of their log ratios.
    """
    batch = rows.batch
    mine, group = log_ratio(batch, all_logprobs(policy, rows, learner.micro_batch_tokens)), batch.group[batch.live]
    order = mine.argsort()
    claimed = torch.empty_like(mine)
    claimed[order[group[order].argsort(stable=True)]] = mine.new_tensor(
        [each for one in theirs for each in sorted(one)]
    )
    shift = torch.zeros_like(batch.length)
    shift[batch.live] = ((claimed - mine) / batch.length[batch.live]).clamp(-MAX_ROUNDING, MAX_ROUNDING).to(shift)
    moved = replace(
        batch, behavior_logp=batch.behavior_logp - shift[:, None], log_expectation=batch.log_expectation - shift
    )
    return replace(rows, batch=moved), [mine[group == number].tolist() for number in range(len(theirs))]


def looks_old(theirs: Ratios, mine: Ratios, older: Ratios) -> bool:
    """Whether log ratios are much nearer to those under the version before than to ours. Rounding can do that too."""
    return NEARER * sum(_gaps(theirs[: len(older)], older)) < sum(_gaps(theirs[: len(older)], mine[: len(older)]))


def _gaps(one: Ratios, other: Ratios) -> list[float]:
    pairs = zip(one, other, strict=True)  # in order, whatever the passes
    return [abs(left - right) for pair in pairs for left, right in zip(*map(sorted, pair), strict=True)]


def difference(theirs: Part, mine: Part, is_wide: bool = False) -> str:
    """Return what is wrong with their part, or "". Where `is_wide`, the limits are narrower."""
    num_groups = 1 + max((group for group, _ in mine.log_ratios), default=-1)
    gaps = _gaps(by_group(theirs, num_groups), by_group(mine, num_groups))
    root = math.sqrt(mine.num_tokens / max(1, mine.num_answers))
    limit = WIDE_LOG_RATIO * root if is_wide else max(MAX_LOG_RATIO, TOKEN_LOG_RATIO * root)
    if sum(gaps) > limit * len(gaps) or max(gaps, default=0.0) > WORST * limit:
        return "its log ratios are not those of the version"
    if abs(theirs.ess_weights.rho - mine.ess_weights.rho) > MAX_RHO:
        return "its effective sample size is another one"
    one, other, product = (
        sum(torch.sum(left.double() * right).item() for left, right in zip(first, second, strict=True))
        for first, second in (
            (theirs.gradient, theirs.gradient),
            (mine.gradient, mine.gradient),
            (theirs.gradient, mine.gradient),
        )
    )
    if one == other == 0:
        return ""
    if not 1 / MAX_NORMS**2 < one / max(other, 1e-300) < MAX_NORMS**2 or product < MIN_COSINE * math.sqrt(one * other):
        return "its gradient is another one"
    return ""

"""Parts as files: written by the learner that computed a lot, read by the leader's.

In: a lot and its `Part`; files from any peer. Out: a file; the merged `Part` of a step.

A part follows from the parent version, the lot's groups and the recipe alone, so any learner can compute it again.

Invariants: parts are merged in the order in which the step lists them. What follows from the groups (rewards, ages, numbers
of answers) is counted here, never taken from a file; the effective sample size follows from the log ratios. A file that
contradicts them is named, and then nothing is trained.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec
import torch
from torch import Tensor

from p2prl.errors import BadRecord, LearnerError
from p2prl.learner import sparse_gradient
from p2prl.learner.collate import Rows, collate
from p2prl.learner.gradient_parts import Part, by_group, merge, with_log_ratios
from p2prl.learner.lot_messages import PartHead, head_bytes, split_part
from p2prl.learner.part_check import difference, is_wide, weights_sample
from p2prl.learner.policy import Policy
from p2prl.learner.step_metrics import summary
from p2prl.objectives.batch import num_segments
from p2prl.objectives.ess import EssState
from p2prl.recipe_sections import LearnerSection
from p2prl.step_records import Ratios, StepInput

_ROUNDING = 1e-9


class BadParts(LearnerError):
    """Parts that can't be used: `found` has their numbers in the step, each with the reason."""

    def __init__(self, found: dict[int, str]) -> None:
        super().__init__("; ".join(f"part {number}: {why}" for number, why in found.items()))
        self.found = found


def write(path: Path, part: Part, lot: StepInput, learner: LearnerSection, sample: bytes) -> None:
    """Write the part of a lot, with its `weights_sample`. Raises LearnerError for one that would spoil a step."""
    if part.faults:
        raise LearnerError(part.faults[0])
    head = PartHead(
        parent=lot.parent,
        group_ids=lot.group_ids,
        log_ratios=by_group(part, len(lot.groups)),
        ess_weights=msgspec.structs.astuple(part.ess_weights),
        sums=part.sums,
        weights_sample=sample,
    )
    gradient = sparse_gradient.encode(part.gradient, learner.part_share, learner.part_bits) if part.gradient else b""
    path.write_bytes(head_bytes(head) + gradient)


def merge_files(policy: Policy, step: StepInput, learner: LearnerSection, *, is_repeated: bool = False) -> Part:
    """Return the merged part of `step.parts`. Raises BadParts.

    `is_repeated`: the leader has accepted these parts, and the policy may differ from their parent by rounding.
    """
    gradient, begins = [policy.shards.zeros(value) for value in policy.trained], policy.ranks.begins(policy.trained)
    parts, bad, first = [], dict[int, str](), 0
    for number, file in enumerate(step.parts):
        groups = slice(first, first + file.num_groups)
        lot = msgspec.structs.replace(
            step, groups=step.groups[groups], group_ids=step.group_ids[groups], ages=step.ages[groups]
        )
        try:
            rows = collate(lot, learner.max_age, policy.vocab_size)
            sample = b"" if is_repeated else weights_sample(policy, lot)
            part = _read(Path(file.path), lot, rows, gradient, learner, begins, sample)
            parts.append(replace(part, log_ratios=tuple((first + group, value) for group, value in part.log_ratios)))
        except BadRecord as error:
            bad[number] = str(error)
        first += file.num_groups
    if bad:
        raise BadParts(bad)
    merged = merge(parts)
    return replace(merged, gradient=gradient if merged.num_answers else [], share=learner.part_share)


def claimed_ratios(path: Path, lot: StepInput, rows: Rows) -> Ratios:
    """Return the log ratios in a part's file. Raises BadParts, as number 0."""
    try:
        return _open(path, lot, rows)[0].log_ratios
    except BadRecord as error:
        raise BadParts({0: str(error)}) from None


def check(policy: Policy, path: Path, mine: Part, lot: StepInput, learner: LearnerSection) -> Part:
    """Return a part without its gradient, if it is like the one that was computed here. Raises BadParts, as number 0."""
    if mine.faults:
        raise LearnerError(mine.faults[0])
    gradient = [torch.zeros_like(value) for value in mine.gradient]
    if mine.gradient:
        sparse_gradient.thin(mine.gradient, learner.part_share, learner.part_bits)
    try:
        theirs = _read(path, lot, collate(lot, learner.max_age, policy.vocab_size), gradient, learner)
    except BadRecord as error:
        raise BadParts({0: str(error)}) from None
    if wrong := difference(replace(theirs, gradient=gradient), mine, is_wide(learner)):
        raise BadParts({0: wrong})
    return theirs


def _read(
    path: Path,
    lot: StepInput,
    rows: Rows,
    gradient: list[Tensor],
    learner: LearnerSection,
    begins: Sequence[int] = (),
    sample: bytes = b"",
) -> Part:
    """Return a part without its gradient, which is added to `gradient`."""
    head, part, data = _open(path, lot, rows, sample)
    if part.num_answers:
        sparse_gradient.add(data, gradient, learner.part_share, learner.part_bits, begins)
    return replace(
        with_log_ratios(part, head.log_ratios),
        ess=EssState.of(torch.tensor([value for values in head.log_ratios for value in values], dtype=torch.float64)),
        ess_weights=EssState(*head.ess_weights),
        sums=head.sums | part.sums,
    )


def _open(path: Path, lot: StepInput, rows: Rows, sample: bytes = b"") -> tuple[PartHead, Part, memoryview]:
    """Return a file's checked head, what is known of its part without the file, and the bytes of its gradient."""
    head, data = split_part(memoryview(path.read_bytes()))
    if head.parent != lot.parent or head.group_ids != lot.group_ids:
        raise BadRecord("it is of another version or of other groups")
    if sample and head.weights_sample != sample:
        raise BadRecord("it was computed with other weights than the version's")
    part = summary(rows)
    _check(head, part, rows)
    return head, part, data


def _check(head: PartHead, part: Part, rows: Rows) -> None:
    """Raise BadRecord where a head contradicts the groups or itself."""
    live = rows.batch.group[rows.batch.live]
    num_answers = torch.bincount(live, minlength=len(head.group_ids)).tolist()
    if list(map(len, head.log_ratios)) != num_answers:
        raise BadRecord("it has log ratios of other answers")
    numbers = [*head.sums.values(), *(value for values in head.log_ratios for value in values)]
    if not all(map(math.isfinite, numbers)):
        raise BadRecord("it has numbers that are not finite")
    top, total, squares, num = head.ess_weights
    is_possible = math.isfinite(top) and 1 <= squares <= total + _ROUNDING <= num + 2 * _ROUNDING
    counts = part.num_answers, int(num_segments(rows.batch).sum())
    if num not in counts or not (is_possible or (top, total, squares) == (-math.inf, 0, 0)):
        raise BadRecord("its effective sample size is impossible")

"""Finds and skips the groups that don't fit into the leader's memory, so that they cost no other group its step.

The trainer shrinks its micro-batches to single sequences, so a group's longest one decides whether it fits. Once memory has
run out, each group that is longer than any that has fitted since is tried alone, before audits or members get it.

A group is skipped only if a stub of it fits, so a machine without any memory skips nothing. Its row stays open in this pass
over the data if a game may have taken the memory, or another learner has a larger GPU. Such groups also count against this
node's lead (`core/fitness.py`). Otherwise the prompt is left out until the next pass. Each version counts the skipped
groups, which is how the other members learn of them.

A shortage can also end the trainer's process, as it may in RAM and does on several GPUs. Another learner then takes
over, and a lone one finds the group by splitting the batch (`suspects.py`), which is slow.
"""

import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.errors import OutOfMemory
from p2prl.groups.prompt_tables import PromptTables
from p2prl.groups.verdicts import Verdicts
from p2prl.records import Group, Hash, Segment
from p2prl.step_records import OVERSIZED_GROUPS
from p2prl.trainer import protocol

NOTICE = "prompts_skipped"
REMEDY = "free some memory, or continue the run with a lower sampling.max_new_tokens or without the longest prompts"
NOTICE_S = 3600.0
NUM_NAMED = 5
CALM_STEPS = 16  # So many steps without a skipped group show that this node has enough memory to lead.
Attempt = Callable[[dict[Hash, Group]], Awaitable[protocol.Reply]]  # This computes a gradient, and makes no step.


def length_of(group: Group) -> int:
    return len(group.prompt_ids) + max(len(each.completion.token_ids) for each in group.trajectories)


def _with_gradient(group: Group) -> Group:
    """Equal rewards would spare the group its pass, although an audit needs one."""
    first, *others = group.trajectories
    return (
        group
        if group.has_advantage
        else replace(group, trajectories=(replace(first, reward=first.reward + 1), *others))
    )


def _stub_of(group: Group) -> Group:
    """Return the group with one token of its prompt, and one of each completion."""
    trajectories = []
    for each in group.trajectories:
        whole = each.completion
        cut = replace(whole, token_ids=whole.token_ids[:1], logprobs=whole.logprobs[:4], segments=(Segment(0, 1),))
        trajectories.append(replace(each, completion=cut))
    return replace(group, prompt_ids=group.prompt_ids[-1:], trajectories=tuple(trajectories))


class _Longest:
    """The longest sequences that have fitted. Groups with equal rewards count apart, since only an audit may pass them."""

    def __init__(self, length: float = 0) -> None:
        self.with_gradient = length
        self._of_any = length

    def add(self, group: Group) -> None:
        self._of_any = max(self._of_any, length_of(group))
        if group.has_advantage:
            self.with_gradient = max(self.with_gradient, length_of(group))

    def covers(self, group: Group) -> bool:
        return length_of(group) <= (self.with_gradient if group.has_advantage else self._of_any)


class OversizedGroups:
    def __init__(
        self, context: NodeContext, prompts: PromptTables, verdicts: Verdicts, knows_larger_gpu: Callable[[], bool]
    ) -> None:
        self._context = context
        self._prompts = prompts
        self._verdicts = verdicts
        self._knows_larger_gpu = knows_larger_gpu
        self._fitting = _Longest(math.inf)
        self._trained = _Longest()
        self._num_skipped = 0
        self._num_published = 0
        self._num_calm_steps = 0
        self._names = deque[str](maxlen=NUM_NAMED)
        self._skipped_at = -math.inf

    def memory_ran_out(self) -> None:
        self._fitting = _Longest()

    def should_fit(self, group: Group) -> bool:
        return self._fitting.covers(group)

    async def sift(self, batch: Mapping[Hash, Group], attempt: Attempt) -> dict[Hash, Group]:
        """Skip the groups that don't fit, and return the others. Raises OutOfMemory if not even a stub fits."""
        kept = dict(batch)
        for group_id, group in sorted(batch.items(), key=lambda item: -length_of(item[1])):
            if self.should_fit(group):
                continue
            stub = _stub_of(_with_gradient(group))
            if not self.should_fit(stub):  # Otherwise a shortage could end just after the group has failed.
                await attempt({group_id: stub})
            try:
                if isinstance(await attempt({group_id: _with_gradient(group)}), protocol.Added):
                    self._fitting.add(group)
            except OutOfMemory:
                await attempt({group_id: stub})
                self.skip(group_id, kept.pop(group_id))
        return kept

    def after_step(self, trained: Iterable[Group]) -> None:
        for group in trained:
            self._trained.add(group)
        self._num_calm_steps += 1
        if self._num_calm_steps == CALM_STEPS:
            self._context.fitness.worked("fit long prompts")

    def skip(self, group_id: Hash, group: Group) -> None:
        context = self._context
        self._verdicts.refuse(group.worker, group_id, "learner_failed")
        may_be_shortage = self._trained.covers(group) or not self._trained.with_gradient
        if not may_be_shortage and not self._knows_larger_gpu():
            self._prompts.skip_row(group.prompt_index)
        elif not context.trust.standing(group.worker).is_restricted:
            context.fitness.failed("fit long prompts", "its memory runs out")
        self._num_skipped += 1
        self._num_calm_steps = 0
        self._skipped_at = context.now()
        self._names.append(f"{group.prompt_index} ({length_of(group):,} tokens)")
        context.log.info("a group does not fit into memory", prompt=group.prompt_index, tokens=length_of(group))
        message = (
            f"this node skips groups that don't fit into its memory, {self._num_skipped:,} so far. "
            f"The latest were of these prompts: {', '.join(self._names)}"
        )
        context.log.notice(NOTICE, message, REMEDY)

    def publish(self, parent: Mapping[str, float]) -> dict[str, float]:
        """Return the next version's count of skipped groups, from the metrics of its parent, which any peer may have made."""
        count = max(0.0, parent.get(OVERSIZED_GROUPS, 0.0)) + self._num_skipped - self._num_published
        self._num_published = self._num_skipped
        return {OVERSIZED_GROUPS: count} if count else {}

    def expire_notice(self) -> None:
        if self._context.now() - self._skipped_at > NOTICE_S:
            self._context.log.clear(NOTICE)

"""Turns the leader's steps into versions, while the trainer already computes the next one.

The trainer leaves a snapshot of its weights. Threads encode the deltas and sync them to the disk. Then the manifest is
synced too, and only after that does the version become the head, which the lease announces.

One step is published at a time, so the trainer is at most one version ahead of the head. A batch that it begins while
a version is still being synced is thus one version staler. A step whose parent is no longer the head, or whose leader's
term has ended, is discarded, and its groups wait for another step.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.learner.oversized import OversizedGroups
from p2prl.records import Group, Hash, PartReceipt
from p2prl.step_records import DeltaBase, StepInput, StepReport
from p2prl.versions.chain import publish_plan
from p2prl.versions.chain.manifest import TrainedGroup
from p2prl.versions.publish import write_contents
from p2prl.versions.store import Versions
from p2prl.versions.sync.weights import WeightsFetcher


class MadeStep(NamedTuple):
    """A step that the trainer has made. `report.path` is its snapshot, and `report.contents` is still empty.

    `unscreened` is the batch before screening, whose rows count as visited.
    """

    step: StepInput
    report: StepReport
    trained: Sequence[TrainedGroup]
    unscreened: Sequence[Group]
    receipts: tuple[PartReceipt, ...] = ()
    screened_out: Sequence[Hash] = ()
    alone_ms: int = 0


class Publisher:
    def __init__(
        self,
        context: NodeContext,
        versions: Versions,
        weights: WeightsFetcher,
        leadership: Leadership,
        groups: Groups,
        strikes: Callable[[], tuple[str, ...]],
        oversized: OversizedGroups,
        threads: int,
    ) -> None:
        """`strikes` lists the learners whose partial gradients failed a check."""
        self._context = context
        self._versions = versions
        self._weights = weights
        self._leadership = leadership
        self._groups = groups
        self._strikes = strikes
        self._oversized = oversized
        self._threads = threads
        self._task: asyncio.Task[None] | None = None
        self.pending: MadeStep | None = None  # A step is pending from `begin` until it is the head, or is discarded.

    def begin(self, made: MadeStep, on_end: Callable[[bool], None]) -> None:
        """Publish a step from the head in the background. `on_end` learns at once whether it became the head."""
        assert self._task is None, "the last publication was not finished"
        self.pending = made
        pin = ExitStack()
        pin.enter_context(self._versions.reading(made.report.version))
        files = self._versions.files
        snapshot = Path(made.report.path)
        is_in_memory = snapshot in files.memory
        if is_in_memory:
            files.add_state(snapshot, made.report.version.hash)
        work = self._run(made, self._versions.head_id, None if is_in_memory else snapshot, on_end)
        self._task = asyncio.create_task(work, name="publish")
        self._task.add_done_callback(lambda _: pin.close())

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait for the publication under way, at most `timeout_s`. Raises the error that it ended with."""
        if self._task is not None and not self._task.done() and timeout_s != 0:
            await asyncio.wait({self._task}, timeout=timeout_s)
        if self._task is not None and self._task.done():
            task = self._task
            self._task = None
            task.result()

    async def stop(self) -> None:
        """Give up the publication under way."""
        await end_tasks([self._task] if self._task else [])
        self._task = None
        self.pending = None

    async def _run(self, made: MadeStep, parent_id: Hash, on_disk: Path | None, on_end: Callable[[bool], None]) -> None:
        """`on_disk` is the snapshot, if it is yet to be synced and named."""
        is_published = False
        try:
            if on_disk is not None:
                await asyncio.to_thread(self._versions.files.add_state, on_disk, made.report.version.hash)
            is_published = await self._publish(made, parent_id)
        finally:
            self.pending = None
            on_end(is_published)

    async def _publish(self, made: MadeStep, parent_id: Hash) -> bool:
        versions = self._versions
        report = await self._with_contents(made.report)
        with self._weights.publishing(report):
            if not self._is_wanted(report, parent_id):
                self._weights.discard(report)
                return False
            parent = versions.manifest(parent_id)
            report.metrics.update(self._oversized.publish(parent.metrics if parent else {}))
            manifest_id = versions.sign(
                report,
                made.trained,
                self._leadership.votes,
                made.receipts,
                self._groups.prompts.advance_table(made.step.parent, made.unscreened),
                self._strikes(),
                made.screened_out,
                alone_ms=made.alone_ms,
            )
            await self._weights.make_durable(report.version)
            if not self._is_wanted(report, parent_id) or manifest_id not in versions.tree:
                return False
            versions.adopt(manifest_id)
        self._leadership.renew()
        return True

    def _is_wanted(self, report: StepReport, parent_id: Hash) -> bool:
        leadership = self._leadership
        return self._versions.head_id == parent_id and leadership.leads and report.version.term == leadership.term

    async def _with_contents(self, report: StepReport) -> StepReport:
        """Write the files that peers download."""
        versions = self._versions
        name = report.version.hash
        state = versions.files.state_path(name)
        bases, is_keyframe = self._bases()
        began = self._context.now()  # The node's clock lets a simulation repeat exactly.
        with versions.reading(*(base.version for base in bases)):
            blobs = self._context.home.blobs
            small_pieces = self._context.recipe.plans_sharing
            written = await asyncio.to_thread(
                write_contents, state, name, blobs, bases, is_keyframe, self._threads, small_pieces
            )
        for note in written.notes:
            self._context.log.warning("learner", note=note)
        report.metrics.update(written.metrics, encode_s=self._context.now() - began)
        return msgspec.structs.replace(report, path=str(state), contents=written.contents)

    def _bases(self) -> tuple[tuple[DeltaBase, ...], bool]:
        """Return the weights to compute the next version's deltas against, and whether to publish full weights too."""
        versions = self._versions
        head_path = versions.state_path(versions.head)
        if not head_path.is_file():  # The cache may be deleted at any time.
            return (), True
        history = (manifest for _, manifest in versions.history())
        wanted = publish_plan.to_publish(history, versions.base, head_path.stat().st_size)
        # With LoRA, version 0 is the base model and has no adapters.
        is_lora = self._context.recipe.learner.training == "lora"
        here = [version for version in wanted.bases if versions.has_state(version) and (version.step or not is_lora)]
        # After a rollback, members may no longer have the parent, nor the files that it was built from.
        is_keyframe = wanted.keyframe or (
            versions.head != versions.base and self._context.rosters.resumes_from(versions.head_id)
        )
        return tuple(DeltaBase(version, str(versions.state_path(version))) for version in here), is_keyframe

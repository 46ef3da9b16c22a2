"""Serves the daemon's requests with a policy: computes gradients, makes versions, and loads those of other learners.

Learners can share a step: each computes the partial gradient of a work unit (some of the groups), and the leader merges
them. Fresh means on-policy, and `on_policy_ess` is the effective sample size ratio of fresh data.

Invariant: a request that fails gets a reply with the reason, and the policy is what it was before, bit for bit. The
exceptions are a warm start, and a step whose weights can't be written: the policy then has no version until it
follows one.
"""

import contextlib
import gc
import itertools
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from p2prl.errors import LearnerError, P2prlError
from p2prl.models.state import fill_state, reserve
from p2prl.models.tensors import map_state
from p2prl.planning.trainer import (
    WEIGHT_BYTES,
    MicroBatchSize,
    checkpointed_tokens,
    fastest_tokens,
    saturating_tokens_for,
)
from p2prl.recipe import Recipe
from p2prl.records import Hash, Version
from p2prl.runtime.codec import ZERO_HASH
from p2prl.runtime.failure import is_device_error, is_out_of_memory
from p2prl.runtime.memory_files import held_open
from p2prl.step_records import DeltaBase, Ratios, StepInput, StepReport
from p2prl.trainer import checkpoint, protocol, warm_start
from p2prl.trainer.audits import check_sampling
from p2prl.trainer.collate import Rows, collate
from p2prl.trainer.compile_probe import compile_layers, may_compile
from p2prl.trainer.fresh_ess import measure_on_policy_ess
from p2prl.trainer.metrics import PartialGradient, by_group, with_log_ratios
from p2prl.trainer.model.policy import PartialStepError, Policy
from p2prl.trainer.objective_options import recipe_objective
from p2prl.trainer.old_weights import OldWeights
from p2prl.trainer.parallel import partials
from p2prl.trainer.parallel.gradient_sum import GradientSum
from p2prl.trainer.protocol import Note, has_later_checkpoint
from p2prl.trainer.server import RequestServer
from p2prl.trainer.step import Step, apply_gradient, compute_gradient

MANY_CLIPPED = 0.5  # The log gets a note if more than this share of the fresh completions is clipped.
STEPS_BETWEEN_CLIP_NOTES = 100


class Trainer(RequestServer):
    """A policy with its checkpoints; serves one request at a time."""

    fatal_errors = (torch.AcceleratorError, PartialStepError)  # They leave the GPU or the policy unusable.

    def __init__(
        self,
        recipe: Recipe,
        policy: Policy,
        checkpoints: Path,
        pass_tokens: int = 0,
        keep_checkpoints: int = checkpoint.KEEP,
    ) -> None:
        """`pass_tokens`: the most tokens in a micro-batch, within the recipe's bound; 0: as many as improve throughput."""
        super().__init__(policy.vocab_size)
        self._recipe = recipe
        self._policy = policy
        self._checkpoints = checkpoints
        self._keep_checkpoints = keep_checkpoints
        self._has_memory_limit = bool(pass_tokens)
        device = policy.work_device.type
        saturating = saturating_tokens_for(policy.module, device, recipe_objective(recipe).needs_score_norms)
        self._best_tokens = min(recipe.learner.micro_batch_tokens, fastest_tokens(device, saturating, recipe))
        max_tokens = min(recipe.learner.micro_batch_tokens, pass_tokens or self._best_tokens)
        self.ranks = policy.ranks
        self.micro_batch_size = MicroBatchSize(checkpoints, device, max_tokens)
        self._has_followed = False
        # These are the parents of the last steps, which the daemon may yet discard.
        self._parents = deque[Version](maxlen=2)
        self._snapshot: dict[str, torch.Tensor] | None = None  # These tensors map the file of the last step's weights.
        # This is cleared while a thread reads the optimiser for a checkpoint.
        self._optimiser_is_free = threading.Event()
        self._optimiser_is_free.set()
        self._sum = GradientSum(policy, recipe)
        self._next_clip_note_step = 0
        # Score norms run whole rows, with hooks on each layer.
        self._is_compile_due = may_compile(policy) and not recipe_objective(recipe).needs_score_norms
        self._late_notes: list[Note] = []  # The next step's reply carries these.
        if not policy.is_offloaded:  # An engine may have the GPU until the first step.
            self._compile()

    def _compile(self) -> None:
        if self._is_compile_due:
            self._is_compile_due = False
            self._late_notes += _warnings([fault] if (fault := compile_layers(self._policy)) else [])

    def report_progress(self, progressed: Callable[[], None]) -> None:
        """Call `progressed` before each forward pass."""
        self._policy.module.register_forward_pre_hook(lambda module, inputs: progressed())

    def _end_turn(self) -> None:
        """Give the GPU's memory back to the driver. torch keeps whatever is freed after this."""
        gc.collect()  # A traceback and its frames, which hold activations, may form a cycle.
        self._policy.end_turn()
        torch.cuda.empty_cache()

    @property
    def policy(self) -> Policy:
        return self._policy

    @property
    def version(self) -> Version:
        return self._policy.version

    @property
    def can_overlap_checkpoint(self) -> bool:
        """Whether the function from `begin_checkpoint` may run in a thread, beside the next requests."""
        return self._snapshot is not None

    def begin_checkpoint(self, request: protocol.Checkpoint) -> Callable[[], protocol.Checkpointed]:
        """Return a function that writes a checkpoint of the policy as it is now. It must be called."""
        self._optimiser_is_free.wait()
        version = self._policy.version
        if version.hash == ZERO_HASH:
            raise LearnerError("the trainer holds no version; follow one first")
        tensors = checkpoint.tensors_of(self._policy, self._snapshot)
        is_read = self._optimiser_is_free = threading.Event()

        def write() -> protocol.Checkpointed:
            now = time.time()
            try:
                if self.ranks.number:  # The first process has all values, and writes them.
                    file = None
                elif request.path:
                    file = checkpoint.write(tensors, version, Path(request.path), now, is_read.set)
                else:
                    file = checkpoint.store(
                        tensors, version, self._checkpoints, now, self._keep_checkpoints, is_read.set
                    )
            finally:
                is_read.set()
            return protocol.Checkpointed(request.id, version, file)

        return write

    def _before_change(self) -> None:
        """Call this before the optimiser or the policy's version changes."""
        self._optimiser_is_free.wait()
        self._snapshot = None

    def _load_version(self, path: Path, version: Version, recovery_step: int) -> list[Note]:
        """Load a version and return notes for the log."""
        self._policy.leave()  # A warm start may have been interrupted.
        loaded = self._policy.version
        if loaded == version:
            return []
        self._before_change()
        goes_back = version in self._parents  # This happens after a step that was not published.
        self._parents.clear()
        restored, faults = checkpoint.restore_newest(self._policy, self._checkpoints, version)
        notes = _warnings(faults)
        if restored is not None:
            notes.append(Note(f"{version}: optimiser taken from the checkpoint"))
        else:
            self._policy.follow(path, version, keeps_optimiser=goes_back)
            self._policy.optimiser.skip_versions(loaded.step, version.step)
            # After a restart, an older checkpoint may have useful moments.
            if not self._has_followed and not goes_back:
                notes += self._restore_moments(recovery_step)
        # A node that rebuilds its newest weights passes older versions on the way to its checkpoints.
        self._has_followed |= not has_later_checkpoint(self._checkpoints, version)
        return notes

    def _set_reference(self, path: Path | None) -> None:
        self._policy.reference = map_state(path) if path else None

    def _restore_moments(self, recovery_step: int, copied: protocol.CheckpointFile | None = None) -> list[Note]:
        self._before_change()
        max_behind = protocol.max_behind(self._recipe.learner.checkpoint_every)
        max_behind = min(max_behind, self._policy.version.step - recovery_step)
        older, faults = checkpoint.restore_moments(self._policy, self._checkpoints, max_behind, copied)
        notes = _warnings(faults)
        if older:
            notes.append(Note(f"{self._policy.version}: optimiser taken from the checkpoint of {older}"))
        return notes

    def _audit(self, number: int, step: StepInput, states: Sequence[DeltaBase]) -> protocol.Audited:
        """Re-score groups to check that they were really sampled from the versions that they name."""
        old = OldWeights(self._policy, states)
        with self._policy.on_compute_device():
            evidence = self._retry_on_oom(
                lambda recipe: check_sampling(self._policy, step, recipe, self._recipe.swarm_id, old)
            )
        versions = {version for group in step.groups for version in group.versions}
        return protocol.Audited(
            number, evidence, tuple(used for used in versions if old.nearest(used).hash != used.hash)
        )

    def _show(self, request: protocol.Show) -> None:
        assert self._policy.images is not None, "only a recipe with images shows some"
        self._policy.images.show(request.images, forgets=request.is_first)

    def _rows(self, step: StepInput) -> Rows:
        return collate(step, self._recipe.learner.max_age)

    def _add(self, unit: StepInput, max_norm: float) -> float:
        rows = self._rows(unit)
        if unit.parts:
            return self._sum.add_file(unit, rows, Path(unit.parts[0].path), max_norm)
        with self._policy.on_compute_device():
            own = self._gradient(rows)
        return self._sum.add_own(unit, own)

    def _clear_sum(self) -> None:
        self._sum.clear()

    def _compute(self, unit: StepInput, path: Path) -> None:
        """Write the partial gradient of a work unit."""
        rows = self._rows(unit)
        with self._policy.on_compute_device():
            partial_grad = self._whole_gradient(rows)
            sample = partials.weights_sample(self._policy, unit)
            if self.ranks.number == 0:
                partials.write(path, partial_grad, unit, self._recipe, sample)

    def _check(self, number: int, unit: StepInput, path: Path, before: DeltaBase | None) -> protocol.Checked:
        """Compare another learner's partial gradient of a work unit with ours. Raises BadPartials."""
        rows = self._rows(unit)
        size = len(unit.groups)
        with self._policy.on_compute_device():
            if partials.is_float32(self._recipe.learner):
                older = ()
                partial_grad = self._whole_gradient(rows)
            else:
                partial_grad = self._as_rounded(rows, partials.claimed_ratios(path, unit, rows))
                older = self._probe(unit, before) if before else ()  # This comes last, which spares LoRA a merge.
            if self.ranks.number:
                return protocol.Checked(number, ())
            floor = partials.noise_floor(partial_grad, self._recipe)
            theirs = by_group(partials.check(self._policy, path, partial_grad, unit, self._recipe, floor), size)
        return protocol.Checked(
            number, by_group(partial_grad, size), partials.looks_old(theirs, by_group(partial_grad, size), older)
        )

    def _as_rounded(self, rows: Rows, theirs: Ratios) -> PartialGradient:
        """Compute the gradient with another learner's importance ratios, within rounding, so that both clip alike."""
        shifted, mine = self._retry_on_oom(
            lambda recipe: partials.as_rounded(self._policy, rows, theirs, recipe.learner)
        )
        return with_log_ratios(self._whole_gradient(shifted), mine)

    def _probe(self, unit: StepInput, before: DeltaBase) -> Ratios:
        """Return some log ratios under the previous version, to detect a learner that still computes with it."""
        old = OldWeights(self._policy, [before])
        with contextlib.closing(old.visit([old.nearest(before.version)])) as visit:
            next(visit)
            return self._retry_on_oom(lambda recipe: partials.probe(self._policy, unit, recipe.learner))

    def _train(self, request: protocol.Train) -> protocol.Trained:
        policy = self._policy
        step = request.step
        timestamps = [time.perf_counter()]
        rows = self._rows(step)
        is_warm = policy.optimiser.num_steps and request.copied is None
        restored = [] if is_warm else self._restore_moments(request.recovery_step, request.copied)
        timestamps.append(time.perf_counter())
        with contextlib.ExitStack() as stack:
            snapshot = self._open_snapshot(request.snapshot, stack)
            stack.enter_context(policy.on_compute_device())
            partial_grad, result = self._step(rows, request, snapshot, timestamps)
            if request.restored is not None:
                result = self._restore(request.restored, result)
            state_hash = self._write_snapshot(snapshot)
        policy.version = Version(step.term, step.parent.step + 1, state_hash)
        timestamps.append(time.perf_counter())
        stages = zip(("batch_s", "gradient_s", "optim_s", "publish_s"), itertools.pairwise(timestamps), strict=True)
        report = StepReport(
            version=policy.version,
            path=request.snapshot,
            contents=(),
            on_policy_ess=result.on_policy_ess,
            metrics=result.metrics | {name: until - since for name, (since, until) in stages},
            num_answers=partial_grad.num_completions,
            num_tokens=partial_grad.num_tokens,
            wall_s=timestamps[-1] - timestamps[0],
            log_ratios=by_group(partial_grad, len(step.groups)),
            fresh_ess=result.fresh_ess,
        )
        notes = [Note(text) for text in (result.skipped, self._clip_note(result.metrics, policy.version.step)) if text]
        late, self._late_notes = self._late_notes, []
        return protocol.Trained(request.id, report, (*late, *restored, *notes))

    def _step(
        self, rows: Rows, request: protocol.Train, snapshot: Path, timestamps: list[float]
    ) -> tuple[PartialGradient, Step]:
        """Compute a gradient and take the step. Return the partial gradient without its tensors."""
        policy = self._policy
        step = request.step
        with ThreadPoolExecutor(1) as pool:
            reserving = pool.submit(self._reserve, snapshot)
            partial_grad = self._sum.take() if request.is_summed else self._gradient(rows)
            measure = partial(measure_on_policy_ess, policy, step)
            known = (step.on_policy_ess, step.fresh_ess) if step.on_policy_ess else self._retry_on_oom(measure)
        # GPUs may round differently, and all must make the same step.
        on_policy_ess, fresh_ess = self.ranks.from_rank_zero(known)
        with self.ranks.sharing_errors():
            reserving.result()
        self._before_change()
        timestamps.append(time.perf_counter())
        result = apply_gradient(policy, partial_grad, self._recipe, on_policy_ess, step.automatic_rate, step.rate_share)
        # The version has no hash until its weights are written.
        policy.version = Version(step.term, step.parent.step + 1, ZERO_HASH)
        self._parents.append(step.parent)
        timestamps.append(time.perf_counter())
        result = replace(result, fresh_ess=fresh_ess)
        return replace(partial_grad, gradient=[]), result

    def _restore(self, weights: DeltaBase, discarded: Step) -> Step:
        """Replace the step that was just made by earlier weights."""
        unwritten = self._policy.version
        self._policy.follow(Path(weights.path), weights.version)
        self._policy.version = unwritten
        return replace(discarded, metrics=discarded.metrics | {"lr": 0.0, "skipped": 0.0}, skipped="")

    def _imitate(self, request: protocol.Imitate) -> protocol.Imitated:
        policy = self._policy
        rows = warm_start.collate_episodes(request.episodes)
        with policy.on_compute_device():
            # This comes before any change, so that a step whose rows don't fit can be repeated with others.
            loss, gradient = self._retry_on_oom(partial(self._within_limit, warm_start.likelihood_gradient, rows))
            self._before_change()
            policy.version = Version(request.term, request.parent.step + 1, ZERO_HASH)
            if not request.number:
                self._parents.clear()
                policy.reset_optimiser(**warm_start.OPTIMISER)
                policy.stay()
            warm_start.apply_clipped(policy, gradient, request.rate)
            if not request.snapshot:
                return protocol.Imitated(request.id, loss)
            policy.reset_optimiser()
            with contextlib.ExitStack() as stack:
                snapshot = self._open_snapshot(request.snapshot, stack)
                with self.ranks.sharing_errors():
                    self._reserve(snapshot)
                policy.version = Version(request.term, request.parent.step + 1, self._write_snapshot(snapshot))
        policy.leave()
        return protocol.Imitated(request.id, loss, policy.version)

    def _open_snapshot(self, path: str, stack: contextlib.ExitStack) -> Path:
        with self.ranks.sharing_errors():
            return Path(path) if self.ranks.number else stack.enter_context(held_open(Path(path)))

    def _reserve(self, snapshot: Path) -> None:
        """Allocate the snapshot during the gradient, so that a full disk fails the step before it changes anything."""
        if not self.ranks.number:
            reserve(snapshot, WEIGHT_BYTES * sum(map(math.prod, self._policy.shapes.values())))

    def _write_snapshot(self, snapshot: Path) -> Hash:
        """Write the new weights; of several processes the first does it, with values from all. Raises LearnerError."""
        policy = self._policy
        try:
            with policy.ranks.sharing_errors():
                state_hash = policy.write_weights(snapshot, fill_state)
            if policy.ranks.count == 1:
                self._snapshot = map_state(snapshot)
        except P2prlError, OSError, MemoryError, torch.AcceleratorError:
            raise
        except Exception as error:
            # This must not look like a fault of the batch, after which the weights are unchanged.
            raise LearnerError(f"the new weights can't be written: {error}") from error
        return policy.ranks.from_rank_zero(state_hash)

    def _gradient(self, rows: Rows, *, passes_all: bool = False) -> PartialGradient:
        compute = partial(compute_gradient, passes_all=passes_all)
        partial_grad = self._retry_on_oom(partial(self._within_limit, compute, rows))
        self.micro_batch_size.worked()
        self._policy.keep_base_if_room()
        return partial_grad

    def _within_limit[T](self, compute: Callable[[Policy, Rows, Recipe], T], rows: Rows, recipe: Recipe) -> T:
        policy = self._policy
        longest = rows.ids.shape[1]
        best = max(self._best_tokens, longest) if self._has_memory_limit else self._best_tokens
        num_tokens = checkpointed_tokens(recipe.learner.micro_batch_tokens, best, longest)
        if not num_tokens or not policy.may_checkpoint:
            return compute(policy, rows, recipe)
        with policy.checkpointing():
            return compute(policy, rows, _with_micro_batches(recipe, num_tokens))

    def _whole_gradient(self, rows: Rows) -> PartialGradient:
        """Return the partial gradient of some rows; of several processes only the first gets its tensors."""
        partial_grad = self._gradient(rows, passes_all=True)
        shards = zip(partial_grad.gradient, self._policy.shapes.values(), strict=False)
        return replace(
            partial_grad, gradient=[self.ranks.keep_on_rank_zero(self.ranks.whole(own, shape)) for own, shape in shards]
        )

    def _retry_on_oom[T](self, run: Callable[[Recipe], T]) -> T:
        """Call `run` with a recipe whose `micro_batch_tokens` is halved until it fits into memory.

        Several ranks can't continue after one ran out of memory: they restart, with the smaller size remembered. So does
        one after an error of the driver, cuBLAS or cuDNN that a full card can cause and that may leave the GPU unusable.
        """
        # Each process probed this by itself: they load one after the other, so they could not compare then.
        if len(set(self.ranks.all_gather((self._policy.shares_prompts, self._policy.packs_sequences)))) > 1:
            self._policy.shares_prompts = False
        self._compile()
        tokens_before = self.micro_batch_size.tokens
        while True:
            recipe = _with_micro_batches(self._recipe, min(self.ranks.all_gather(self.micro_batch_size.tokens)))
            with self.ranks.in_lockstep():
                try:
                    return run(recipe)
                except (RuntimeError, MemoryError) as error:
                    is_fatal = isinstance(error, torch.AcceleratorError)
                    is_of_library = is_device_error(error) and not is_fatal
                    if not (is_out_of_memory(error) or is_of_library):
                        raise
                    if not (is_fatal or is_of_library) and self._policy.make_room():
                        continue
                    if not self.micro_batch_size.halve():
                        self.micro_batch_size.restore(tokens_before)  # The size was not the cause.
                        raise
                    if self.ranks.count > 1 or is_fatal or is_of_library:
                        raise
                finally:
                    self._policy.shards.release()

    def _clip_note(self, metrics: dict[str, float], step: int) -> str:
        share = metrics.get("clip_fraction_fresh", 0.0)
        if share <= MANY_CLIPPED or step < self._next_clip_note_step:
            return ""
        self._next_clip_note_step = step + STEPS_BETWEEN_CLIP_NOTES
        return (
            f"{share:.0%} of the fresh completions were clipped, so nothing is learned from them; "
            "if it goes on, a wider objective.clip in the recipe may learn more"
        )


def _with_micro_batches(recipe: Recipe, num_tokens: int) -> Recipe:
    return recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"micro_batch_tokens": num_tokens})})


def _warnings(texts: Sequence[str]) -> list[Note]:
    return [Note(text, is_warning=True) for text in texts]

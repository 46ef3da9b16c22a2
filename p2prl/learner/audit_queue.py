"""Decide when the leader audits a group, so that audits neither lose late work nor hold up training.

An audit checks that a group's completions were really sampled from the policy. New keys are workers without a track record.

An audit scores each token under the weights that sampled it, with one forward pass for each version in the group.

**Old weights.** The cache can't hold `max_age` states (full copies of the weights). It holds one old state and the deltas
since (`retention.py`). A group whose weights are missing is left out of batches while a thread rebuilds them. It must
still be audited, so claiming an old version evades nothing.

**Time.** A junk group costs a throwaway key nothing, and the leader a whole audit. So audits that fail, and the excess of
unusually expensive ones, are charged to a budget of TIME_SHARE, and groups of new keys wait while it is spent. Cheap and
expensive groups have a budget each, so that a few huge ones don't shut out ordinary newcomers.
"""

import asyncio
import contextlib
import itertools
import math
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean

from p2prl.core.context import NodeContext
from p2prl.errors import P2prlError
from p2prl.groups.store import Groups
from p2prl.groups.verdicts import Verdicts
from p2prl.records import Group, Hash, Version
from p2prl.step_records import DeltaBase, StepInput
from p2prl.trainer.protocol import Audited
from p2prl.trust.audits import MAX_AUDITED_VERSIONS
from p2prl.versions.chain import retention
from p2prl.versions.store import Versions
from p2prl.versions.sync.weights import WeightsFetcher

TIME_SHARE = 0.03  # Each of the two audit budgets is this share of the leader's time.
CHEAP = 2.0  # An audit is cheap if its tokens times its versions are at most this multiple of a typical group's tokens.
ROLL = 32  # The oldest stored state may lag this many versions behind the oldest that audits need.
# Old weights are rebuilt only if the disk has room for this many states, since new versions come first.
FREE_STATES = 6
POLL_S = 1.0
NOTICE = "junk_groups"
NOTICE_S = 600.0  # It ends so long after the last failed audit was paid for, even if groups still wait.
NOTICE_FROM = 8  # The notice appears when this many groups wait for a budget.


class AuditQueue:
    def __init__(
        self, context: NodeContext, versions: Versions, weights: WeightsFetcher, groups: Groups, verdicts: Verdicts
    ) -> None:
        self._context = context
        self._versions = versions
        self._weights = weights
        self._groups = groups
        self._verdicts = verdicts
        self._usual_tokens = 0.0  # This is the usual size of a trusted worker's group, or 0 if it is not known.
        self._spent_until = {True: -math.inf, False: -math.inf}  # The key is True for the budget of cheap audits.
        self._failed_until = -math.inf  # A failed audit is paid for until then. Passed ones are no cause for a warning.
        self._due: set[Hash] = set()  # These groups were taken out of a batch before their audit.
        self._repeated: set[Hash] = set()  # These of them are due a second time.
        # These groups wait for a budget. The value says whether their audit is cheap.
        self._postponed: dict[Hash, bool] = {}
        self._awaiting_weights: dict[Hash, tuple[Version, ...]] = {}
        self._built: dict[Hash, contextlib.ExitStack] = {}  # These groups' weights are kept until their audit.
        # Those whose weights could not be rebuilt, with the head's term then: a change of branch brings other deltas.
        self._unrebuildable: dict[Hash, int] = {}
        self._advanced_at_step = -math.inf
        self._has_work = asyncio.Event()

    def may_choose(self, group_id: Hash) -> bool:
        """Whether a waiting group could be audited, if a batch took it now."""
        is_postponed = group_id in self._postponed and self._is_spent(self._postponed[group_id])
        return not is_postponed and group_id not in self._awaiting_weights

    def is_due(self, group_id: Hash) -> bool:
        """Whether a group was taken out of a batch, and is yet to be audited."""
        return group_id in self._due

    def plan(self, batch: Mapping[Hash, Group], seed: Hash = b"") -> tuple[dict[Hash, Group], dict[Hash, Group]]:
        """Return the batch without the groups that must wait, and the groups to audit now. Call it until there are none.

        `seed` decides whether this is a step with random audits; it is the head's id unless the step's parent is newer.
        """
        if not self._context.recipe.sampling.is_verifiable:
            return dict(batch), {}
        covered = {**batch, **self._groups.load(self._waiting(self._built.keys() - batch.keys()))}
        if trusted := [
            _num_tokens(covered[group_id])
            for group_id, group in batch.items()
            if not self._context.trust.standing(group.worker).is_restricted
        ]:
            self._usual_tokens = fmean(trusted)
        due_ids = [*self._verdicts.to_audit(batch, seed or self._versions.head_id, self._availability_check(batch))]
        due_ids += [group_id for group_id in batch if group_id in self._due]
        due_ids += self._waiting(self._built.keys() & covered.keys())
        due = {group_id: covered[group_id] for group_id in due_ids}
        audit_now: dict[Hash, Group] = {}
        deferred = set[Hash]()
        for group_id, group in due.items():
            if self._must_wait(group_id, group):
                self._due.add(group_id)
                deferred.add(group_id)
            elif not (self._is_expensive(group) and any(map(self._is_expensive, audit_now.values()))):
                # Only one expensive group is audited at a time.
                audit_now[group_id] = group
        return {group_id: group for group_id, group in batch.items() if group_id not in deferred}, audit_now

    def states(self, audit: StepInput) -> tuple[DeltaBase, ...]:
        """Return the weights that sampled these groups, and others that may stand in for missing ones."""
        versions = self._versions
        named = [version for group in audit.groups for version in group.versions]
        if not all(map(versions.has_state, named)):
            recent = itertools.islice(versions.history(), self._context.recipe.learner.max_age + 1)
            named += (manifest.version for _, manifest in recent)
        here = filter(versions.has_state, dict.fromkeys(named))
        return tuple(DeltaBase(version, str(versions.state_path(version))) for version in here)

    def audited(
        self, batch: Mapping[Hash, Group], audit: StepInput, reply: Audited, took_s: float
    ) -> dict[Hash, Group]:
        """Record an audit's results and charge its time. Return the groups of the batch that can still be trained on."""
        budgeted = [self._is_budgeted(group) for group in audit.groups]
        for group, group_id, evidence in zip(audit.groups, audit.group_ids, reply.evidence, strict=True):
            is_exact = set(reply.missing).isdisjoint(group.versions)
            may_repeat = not is_exact and group_id not in self._repeated  # A damaged file would stay unreadable.
            self._forget(group_id)
            if may_repeat and all(map(self._versions.has_state, group.versions)):
                self._due.add(group_id)  # Its own weights have arrived during the audit, so the next one is exact.
                self._repeated.add(group_id)
            else:
                self._verdicts.audited(group.worker, group_id, evidence, is_exact)
        still_waiting = set(self._waiting([*batch, *audit.group_ids]))
        token_s = took_s / sum(map(_cost, audit.groups))
        now = self._context.now()
        for group, group_id, is_budgeted in zip(audit.groups, audit.group_ids, budgeted, strict=True):
            free_tokens = self._cheap_tokens(group) if group_id in still_waiting else 0.0
            if is_budgeted and _cost(group) > free_tokens:
                is_cheap = self._is_cheap(group)
                charge_s = (_cost(group) - free_tokens) * token_s
                # Wait until the charged time is only TIME_SHARE of the elapsed time.
                self._spent_until[is_cheap] = max(self._spent_until[is_cheap], now) + charge_s / TIME_SHARE
                if group_id not in still_waiting:
                    self._failed_until = max(self._failed_until, self._spent_until[is_cheap])
        return {group_id: group for group_id, group in batch.items() if group_id in still_waiting}

    async def run(self) -> None:
        """Rebuild the weights that groups wait for, and keep the oldest state near the oldest that audits may need."""
        while True:
            self._has_work.clear()
            leads = self._versions.leader == self._context.me
            for group_id in self._due - set(self._waiting(self._due) if leads else ()):
                self._forget(group_id)
            self._warn_owner()
            if not (await self._rebuild_next() or await self._advance_oldest_state()):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await self._has_work.wait()

    # -- time -------------------------------------------------------------------------------------------------------

    def _must_wait(self, group_id: Hash, group: Group) -> bool:
        if self._is_budgeted(group) and self._is_spent(self._is_cheap(group)):
            self._forget(group_id)
            self._postponed[group_id] = self._is_cheap(group)
            return True
        self._postponed.pop(group_id, None)
        missing = [version for version in group.versions if not self._versions.has_state(version)]
        is_tried = self._unrebuildable.get(group_id) == self._versions.head.term or group_id in self._built
        if not 0 < len(missing) <= MAX_AUDITED_VERSIONS or is_tried:
            return False
        self._awaiting_weights[group_id] = group.versions
        self._has_work.set()
        return True

    def _is_budgeted(self, group: Group) -> bool:
        return self._context.trust.standing(group.worker).is_restricted or len(group.versions) > MAX_AUDITED_VERSIONS

    def _is_expensive(self, group: Group) -> bool:
        return self._is_budgeted(group) and not self._is_cheap(group)

    def _is_cheap(self, group: Group) -> bool:
        return _cost(group) <= self._cheap_tokens(group)

    def _cheap_tokens(self, group: Group) -> float:
        return CHEAP * (self._usual_tokens or _num_tokens(group))

    def _is_spent(self, is_cheap: bool) -> bool:
        return self._context.now() < self._spent_until[is_cheap]

    def _warn_owner(self) -> None:
        if len(self._postponed) >= NOTICE_FROM and self._context.now() < self._failed_until:
            text = "groups of new members fail their audits, so all new members wait longer"
            self._context.log.notice(NOTICE, text, "training goes on; `p2prl peers` shows whose groups are refused")
        elif not self._postponed or self._context.now() > self._failed_until + NOTICE_S:
            self._context.log.clear(NOTICE)

    # -- old weights ------------------------------------------------------------------------------------------------

    def _availability_check(self, batch: Mapping[Hash, Group]) -> Callable[[Version], bool]:
        """Return a test of whether a version's weights are here, or can be rebuilt."""
        versions = self._versions
        if all(versions.has_state(version) for group in batch.values() for version in group.versions):
            return versions.has_state
        rebuildable = retention.rebuildable(versions.manifests(), versions.files.held, versions.base)
        return lambda version: version.hash in rebuildable

    async def _rebuild_next(self) -> bool:
        """Rebuild the weights of the group that has waited longest, unless too many wait for an audit already."""
        versions = self._versions
        ready = (
            group_id for group_id, wanted in self._awaiting_weights.items() if all(map(versions.has_state, wanted))
        )
        group_id = next(ready, None) or (next(iter(self._awaiting_weights), None) if not self._built else None)
        if group_id is None:
            return False
        # Each version is rebuilt from the one before it.
        wanted = sorted(self._awaiting_weights[group_id], key=lambda version: version.step)
        with contextlib.ExitStack() as pins:
            pins.enter_context(versions.reading(*wanted))  # This protects the weights from deletion.
            is_built = await self._rebuild(wanted)
            if self._awaiting_weights.pop(group_id, None) is None:
                return True
            if is_built:
                self._built[group_id] = pins.pop_all()
            else:
                self._unrebuildable[group_id] = versions.head.term
        self._groups.ready.set()
        return True

    async def _advance_oldest_state(self) -> bool:
        """Rebuild the oldest version that audits may need, so that older states and deltas can go."""
        versions = self._versions
        max_age = self._context.recipe.learner.max_age
        if (
            versions.head.step - versions.base.step <= max_age + ROLL
            or self._context.pause.current is not None
            or abs(versions.head.step - self._advanced_at_step) < ROLL // 2
        ):
            return False
        self._advanced_at_step = versions.head.step
        old = [manifest.version for _, manifest in itertools.islice(versions.history(), max_age, max_age + ROLL // 2)]
        if old and not any(map(versions.has_state, old)):
            await self._rebuild(old[:1])
        return True

    async def _rebuild(self, wanted: Sequence[Version]) -> bool:
        versions = self._versions
        try:
            for version in itertools.filterfalse(versions.has_state, wanted):
                memory = versions.files.memory
                fits_memory = memory.used_bytes + versions.max_bytes <= memory.budget_bytes
                free_bytes = shutil.disk_usage(self._context.home.states).free
                if not fits_memory and free_bytes < FREE_STATES * versions.max_bytes:
                    return False
                await self._weights.rebuild(version)
        except (P2prlError, OSError) as error:
            self._context.log.debug("can't rebuild old weights for audits", why=str(error)[:200])
            return False
        return True

    def _waiting(self, group_ids: Iterable[Hash]) -> list[Hash]:
        return sorted(self._groups.still_waiting(group_ids))

    def _forget(self, group_id: Hash) -> None:
        self._due.discard(group_id)
        self._repeated.discard(group_id)
        self._unrebuildable.pop(group_id, None)
        self._postponed.pop(group_id, None)
        self._awaiting_weights.pop(group_id, None)
        if (pins := self._built.pop(group_id, None)) is not None:
            pins.close()
            self._has_work.set()


def _num_tokens(group: Group) -> int:
    return sum(len(group.prompt_ids) + len(trajectory.completion.token_ids) for trajectory in group.trajectories)


def _cost(group: Group) -> int:
    """Return the tokens that an audit of the group computes, at most."""
    return _num_tokens(group) * len(group.versions)

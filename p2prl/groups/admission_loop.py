"""Check the groups that peers send: each is admitted for training, or refused with a verdict for its worker.

A worker is quarantined for a while after too many refused groups.

A group is admitted only when it passes the rules of `admission` and the environment gives the same rewards here. A bad group
costs its worker's reputation and never ends the loop. A group gets one verdict, and none while this node is too far behind to
tell, or while its own environment fails.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.core.supervisor import end_tasks
from p2prl.environments.messages import ScoringResult
from p2prl.errors import P2prlError, PeerError, StoreError
from p2prl.groups import admission
from p2prl.groups.episodes.records import wrong_receipt
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.groups.store import Groups, reward_mean
from p2prl.groups.verdicts import Verdicts
from p2prl.records import Group, Verdict, Version
from p2prl.runtime import codec
from p2prl.runtime.tasks import TaskSet
from p2prl.versions.store import Versions

MAX_VERSIONS = 16  # versions asked for at a time
ATTEMPTS = 3
RETRY_S = 1.0

Learn = Callable[[tuple[str, ...], Version], Awaitable[None]]


class UnknownVersions:
    """Fetches the manifests of unknown versions that groups name. Few are asked for at a time, so invented ones cost little.

    `learn(peers, version)` fetches the manifests up to a version from one of the peers, or raises PeerError.
    """

    def __init__(self, context: NodeContext, learn: Learn) -> None:
        self._context = context
        self._learn = learn
        self._fetches: dict[Version, asyncio.Task] = {}

    async def learn(self, versions: Sequence[Version], peers: tuple[str, ...]) -> None:
        """Return when the manifests have come, or no peer has them. The newest goes first: usually it is enough."""
        for version in sorted(versions, reverse=True):
            if version not in self._fetches:
                if len(self._fetches) >= MAX_VERSIONS:
                    return
                self._fetches[version] = asyncio.create_task(self._ask(peers, version), name="ask for a branch")
            await asyncio.wait({self._fetches[version]})

    async def stop(self) -> None:
        await end_tasks(self._fetches.values())

    async def _ask(self, peers: tuple[str, ...], version: Version) -> None:
        try:
            for attempt in range(ATTEMPTS):
                try:
                    return await self._learn(peers, version)
                except PeerError as error:
                    self._context.log.blame(error)
                    if attempt + 1 < ATTEMPTS:
                        await asyncio.sleep(RETRY_S)
        except StoreError as error:
            self._context.log.error("can't fetch the versions that a group was sampled under", why=str(error)[:200])
        finally:
            del self._fetches[version]


MAX_ARRIVED = 1024  # groups that wait to be checked
MAX_HELD = 1024  # groups that wait for the manifests of their versions
BATCH = 64  # groups checked together


class ArrivedGroup(NamedTuple):
    signed: codec.SignedRecord[Group]
    data: bytes


class AdmissionLoop:
    """Verifies, scores and admits incoming groups. `learn` fetches the manifests of a version from peers."""

    def __init__(
        self,
        context: NodeContext,
        versions: Versions,
        groups: Groups,
        verdicts: Verdicts,
        environment: EnvironmentPort,
        rules: admission.AdmissionRules,
        learn: Learn,
    ) -> None:
        self._context = context
        self._versions = versions
        self._groups = groups
        self._verdicts = verdicts
        self._environment = environment
        self._rules = rules
        self._lookups = admission.AdmissionLookups(
            age_of=versions.age_of,
            seen=groups.has_verdict,
            group_at=groups.at_counter,
            lottery=self._lottery,
            knows_prompts=self._knows_prompts,
            wrong_receipt=self._wrong_receipt if context.recipe.has_tools else None,
        )
        self.max_bytes = admission.max_bytes(rules)
        self._unknown = UnknownVersions(context, learn)
        self._awaiting_manifests = TaskSet()
        self._arrived: asyncio.Queue[ArrivedGroup] = asyncio.Queue(MAX_ARRIVED)
        self._control: Group | None = None  # an admitted group, whose rewards a working environment gives again

    def _lottery(self, worker: str, version: Version, counter: int) -> int:
        """Return the index of the prompt that is assigned to the worker's group with this counter."""
        return prompt_index(worker, version, counter, self._rules.num_prompts, self._groups.prompts.row_order(version))

    def _knows_prompts(self, version: Version) -> bool:
        """Return False for a version that may be made up: `age_of` assumes that any very old version was pruned."""
        return self._versions.tree.find(version) is not None and self._groups.prompts.knows_prompts(version)

    def _wrong_receipt(self, group: Group) -> str:
        context = self._context
        return wrong_receipt(group, context.swarm, len(context.recipe.reward.functions), context.rosters.may_learn)

    async def take(self, peer: str, data: bytes) -> None:
        """Queue a group that `peer` sent; waits while the queue is full."""
        try:
            signed = await self._groups.verify_record(data)
        except PeerError as error:
            self._context.log.blame(error, peer)
            self._groups.count_refused(error.code)
            return
        self._groups.pulls.have(signed.id)
        unknown = [version for version in signed.record.versions if self._versions.age_of(version) is None]
        if (
            unknown
            and len(self._awaiting_manifests) < MAX_HELD
            and not self._context.trust.standing(signed.signer).is_quarantined
        ):
            learning = self._fetch_versions_then_queue(ArrivedGroup(signed, data), unknown, (peer, signed.signer))
            self._awaiting_manifests.start(learning, "a group of unknown versions")
        else:
            await self._arrived.put(ArrivedGroup(signed, data))

    async def _fetch_versions_then_queue(
        self, arrived: ArrivedGroup, unknown: Sequence[Version], peers: tuple[str, ...]
    ) -> None:
        await self._unknown.learn(unknown, tuple(dict.fromkeys(peers)))
        await self._arrived.put(arrived)

    async def run(self) -> None:
        """Check the groups that arrived, in batches."""
        while True:
            batch = [await self._arrived.get()]
            while not self._arrived.empty() and len(batch) < BATCH:
                batch.append(self._arrived.get_nowait())
            await self._validate(batch)

    async def stop(self) -> None:
        await end_tasks(self._awaiting_manifests)
        await self._unknown.stop()

    async def _validate(self, batch: Sequence[ArrivedGroup]) -> None:
        examined: list[ArrivedGroup] = []
        for arrived in batch:
            await asyncio.sleep(0)  # examining a large group takes a moment: let other tasks run in between
            signed = arrived.signed
            if self._context.trust.standing(signed.signer).is_quarantined:
                reason = "quarantined"
            else:
                reason = admission.examine(signed.record, signed.id, signed.signer, self._rules, self._lookups)
            if reason in ("too_old", "unknown_version") and self._is_behind(signed.record):
                self._groups.allow_repull([signed.id])
            elif reason:
                self._refuse(arrived, admission.refusal(signed.id, reason))
            else:
                examined.append(arrived)
        if not examined:
            return
        try:
            await self._conclude(examined, await self._score([arrived.signed.record for arrived in examined]))
        except P2prlError as error:  # the environment failed, or the disk
            self._groups.allow_repull([arrived.signed.id for arrived in examined])
            if isinstance(error, StoreError):
                raise
            self._context.fitness.failed("check groups", str(error))
            self._context.log.warning("groups could not be validated; they will be pulled again", why=str(error)[:200])
            return
        self._context.fitness.worked("check groups")
        self._context.trust.save_reputations()

    async def _score(self, groups: Sequence[Group]) -> list[ScoringResult | None]:
        """Compute the groups' rewards; None where this node can't tell. Raises P2prlError if the environment fails.

        A grader that lacks memory or time gives 0, as if the worker had lied. So a group that fails is scored again, between
        two scorings of the control.
        """
        first = await self._environment.score_groups(groups)
        failed = [number for number, group in enumerate(groups) if not _passes(group, first[number])]
        results = list[ScoringResult | None](first)
        if failed:
            await self._check_environment()
            again = await self._environment.score_groups([groups[number] for number in failed])
            await self._check_environment()
            for number, result in zip(failed, again, strict=True):
                results[number] = None if self._may_be_own_fault(groups[number], result) else result
        return results

    def _may_be_own_fault(self, group: Group, result: ScoringResult) -> bool:
        """Whether the rewards differ while the grader has paid nothing, neither in this group nor in the control."""
        if self._context.recipe.has_reward_code:  # the environment then grades nothing
            return False
        has_paid = any(result.rewards) or (self._control is not None and reward_mean(self._control) != 0)
        return not has_paid and admission.conclude(group, codec.ZERO_HASH, result).reason == "wrong_reward"

    async def _check_environment(self) -> None:
        if (control := self._control) is not None:
            (result,) = await self._environment.score_groups([control])
            if not _passes(control, result):
                raise P2prlError(
                    f"the environment no longer gives the rewards of an earlier group: {result.details[0]}"
                )

    def _is_behind(self, group: Group) -> bool:
        """Whether this node has yet to sync to the group's versions, so that it can't judge their staleness."""
        versions = self._versions
        if versions.leader == self._context.me:  # a newcomer that was alone may lead, and then find a better chain
            return any(map(versions.is_better, filter(None, map(versions.tree.find, group.versions))))
        return max(version.step for version in group.versions) > versions.head.step

    async def _conclude(self, examined: Sequence[ArrivedGroup], results: Sequence[ScoringResult | None]) -> None:
        for arrived, result in zip(examined, results, strict=True):
            if result is None:
                self._groups.allow_repull([arrived.signed.id])
                continue
            await asyncio.sleep(0)  # saving a large group takes a moment too
            await self._groups.make_room()  # flushes the database's write-ahead log when due
            signed = arrived.signed
            self._verdicts.record_counter(signed.signer, signed.record.counter, signed.record.versions[0].step)
            verdict = admission.conclude(signed.record, signed.id, result)
            if reason := admission.already_here(signed.record, signed.id, self._lookups):  # earlier in this batch
                verdict = admission.refusal(signed.id, reason)
            if verdict.admitted:
                self._groups.admit(signed.record, signed.id, arrived.data)
                self._notify(arrived, verdict)
                self._keep_as_control(signed.record)
            else:
                self._refuse(arrived, verdict)

    def _keep_as_control(self, group: Group) -> None:
        """Prefer the newest group with a reward, since a failing grader gives 0 too.

        A new key's group is never taken: one that is graded differently each time would make the environment seem broken.
        """
        if self._context.trust.standing(group.worker).is_restricted:
            return
        if self._control is None or reward_mean(group) or not reward_mean(self._control):
            self._control = group

    def _refuse(self, arrived: ArrivedGroup, verdict: Verdict) -> None:
        if verdict.reason != "duplicate":
            self._groups.refuse(arrived.signed.id, verdict.reason)
            self._notify(arrived, verdict)

    def _notify(self, arrived: ArrivedGroup, verdict: Verdict) -> None:
        lag_s = self._context.unix() - arrived.signed.record.made_at
        self._context.measures.record_verdict(verdict.admitted, verdict.reason, lag_s)
        self._verdicts.record_verdict(arrived.signed.signer, verdict)


def _passes(group: Group, result: ScoringResult) -> bool:
    return admission.conclude(group, codec.ZERO_HASH, result).admitted

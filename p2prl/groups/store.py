"""The learner's buffer, with the state of every rollout group here: announced, pulled, admitted, trained or dropped.

Until its admission a group is only in the pull queue, `pulls`, to which callers report announcements and transfers. From
then on it is also on disk, in the table, and this object keeps both consistent. A group is in at most one manifest of the
head's chain. Groups of a branch that lost wait for training again. The worker's side, which follows this node's own
groups, is `outbox.py`.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from statistics import fmean

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, PeerError
from p2prl.groups import rewards
from p2prl.groups.outbox import Outbox
from p2prl.groups.outcomes import SCREENED_OUT, UNDONE
from p2prl.groups.prompt_tables import PromptTables
from p2prl.groups.pull_queue import PullQueue
from p2prl.groups.table import GroupTable, StoredGroup
from p2prl.learning_signal import mean_length_of
from p2prl.records import Group, GroupHeader, Hash, Rewards, Version
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.database import Database
from p2prl.versions.chain.manifest import short_id
from p2prl.versions.store import HeadMove, Versions

MAX_WANTED = 1024  # trained groups whose rewards are yet to be fetched
MAX_SCORED = 128  # the groups with the newest rewards, on which learners compare their judges
KNOWN_S = 3600.0  # an announced group that was not trained on by then is forgotten
STALE_START_S = 120.0  # time to pull a group whose first tokens are too stale, but whose later ones may not be
KEEP_BODIES_S = 600.0  # bodies of trained groups are kept so long: they are needed again if their branch loses
MIN_BODIES_BYTES = 64 * 2**20  # between these bounds, bodies may take a tenth of storage.cache
MAX_BODIES_BYTES = 512 * 2**20
LARGE_BYTES = 2**17  # larger groups are verified in a thread
LARGE_TOKENS = 2**14  # larger groups are signed in a thread
LOG_BYTES = 2**21  # checkpoint SQLite's write-ahead log at this size, half of its own threshold
ROW_BYTES = 2**15  # estimated growth of that log for a group's row, without the body
MAX_REFUSALS = 4096  # remembered, for workers that missed their verdict


class Groups:
    def __init__(self, context: NodeContext, database: Database, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._table = GroupTable(database, context.swarm)
        self.pulls = PullQueue()
        self.prompts = PromptTables(context, versions)
        self.refused_here: dict[str, int] = {}  # peers' groups that this node refused since it started, by reason
        self._newest: dict[Hash, Version] = {}  # newest version of each waiting group whose first is too stale
        self._refusals = BoundedDict[Hash, str](MAX_REFUSALS)  # reasons: a group refused at admission has no row
        self._database = database
        self._logged_bytes = 0
        self.ready = asyncio.Event()  # set when there is more to train on
        self.arrived_unscored = asyncio.Event()
        self._trained_unscored = deque[Hash](maxlen=MAX_WANTED)  # whose rewards the leader is yet to tell us
        self._scored = deque[Hash](maxlen=MAX_SCORED)
        self.mean_lengths: dict[Hash, float] = {}  # Screening needs these. A restart forgets them.
        self.outbox = Outbox(context, versions, self._table)
        versions.subscribe(self._head_moved)
        self._drop_unreadable()
        self.outbox.count_carried_over()
        for row in self._table.own_waiting():
            self.pulls.own(row.worker, row.header, context.now())

    def _drop_unreadable(self) -> None:
        """Drop waiting groups that another release made and this one can't read."""
        unread = [row.id for row in self._table.to_train() if self._read(self._table.body(row.id)) is None]
        self.drop(unread, "unread")

    # -- waiting groups -----------------------------------------------------------------------------------------------

    def _add(self, group: Group, group_id: Hash, signed: bytes, state: str) -> GroupHeader:
        header = header_of(group, group_id, len(signed))
        self._table.save(group, header, signed, state, self._context.unix())
        self.pulls.own(group.worker, header, self._context.now())
        self.mean_lengths[group_id] = mean_length_of(group)
        if header.version.step < self._versions.restart_step:
            self.drop([group_id], UNDONE)
        self._logged_bytes += ROW_BYTES + len(signed)
        self.ready.set()
        self.arrived_unscored.set()
        return header

    async def make_room(self) -> None:
        """Checkpoint the write-ahead log in a thread when it is half full, so that a later save doesn't block the loop."""
        if self._logged_bytes >= LOG_BYTES:
            self._logged_bytes = 0
            await asyncio.to_thread(self._database.checkpoint)

    def body(self, group_id: Hash) -> bytes | None:
        """Return the signed group, if it is here."""
        return self._table.body(group_id)

    def staleness(self, row: StoredGroup) -> int | None:
        """Return the age by which `max_age` decides on a group; None where its version is no longer known.

        That is the age of its first version. Once this is too old, and sampling is not verifiable, it is the age of its
        newest one: a step masks the older tokens.
        """
        recipe = self._context.recipe
        age = self._versions.age_of(row.version)
        if age is None or age <= recipe.learner.max_age or recipe.sampling.is_verifiable:
            return age
        if row.id not in self._newest:
            group = self._read(self._table.body(row.id))
            self._newest[row.id] = max(group.versions, key=attrgetter("step")) if group else row.version
        return self._versions.age_of(self._newest[row.id])

    def _drop_stale(self, rows: Sequence[StoredGroup]) -> list[StoredGroup]:
        """Drop the groups that are too old to be trained on, and return the others."""
        old = {row.id: None for row in rows if not self._is_fresh_enough(row)}
        self.drop(old, "too_old")
        return [row for row in rows if row.id not in old]

    def _is_fresh_enough(self, row: StoredGroup) -> bool:
        age = self.staleness(row)
        return age is not None and age <= self._context.recipe.learner.max_age

    # -- groups of peers --------------------------------------------------------------------------------------------

    async def verify_record(self, data: bytes) -> codec.SignedRecord[Group]:
        """Verify and decode a group, while other tasks go on. Raises PeerError."""
        return await _in_thread_if_large(
            lambda data: codec.verify_record(data, Group, self._context.swarm, owner=attrgetter("worker")), data
        )

    def allow_repull(self, group_ids: Sequence[Hash]) -> None:
        """Forget groups that could not be checked, so that they are pulled again after the next digest exchange."""
        self.pulls.forget(group_ids)
        self.pulls.reopen(group_ids)

    def has_verdict(self, group_id: Hash) -> bool:
        return self._table.knows(group_id)

    def at_counter(self, worker: str, counter: int) -> Hash | None:
        """Return the id of the worker's group with this counter."""
        return self._table.at_counter(worker, counter)

    def admit(self, group: Group, group_id: Hash, signed: bytes) -> None:
        """Keep a group of a peer for training."""
        self._add(group, group_id, signed, "admitted")

    def refuse(self, group_id: Hash, reason: str) -> None:
        """Never train on this group."""
        self.count_refused(reason)
        if reason == "unscored" and (group := self._read(self._table.body(group_id))):
            self.prompts.skip_row(group.prompt_index)
        self._give_up((group_id,), "refused", reason)
        self._refusals[group_id] = reason

    def why_given_up(self, group_id: Hash) -> str:
        """Return the reason for which this node refused or dropped a group, or "" if it did neither."""
        if self._table.unused([group_id]):
            return ""
        if (row := self._table.get(group_id)) is None:
            return self._refusals.get(group_id, "")
        return row.reason if row.state in ("refused", "dropped") else ""

    def count_refused(self, reason: str) -> None:
        """Count a refusal, also of data that can't be decoded as a group."""
        self.refused_here[reason] = self.refused_here.get(reason, 0) + 1

    # -- rewards, in a swarm with reward code -----------------------------------------------------------------------

    def to_score(self) -> list[StoredGroup]:
        """Return the waiting groups that have no rewards yet, and drop those that are too old to be trained on."""
        if not self._context.recipe.has_reward_code:
            return []
        return self._drop_stale([row for row in self._table.to_train() if not row.has_rewards])

    def take_wanted_rewards(self, limit: int) -> list[Hash]:
        """Return groups to ask the leader's rewards for. Those that were trained on are asked for once."""
        trained = [self._trained_unscored.pop() for _ in range(min(limit // 2, len(self._trained_unscored)))]
        return [*dict.fromkeys([*trained, *(row.id for row in self.to_score())])][:limit]

    def keep_rewards(self, record: Rewards, signed: bytes) -> None:
        """Keep the rewards of a group, if it is here. Raises BadRecord where they don't fit it."""
        if (row := self._table.get(record.group_id)) is None:
            return
        if not rewards.fits(record, row.num_answers, len(self._context.recipe.reward.functions)):
            raise BadRecord("sent rewards that don't fit their group")
        self._table.save_rewards(record, signed)
        self._scored.append(record.group_id)
        self.ready.set()

    def forget_rewards(self, group_id: Hash) -> None:
        """Let a waiting group be scored again."""
        self._table.delete_rewards(group_id)
        self.arrived_unscored.set()

    def scored_by(self, learner: str) -> list[Rewards]:
        """Return those of the newest rewards that this learner signed, the oldest first."""
        stored = filter(None, map(self._table.rewards, dict.fromkeys(self._scored)))
        envelopes = (codec.decode(signed, codec.Envelope, limit=codec.limit_of(Rewards)) for signed in stored)
        return [codec.decode(envelope.payload, Rewards) for envelope in envelopes if envelope.signer == learner]

    def signed_rewards(self, group_id: Hash) -> bytes | None:
        return self._table.rewards(group_id)

    def rewarded(self, group_id: Hash, group: Group, record: Rewards | None = None) -> Group:
        """Return the group with the rewards of `record`, else the stored ones; as it is without any. Raises BadRecord."""
        recipe = self._context.recipe
        if record is None and recipe.has_reward_code and (signed := self._table.rewards(group_id)):
            record = codec.verify_record(signed, Rewards, self._context.swarm).record
        if record is None:
            return group
        if not rewards.fits(record, len(group.trajectories), len(recipe.reward.functions)):
            raise BadRecord("sent rewards that don't fit their group")
        return rewards.with_rewards(group, record, recipe.reward.functions)

    # -- training ---------------------------------------------------------------------------------------------------

    def to_train(self) -> list[StoredGroup]:
        """Return all groups that a step may use, the longest waiting first."""
        rows = self._table.to_train()
        return [row for row in rows if row.has_rewards] if self._context.recipe.has_reward_code else rows

    def backlog(self) -> Counter[str]:
        """Count, by announcer, the groups that are yet to be pulled, checked or scored."""
        ready = {row.id for row in self.to_train()}
        return Counter(announcer for group_id, announcer in self.pulls.open_groups() if group_id not in ready)

    def still_waiting(self, group_ids: Iterable[Hash]) -> list[Hash]:
        """Return those of the groups that are neither trained on nor given up."""
        return [row.id for row in self._table.unused(group_ids)]

    def arrivals(self, group_ids: Iterable[Hash]) -> dict[Hash, float]:
        """Return the Unix time at which each waiting one of these groups was admitted here."""
        return {row.id: row.updated_at for row in self._table.unused(group_ids)}

    def queue_s(self, group_ids: Iterable[Hash]) -> float:
        """Return the mean time since these groups were admitted here."""
        now = self._context.unix()
        return fmean([max(0.0, now - at) for at in self.arrivals(group_ids).values()] or [0.0])

    def load(self, group_ids: Iterable[Hash]) -> dict[Hash, Group]:
        """Read groups for a step, and drop those that can't be read."""
        groups = {group_id: self._read(self._table.body(group_id)) for group_id in group_ids}
        self.drop([group_id for group_id, group in groups.items() if group is None], "lost")
        return {group_id: self.rewarded(group_id, group) for group_id, group in groups.items() if group is not None}

    async def load_one(self, group_id: Hash) -> dict[Hash, Group]:
        """Like `load` for one group, which is decoded in a thread if it is large."""
        if (group := await _in_thread_if_large(self._read, self._table.body(group_id) or b"")) is None:
            self.drop([group_id], "lost")
        return {} if group is None else {group_id: self.rewarded(group_id, group)}

    def _read(self, data: bytes | None) -> Group | None:
        try:
            return codec.verify_record(data or b"", Group, self._context.swarm).record
        except PeerError:
            return None

    def drop(self, group_ids: Iterable[Hash], reason: str) -> None:
        """Give up groups that can no longer be trained on."""
        ids = tuple(group_ids)
        num_own = sum(row.own for row in self._table.unused(ids))
        self._give_up(ids, "dropped", reason)
        if reason == "too_old":
            self.outbox.grew_too_old(num_own)

    def _give_up(self, group_ids: Sequence[Hash], state: str, reason: str) -> None:
        if not group_ids:
            return
        own = [row for row in self._table.unused(group_ids) if row.own]
        self._table.set_state(group_ids, state, reason, self._context.unix())
        self.pulls.forget(group_ids)
        self.outbox.gave_up(own, reason)

    def _screened_out(self, prefixes: Sequence[bytes]) -> None:
        """Drop the groups that new versions list as screened out. They stay dropped if that branch loses."""
        if listed := dict.fromkeys(map(short_id, prefixes)):
            self.drop([row.id for row in self._table.to_train() if short_id(row.id) in listed], SCREENED_OUT)
            if self._context.can_learn:
                self.pulls.trained([*listed])

    def _head_moved(self, move: HeadMove) -> None:
        self._mark_trained(move.returned, move.trained)
        self._screened_out(move.screened_out)
        self.mean_lengths = {each: self.mean_lengths[each] for each in self.still_waiting(self.mean_lengths)}
        if move.fork_step < (restart_step := self._versions.restart_step) or move.returned:
            self.drop([row.id for row in self._table.to_train() if row.version.step < restart_step], UNDONE)

    def _mark_trained(self, returned: Sequence[Hash], trained: Sequence[Hash]) -> None:
        """Mark the groups of the head's new versions as trained; groups of an abandoned branch wait again."""
        if returned := self._table.full_ids(returned):
            self._table.unmark_trained(returned)
            self.pulls.reopen(returned)
            for row in filter(None, map(self._table.get, returned)):
                if row.state in ("own", "admitted"):
                    self.pulls.own(row.worker, row.header, self._context.now())
            self.outbox.announce_again_at(0.0)
        trained = self._table.full_ids(trained)
        own = [row for row in self._table.unused(trained) if row.own]
        self._table.mark_trained(trained, self._context.unix())
        self.pulls.trained(trained)
        self.outbox.trained(own)
        if self._context.recipe.has_reward_code:
            self._trained_unscored += (row.id for row in map(self._table.get, trained) if row and not row.has_rewards)

    def sample(self, order: str, step: int | None, worker: str, limit: int) -> list[StoredGroup]:
        """Return groups that a version was trained on, for people to read. See `GroupTable.sample`."""
        return self._table.sample(order, step, worker, limit)

    # -- this node's own groups -------------------------------------------------------------------------------------

    async def keep_own(self, group: Group) -> GroupHeader | None:
        """Like `add_own`, but sign a large group in a thread."""
        if sum(len(trajectory.completion.token_ids) for trajectory in group.trajectories) <= LARGE_TOKENS:
            return self.add_own(group)
        await self.make_room()
        return self.add_own(group, await asyncio.to_thread(self._context.sign_record, group))

    def add_own(self, group: Group, signed: bytes = b"") -> GroupHeader | None:
        """Save a group generated here and return its header; None when it is too large for the swarm."""
        signed = signed or self._context.sign_record(group)
        if len(signed) > codec.limit_of(Group):
            why = f"it has {len(signed)} bytes, over the limit of {codec.limit_of(Group)}"
            fix = "run a recipe with smaller groups or shorter completions"
            self._context.log.warning("a group made here is too large for the swarm and was dropped", why=why, fix=fix)
            return None
        header = self._add(group, codec.signed_id(signed), signed, "own")
        self.outbox.count_made(group)
        return header

    def own_waiting(self) -> list[StoredGroup]:
        """Return our groups that are in no manifest yet, and drop those that are too old to be trained on."""
        return self._drop_stale(self._table.own_waiting())

    def leader_refused(self, group_id: Hash, reason: str) -> None:
        """Count a refusal by the leader, and give the group up unless the reason says nothing against it."""
        row = self._table.get(group_id)
        if reason == "duplicate" or (row is not None and row.state == "dropped" and row.reason == reason):
            return  # the latter was counted when this node dropped it
        if reason in (SCREENED_OUT, UNDONE):  # by a version that this node has not seen
            self.drop(self.still_waiting([group_id]), reason)
            return
        self.outbox.count_refusal(reason)
        if reason != "quarantined" and row is not None and row.own and row.state in ("own", "admitted"):
            self._give_up((group_id,), "dropped", reason[:64])

    # -- upkeep -----------------------------------------------------------------------------------------------------

    def expire(self) -> None:
        """Give up announced and admitted groups that are too old to be trained on."""
        recipe = self._context.recipe
        horizon = max(0, self._versions.head.step - recipe.learner.max_age)
        self.pulls.expire(
            self._context.now(), KNOWN_S, horizon, 0.0 if recipe.sampling.is_verifiable else STALE_START_S
        )
        if not self._leads:  # the leader drops them as it chooses a batch, and counts them for the quota
            self._drop_stale([row for row in self._table.to_train() if row.version.step < horizon])
        self.outbox.expire()
        self._newest = {row.id: self._newest[row.id] for row in self._table.unused(self._newest)}

    @property
    def _leads(self) -> bool:
        return self._versions.leader == self._context.me

    async def prune(self) -> None:
        """Delete bodies that are no longer needed."""
        learner = self._context.recipe.learner
        older_than = self._context.unix() - KEEP_BODIES_S
        num_young = 2 * (learner.max_age + 1) * learner.max_batch
        max_bytes = min(MAX_BODIES_BYTES, max(MIN_BODIES_BYTES, self._context.config.storage.cache // 10))
        await asyncio.to_thread(self._table.prune, max_bytes, older_than, num_young)


async def _in_thread_if_large[T](read: Callable[[bytes], T], data: bytes) -> T:
    return await asyncio.to_thread(read, data) if len(data) > LARGE_BYTES else read(data)


def header_of(group: Group, group_id: Hash, num_bytes: int) -> GroupHeader:
    """Return the header that announces a group."""
    return GroupHeader(group_id, num_bytes, group.versions[0], len(group.trajectories), reward_mean(group))


def reward_mean(group: Group) -> float:
    return sum(trajectory.reward for trajectory in group.trajectories) / len(group.trajectories)

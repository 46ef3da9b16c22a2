"""This node's part in elections: its votes, the leader that it follows, and the lease that it renews as leader.

The roster is the founder's signed list of learners. The standby is next in line to lead, and the committee helps the leader
compute gradients.

A lease is the leader's signed heartbeat, and counts only when that leader published it. `election.decide` makes every
decision. Only peers that may learn, by the recipe or by the founder's roster, vote and lead, and they lead only from a
version that is valid under the roster.
"""

import asyncio
import math
import zlib
from collections.abc import Hashable, Iterable

import msgspec

from p2prl.allocation.delays import Delays
from p2prl.allocation.quota import Quota, initial_quota, with_floor
from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, NotMember, PeerError, StoreError, Unreachable
from p2prl.leadership import election
from p2prl.leadership.rank import rank
from p2prl.network.transport import TopicHandler
from p2prl.peers.store import Peers
from p2prl.planning.resources import DELTA_SHARE
from p2prl.records import Lease, Manifest, Version, Vote, VoteReply, VoteRequest
from p2prl.runtime import codec
from p2prl.runtime.database import Database, swarm_key
from p2prl.runtime.tasks import TaskSet
from p2prl.versions.chain.credit import short_peer_hash
from p2prl.versions.chain.manifest import is_quick
from p2prl.versions.store import Versions
from p2prl.versions.sync.candidates import REPEAT_S

VOTERS = "lease"  # gossip topic with every lease
EVERYBODY = "news"  # gossip topic with occasional leases
PAUSE_S = 4.0  # least time between two leases on that topic that name new versions; longer if versions come quickly
LARGER_CARD = 1.1  # Cards of one size report slightly different amounts of memory.


class LeaseTopics:
    """Publishes this node's leases: all of them to the peers that vote, and a few to everybody else.

    Leases of other leaders go to the handler. In a swarm without a founder each member may vote, so all hear each lease.
    Leases for everybody are most of an idle node's traffic, so they are compressed against the swarm's and the publisher's
    ids.
    """

    def __init__(self, context: NodeContext, handler: TopicHandler) -> None:
        self._context = context
        self._handler = handler
        self._hears_all = False
        self._announced: tuple[Lease, float] | None = None  # the last lease for everybody, and when it was sent
        self._pause_s = PAUSE_S
        if context.rosters.founder:
            context.transport.subscribe(
                EVERYBODY, lambda peer, data: handler(peer, decompressed(data, context.swarm, peer))
            )
        self.update_subscription()

    def update_subscription(self) -> None:
        """Subscribe to all leases once this node may vote."""
        rosters = self._context.rosters
        if not self._hears_all and (not rosters.founder or rosters.may_learn(self._context.me)):
            self._hears_all = True
            self._context.transport.subscribe(VOTERS, self._handler)

    async def publish(self, lease: Lease, signed: bytes, head: Manifest | None) -> None:
        """Publish our lease. A failure is logged. While versions come quickly, nodes poll each other for newer ones."""
        topics = {VOTERS: signed}
        now = self._context.now()
        if self._context.rosters.founder and (
            self._announced is None or is_news(*self._announced, lease, now, self._pause_s)
        ):
            is_new = self._announced is None or self._announced[0].manifest_id != lease.manifest_id
            self._pause_s = REPEAT_S if is_quick(head) and is_new else PAUSE_S
            self._announced = lease, now
            topics[EVERYBODY] = compressed(signed, self._context.swarm, self._context.me)
        for topic, data in topics.items():
            try:
                await self._context.transport.publish(topic, data)
            except PeerError as error:
                self._context.log.blame(error)


def compressed(signed: bytes, swarm: bytes, publisher: str) -> bytes:
    writer = zlib.compressobj(wbits=-9, zdict=swarm + publisher.encode())  # raw deflate with a 512-byte window
    return writer.compress(signed) + writer.flush()


def decompressed(data: bytes, swarm: bytes, publisher: str) -> bytes:
    """Return a signed lease, cut off where it is too long. Raises BadRecord."""
    try:
        return zlib.decompressobj(-9, swarm + publisher.encode()).decompress(data, codec.limit_of(Lease) + 1)
    except zlib.error as error:
        raise BadRecord(f"sent a damaged lease: {error}", peer=publisher) from None


def is_news(announced: Lease, announced_at: float, lease: Lease, now: float, pause_s: float = PAUSE_S) -> bool:
    """Whether to publish this lease to all nodes, given the last one that was published to them."""
    if lease.resigns or (lease.term, lease.standby) != (announced.term, announced.standby):
        return True
    return now - announced_at >= (REPEAT_S if lease.manifest_id == announced.manifest_id else pause_s)


STALLED_S = 60.0  # a leader is barred after this long without a byte of the version that it announces
BARRED_S = 1800.0  # length of the bar, unless one of its versions arrives
ONLINE_S = 15.0  # without a lease or an RPC reply for this long, this node's own connection may be at fault


class Seen(msgspec.Struct, frozen=True):
    """An observation of the download of the leader's head.

    `lacks_head`: neither we nor any other peer has it. `progress` changes whenever data arrives.
    """

    leader: str
    lacks_head: bool
    progress: Hashable


class WithholdingDetector:
    """Finds leaders whose versions nobody can get: following one would end the training for all. Holds no clock."""

    def __init__(self) -> None:
        self._seen = Seen("", False, None)
        self._since = 0.0
        self._until: dict[str, float] = {}

    def observe(self, seen: Seen, now: float) -> bool:
        """Return whether the leader is barred from now on."""
        if not seen.lacks_head or seen != self._seen:
            self._seen = seen
            self._since = now
        if now - self._since < STALLED_S:
            return False
        self._until = {peer: until for peer, until in self._until.items() if until > now} | {
            seen.leader: now + BARRED_S
        }
        self._since = now
        return True

    def lift(self, peer: str) -> bool:
        """End a bar; return whether there was one."""
        return self._until.pop(peer, None) is not None

    def is_barred(self, peer: str, now: float) -> bool:
        return self._until.get(peer, now) > now


TICK_S = 0.25
ALONE_S = 30.0  # time without a lease before the user gets a notice
OLD_LEASE_S = 120.0  # by this node's clock, after which a lease is no sign of life
NO_LEARNER = "no_learner"  # notice code: no learner is heard
NONE_IS_ABLE = "none_is_able"  # notice code: no member could be a learner
# How long a node that lost its database abstains. A round of votes takes 2 s and a lease expires after 3.5 s, so by then
# the current term is known.
SILENT_S = 10.0
RESIGNED_S = 10.0  # for which a leader that has handed over is no candidate


class Leadership:
    def __init__(self, context: NodeContext, database: Database, peers: Peers, versions: Versions) -> None:
        self._context = context
        self._database = database
        self._peers = peers
        self._versions = versions
        # When the database was lost, the votes of the earlier run are unknown.
        silent_until = context.now() + SILENT_S if database.notice else 0.0
        self._voted_term_key = swarm_key("voted_term", context.swarm)
        sql = "SELECT MAX(value) FROM marks WHERE name IN (?, 'voted_term')"  # `marks` is a key-value table
        voted = database.run(sql, (self._voted_term_key,))[0][0]
        self._election = election.ElectionState(
            context.me, context.swarm, voted_term=voted or 0, silent_until=silent_until
        )
        self._tasks = TaskSet()
        self._logged = (0, "")  # the term and leader that were logged last
        self._signed_lease = b""  # the newest lease heard or sent
        self._lease: Lease | None = None  # the newest one of the leader that we follow
        self._withheld = WithholdingDetector()
        self._barred_from = b""  # our head when a leader was barred last
        self._tried_barred_at = -math.inf
        self._fresh_at: float | None = None  # when our leader's last lease came that was no replay
        self._lease_age_s = 0.0  # of its newest one
        self._ranked: tuple[object, tuple[str, ...]] = None, ()  # the state of peers and roster, and its candidates
        share = DELTA_SHARE[context.recipe.learner.training]
        # Bytes of weight deltas that a leader uploads per trained token.
        self.token_bytes = share * versions.max_bytes / context.recipe.step_tokens
        self.votes: tuple[bytes, ...] = ()  # for the term that we lead or led last
        self.members: tuple[bytes, ...] = ()  # tags of the committee: of the newest lease, or for our own
        self.appointed: tuple[
            str, ...
        ] = ()  # our own committee with its helpers, or else this node if it is such a helper
        self.heir = ""  # the faster learner to which this node is handing over
        self._resigned_at = -math.inf
        self._distrusted = frozenset[str]()  # barred from the committee
        self._can_start = False  # whether our learner can start
        self._quota: Quota | None = None  # of the newest lease that we followed, or for our own
        self.delays = Delays()  # of the workers whose groups this node validates, and its own while it leads
        self._tier: int | None = None  # as a leader told us last
        self.lag_s = 0.0  # delay of our event loop; set by the supervisor
        context.transport.serve("vote", self.on_vote_request)
        self._topics = LeaseTopics(context, self.on_lease)

    # -- queries ----------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        return self._election.role is election.Role.LEADER

    @property
    def leader(self) -> str:
        """The peer whose lease we follow, or ourselves; "" while none is known."""
        return self._election.leader

    @property
    def last_leader(self) -> str:
        """The last other peer whose lease we followed, even if it is gone; "" if there was none."""
        return self._lease.leader if self._lease else ""

    @property
    def is_leader_online(self) -> bool:
        """Whether this node leads or still hears its leader, whom `leader` may name long after it has gone."""
        lease_at = self._election.lease_at
        is_heard = lease_at is not None and self._context.now() - lease_at < ALONE_S
        return self.leads or (bool(self.leader) and is_heard and not self._peers.is_absent(self.leader))

    @property
    def term(self) -> int:
        return self._election.term

    @property
    def lease(self) -> bytes:
        """The newest lease of the leader as it signed it; b"" while none is known."""
        return self._signed_lease if self.leader else b""

    @property
    def leaders_step(self) -> int | None:
        """The step of the leader's head, or None while no leader is known."""
        if self.leads:
            return self._versions.head.step
        return self._lease.head.step if self._lease and self._lease.leader == self.leader else None

    @property
    def newest(self) -> Version:
        """The swarm's newest version: the one that the leader names, unless this node's head is as new."""
        lease = self._lease
        head = self._versions.head
        if lease is None or lease.leader != self.leader or self.leads or lease.head.step <= head.step:
            return head
        return lease.head if self._context.rosters.may_learn(lease.leader) else head

    def candidates(self) -> tuple[str, ...]:
        """Return the live peers that may lead: those with the fewest setbacks first, and else by rank.

        Those with false gradients count only if there is no other, so that a leader's accusations can't end the run.
        """
        live = self._peers.live()
        rosters = self._context.rosters
        is_paused = self._context.pause.current is not None
        state = self._peers.num_changes, rosters.learners(), is_paused, self._context.fitness.num_setbacks
        if self._ranked[0] != state:  # asked many times a second, changes every few seconds
            infos = self._peers.infos() | {self._context.me: self._peers.describe(self._versions.head)}
            allowed = {peer: info for peer, info in infos.items() if rosters.may_learn(peer)}
            ranked = rank(allowed, self._context.swarm, self.token_bytes)
            self._ranked = state, tuple(sorted(ranked, key=lambda peer: allowed[peer].num_setbacks))
        online = tuple(peer for peer in self._ranked[1] if peer in live)
        return tuple(peer for peer in online if peer not in self._distrusted) or online

    def knows_larger_gpu(self) -> bool:
        """Whether a candidate without setbacks announces clearly more GPU memory than this node has."""
        own_bytes = self._peers.describe(self._versions.head).accelerator_bytes
        candidates = self.candidates()
        healthy = (info for peer, info in self._peers.infos().items() if peer in candidates and not info.num_setbacks)
        return any(info.accelerator_bytes > LARGER_CARD * own_bytes for info in healthy)

    def stands_by(self) -> bool:
        """Whether this node keeps a warm learner and pulls groups: it leads, or is the next in rank."""
        if not self._context.can_learn or self._context.pause.current is not None:
            return False
        return self.leads or election.standby(self._election, self.candidates()) == self._context.me

    def validators(self) -> frozenset[str]:
        """Return the peers that validate groups: the leader and the standby."""
        standby = election.standby(self._election, self.candidates())
        return frozenset(peer for peer in (self.leader, standby) if peer)

    def appoint_committee(self, peers: Iterable[str]) -> None:
        """Set this leader's committee. Its next leases name the members, except for helpers, who ask it (`duty.py`)."""
        context = self._context
        self.appointed = tuple(peers)
        named = (
            peer for peer in self.appointed if context.rosters.may_learn(peer) or peer not in context.helpers.accepted
        )
        self.members = tuple(map(short_peer_hash, named))

    def set_appointed(self, is_member: bool) -> None:
        """Take the leader's word on whether this volunteer is in its committee."""
        self.appointed = (self._context.me,) if is_member else ()

    def is_in_committee(self, peer: str) -> bool:
        """Whether the peer is a member of the leader's committee. Members stay while the next leader is elected."""
        return peer in self.appointed or short_peer_hash(peer) in self.members

    def set_candidate(self, can_start: bool) -> None:
        """Be a candidate for the lead, or not: a leader must be able to start its trainer."""
        self._can_start = can_start

    def distrust(self, peers: Iterable[str]) -> None:
        """Set the learners that are barred for false gradients."""
        self._distrusted = frozenset(peers)

    def name_heir(self, peer: str) -> None:
        """Make a peer the standby from the next lease on. With "", the standby stays."""
        self.heir = peer

    def resign(self) -> None:
        """Leave the lead to the standby."""
        self._resigned_at = self._context.now()
        self._decide(election.Tick(self._facts()))

    def quota(self) -> Quota:
        """Return how many groups each worker may have in flight: as the leader says, or until it does by our own estimate."""
        newer = None if self.leads else Quota.since(self._lease, self._versions.manifest(self._versions.head_id))
        return newer or self._quota or initial_quota(self._context.recipe.learner, self._peers.num_members())

    @property
    def num_members(self) -> int:
        return self._peers.num_members()

    @property
    def tier(self) -> int | None:
        """This node's tier among the workers; None until a leader has ranked it."""
        return self.delays.tier_of(self._context.me) if self.leads else self._tier

    def set_tier(self, tier: int | None) -> None:
        """Take the tier that the leader has given this node."""
        self._tier = tier

    def group_arrived(self, worker: str, step: int) -> None:
        """Measure the delay of a valid group whose generation began under the version with this step."""
        self.delays.observe(worker, max(0, self.newest.step - step))

    def allow(self, quota: Quota) -> None:
        """Set the in-flight quota that our next leases announce."""
        self._quota = with_floor(quota, self._context.recipe.learner, self._peers.num_members())

    def is_far_ahead(self) -> bool:
        """Whether the leader would refuse groups of this node's head as too old."""
        ahead = self._lease.head.step - self._versions.head.step if self._lease else 0
        return self.leader not in ("", self._context.me) and ahead > self._context.recipe.learner.max_age

    def record_loop_lag(self, lag_s: float) -> None:
        """Take note of how late our own event loop runs: missing renewals may then wait in our sockets."""
        self.lag_s = lag_s

    # -- the loop ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        began = self._context.now()
        while True:
            self._decide(election.Tick(self._facts()))
            self._warn_of_silence(began)
            self._bar_withholding_leader()
            self._topics.update_subscription()
            await asyncio.sleep(TICK_S)

    def _warn_of_silence(self, began: float) -> None:
        """Show a notice if no learner is heard. This exposes peers that replay an old swarm: they can't sign fresh leases."""
        heard_at = self._fresh_at
        rosters = self._context.rosters
        has_expired = rosters.founder and rosters.newest and not rosters.learners()  # which has a notice of its own
        is_replayed = self._lease_age_s > OLD_LEASE_S and not self.leads
        notices = self._context.log.notices
        is_explained = NONE_IS_ABLE in notices or NotMember.code in notices or self._context.recipe.is_outdated
        needs_no_notice = has_expired or is_explained or (self._context.can_learn and not is_replayed)
        if needs_no_notice or self._context.now() - (began if heard_at is None else heard_at) < ALONE_S:
            self._context.log.clear(NO_LEARNER)
            return
        text = "no learner of this swarm is heard, so this node may have an old version of the model"
        fix = "it goes on by itself when one is heard; if it lasts, ask another member for an invite"
        if is_replayed:
            text = (
                f"the leader's heartbeats are {self._lease_age_s / 60:.0f} minutes old by this clock: either peers replay "
                "old ones, and this node has an old version of the model, or one of the two clocks is wrong"
            )
            fix = "check this machine's clock; if it is right, ask the founder for an invite"
        self._context.log.notice(NO_LEARNER, text, fix)

    def _bar_withholding_leader(self) -> None:
        """Stop following a leader if nobody can get its versions. Another one is then elected."""
        context = self._context
        versions = self._versions
        lease = self._lease
        now = context.now()
        if lease is None or lease.leader != self.leader:
            return
        is_online = now - min(self._election.lease_at or -math.inf, context.transport.answered_at) < ONLINE_S
        is_own_fault = not is_online or versions.cannot_write or context.pause.saves_traffic
        lacks_head = (
            not (self.leads or versions.is_applying or is_own_fault)
            and versions.may_be_better(lease.manifest_id, lease.num_groups, lease.head)
            and not context.rosters.resumes_from(
                lease.manifest_id
            )  # The leader has published nothing since a rollback.
            and not any(
                info.held.term == lease.term and info.held.step > versions.head.step
                for peer, info in self._peers.infos().items()
                if peer != lease.leader
            )
        )
        progress = versions.head_id, context.transport.traffic().received.get("weights", 0)
        if self._withheld.observe(Seen(lease.leader, lacks_head, progress), now):
            self._barred_from = versions.head_id
            context.log.warning(
                "nobody can get the leader's versions: this node follows another one", leader=lease.leader
            )

    def _is_barred(self, lease: Lease) -> bool:
        """Whether to ignore a lease. A barred leader's head is still tried now and then, and ends the bar when it comes."""
        versions = self._versions
        now = self._context.now()
        if not self._withheld.is_barred(lease.leader, now):
            return False
        if versions.head_id != self._barred_from and versions.is_of(versions.head_id, lease.term, lease.leader):
            self._withheld.lift(lease.leader)
            self._context.log.info("the leader's versions arrive again", leader=lease.leader)
            return False
        if now - self._tried_barred_at >= ONLINE_S:
            self._tried_barred_at = now
            versions.retry(lease.manifest_id, lease.leader)
        return True

    async def stop(self) -> None:
        """Cancel calls under way, before the database is closed."""
        await end_tasks(self._tasks)

    def renew(self) -> None:
        """Renew our lease at once, after a new version."""
        self._decide(election.Tick(self._facts()))
        self._decide(election.HeadMoved())

    def _facts(self) -> election.Facts:
        context = self._context
        versions = self._versions
        live = self._peers.live()
        is_able = context.can_learn and versions.is_head_valid and self._can_start and not context.pause.reason
        return election.Facts(
            live=frozenset(peer for peer in live if context.rosters.may_learn(peer)),
            eligible=self.candidates(),
            head=versions.head,
            num_groups=versions.num_groups if versions.is_head_valid else -1,
            can_lead=is_able and not self._reason_to_give_way() and context.now() - self._resigned_at >= RESIGNED_S,
            manifest_id=versions.head_id,
            lag_s=self.lag_s,
            proven=versions.is_of(versions.head_id, self.term, self.leader),
            heir=self.heir,
        )

    def _reason_to_give_way(self) -> str:
        """Return why another learner should lead in place of this node, or ""."""
        context = self._context
        candidates = self.candidates()
        if context.fitness.should_step_down and any(peer != context.me for peer in candidates):
            return context.fitness.why
        is_barred = context.me in self._distrusted and context.me not in candidates
        if is_barred and any(
            peer in candidates and not info.num_setbacks for peer, info in self._peers.infos().items()
        ):
            return "its gradients have failed their checks"
        return ""

    def _decide(self, event: election.Event) -> tuple[election.Action, ...]:
        self._election, actions = election.decide(self._election, event, self._context.now())
        for action in actions:
            self._act(action)
        if self.leader and (self.term, self.leader) != self._logged:
            self._logged = (self.term, self.leader)
            self._context.log.info("new leader", term=self.term, leader=self.leader)
        self._versions.prefer(self.leader)
        return actions

    def _act(self, action: election.Action) -> None:
        match action:
            case election.PersistVote(term):
                self._save_voted_term(term)
            case election.Grant(request) if request.candidate == self._context.me:
                self._decide(election.VoteGiven(request.term, self._context.me, self._vote(request)))
            case election.AskVotes(request, voters):
                signed = self._context.sign_record(request)
                for voter in voters:
                    self._tasks.start(self._ask(voter, request, signed), f"ask {voter} for a vote")
            case election.BecomeLeader(_, votes):
                self.votes = votes
            case election.Renew(term, sequence, resigns):
                self._renew(term, sequence, resigns)
            case election.StepDown() if why := self._reason_to_give_way():
                self._context.log.warning("this node leaves the lead to another", why=why)
            case _:
                pass

    def _renew(self, term: int, sequence: int, resigns: bool) -> None:
        versions = self._versions
        self._peers.leader_counted(0)  # the leader uses its own count of the members
        quota, new_quota = self.quota().in_lease()
        lease = Lease(
            term=term,
            leader=self._context.me,
            sequence=sequence,
            head=versions.head,
            manifest_id=versions.head_id,
            manifest_bytes=len(versions.signed(versions.head_id) or b""),
            num_groups=versions.num_groups,
            standby=self._election.standby,
            resigns=resigns,
            quota=quota,
            new_quota=new_quota,
            rations=self.quota().rations_in_lease(),
            num_nodes=self._peers.num_members(),
            members=self.members,
            signed_at=max(0, int(self._context.unix())),
        )
        self._signed_lease = self._context.sign_record(lease)
        head = versions.manifest(versions.head_id)
        self._tasks.start(self._topics.publish(lease, self._signed_lease, head), "renew the lease")

    def _save_voted_term(self, term: int) -> None:
        """Write the term to the disk, unless a higher one is there."""
        with self._database.durable():
            sql = "INSERT INTO marks VALUES (?1, ?2) ON CONFLICT DO UPDATE SET value = MAX(value, ?2)"
            self._database.run(sql, (self._voted_term_key, term))

    # -- leases and votes of peers ----------------------------------------------------------------------------------

    def on_lease(self, publisher: str, data: bytes) -> None:
        lease = self._verified(data)
        if publisher != lease.leader:
            raise BadRecord("sent a lease of another leader", peer=publisher)  # a replay
        self._context.rosters.check(publisher, "claims to lead")  # raises unless it is a learner
        # An old lease is followed all the same: a wrong clock must not split the swarm.
        age_s = self._context.unix() - lease.signed_at if lease.signed_at else 0.0
        if age_s <= OLD_LEASE_S:
            self._peers.heard(publisher)
        if self._is_barred(lease):
            return
        before = (self.term, self.leader, self._election.sequence)
        # Any version of the term is proof: the newest ones may come faster than we fetch them.
        is_proven = self._versions.has_version_of(lease.term, lease.leader)
        self._decide(election.LeaseHeard(lease, is_proven))
        if (self.term, self.leader, self._election.sequence) != before and self.leader == lease.leader:
            self._signed_lease = data
            self._lease = lease
            self._lease_age_s = age_s
            if age_s <= OLD_LEASE_S:
                self._fresh_at = self._context.now()
            self.members = lease.members
            self.set_appointed(self._context.me in self.appointed)
            self._quota = Quota.of(lease)
            self._peers.leader_counted(lease.num_nodes, lease.leader)
        self._versions.heard_of(lease.manifest_id, lease.leader)

    def _verified(self, data: bytes) -> Lease:
        return codec.verify_record(data, Lease, self._context.swarm, owner=lambda lease: lease.leader).record

    async def on_vote_request(self, peer: str, body: bytes) -> bytes:
        request = codec.verify_record(
            body, VoteRequest, self._context.swarm, owner=lambda request: request.candidate
        ).record
        if request.candidate != peer:
            raise BadRecord("sent a vote request of another candidate", peer=peer)  # a replay
        self._context.rosters.check(peer, "asks for a vote")
        self._peers.heard(peer)
        if peer in self._distrusted and peer not in self.candidates():
            return codec.encode(VoteReply(b"", str(election.Refusal.NOT_READY), self._signed_lease))
        try:
            actions = self._decide(election.VoteAsked(request))
        except StoreError as error:
            why = str(error)[:200]
            fix = "free some disk space and check the disk"
            self._context.log.error("can't vote for a leader: the vote could not be saved", why=why, fix=fix)
            return codec.encode(VoteReply(b"", str(election.Refusal.NOT_READY), self._signed_lease))
        for action in actions:
            match action:
                case election.Grant(request):
                    return codec.encode(VoteReply(self._vote(request), "", self._signed_lease))
                case election.Refuse(_, reason):
                    return codec.encode(VoteReply(b"", str(reason), self._signed_lease))
        raise BadRecord("the request was not decided", peer=peer)

    async def _ask(self, voter: str, request: VoteRequest, signed: bytes) -> None:
        context = self._context
        try:
            body = await context.transport.call(voter, "vote", signed, timeout_s=self._election.rules.vote_s)
            reply = codec.decode(body, VoteReply)
            self._peers.answered(voter)
            vote = lease = None
            if reply.vote:
                granted = codec.verify_record(reply.vote, Vote, context.swarm, owner=lambda vote: vote.voter).record
                if (granted.term, granted.candidate, granted.voter) != (request.term, context.me, voter):
                    raise BadRecord("sent a vote for another request", peer=voter)
                vote = reply.vote
            elif reply.lease:
                lease = self._verified(reply.lease)
                if not context.rosters.may_learn(lease.leader) or self._withheld.is_barred(lease.leader, context.now()):
                    lease = None  # not the voter's fault: that leader may have been valid until just now
        except PeerError as error:
            if isinstance(error, Unreachable):
                self._peers.unanswered(voter)
            context.log.blame(error, voter)
            return
        self._decide(election.VoteGiven(request.term, voter, vote, reply.reason, lease))

    def _vote(self, request: VoteRequest) -> bytes:
        return self._context.sign_record(Vote(request.term, self._context.me, request.candidate, request.electorate))

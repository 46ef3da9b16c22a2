"""Sync to the swarm's best head: fetch its manifests, then its weights by the cheapest path, and adopt it.

A head is the newest version of a chain, a manifest a version's signed record, and a lease the leader's heartbeat, which
names its head. The roster is the founder's signed list of learners, and the committee the learners that share a step's
gradient. Milestones are the few old manifests that all nodes keep.

A head is adopted only when its whole chain was checked and its weights verified; the engine keeps the old head until then.
Waits end for lack of progress, and a new head of the leader interrupts a slow download from another peer.

If versions come faster than the connection can carry them, the node adopts what it has reached about once a minute and
plans again. Once the missing deltas are larger than a keyframe (the full weights), the plan skips to the keyframe.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from itertools import islice, takewhile
from statistics import fmean

from blake3 import blake3

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import PeerError, StoreError, Unreachable
from p2prl.peers.store import Peers
from p2prl.records import Version
from p2prl.runtime.codec import ZERO_HASH
from p2prl.versions.chain.credit import credits_peer, decode_stored_manifest, short_peer_hash
from p2prl.versions.chain.manifest import is_quick
from p2prl.versions.chain.retention import rebuildable
from p2prl.versions.chain.table import Journal, Row
from p2prl.versions.chain.tree import TreeNode
from p2prl.versions.store import SETTLED, Versions, is_milestone
from p2prl.versions.sync.candidates import NEWEST, NUM_ASKS, REPEAT_S, Candidate
from p2prl.versions.sync.copies import FullCopies
from p2prl.versions.sync.manifests import FAILED_S, MAX_NEAR, ManifestExchange
from p2prl.versions.sync.weights import Holders, WeightsFetcher

WHOLE_BYTES = 6 * 2**20  # size limit of the newest manifests, which are kept without gaps
MAX_WHOLE = 2048  # limit on their number
MAX_DROPPED = 32


class History:
    """Bounds a long-running node's history: of old versions it keeps only the milestones, like a node that joins late.

    A manifest that credits this node's work is written to a journal before it is dropped. The version that the roster
    resumes from is kept. At most MAX_DROPPED versions are dropped between two yields to the event loop.
    """

    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._own = Journal(context.home.own_manifests)

    async def thin(self) -> None:
        """Drop old versions and old side branches. Not for use while a head is followed. Raises StoreError."""
        versions = self._versions
        tree = self._versions.tree
        await self._keep_own(tree.in_gaps(versions.head_id))
        versions.prune()
        await asyncio.sleep(0)
        while old := list(islice(self._old(), MAX_DROPPED)):
            await self._keep_own(old)
            # Check again: a new roster may have arrived during the wait.
            gone = {link.id for link in old} & {link.id for link in islice(self._old(), MAX_DROPPED)}
            versions.thin(gone)
        await versions.table.compact()

    def _old(self) -> Iterator[TreeNode]:
        """Yield the versions of the chain that may go, the oldest first."""
        versions = self._versions
        rosters = self._context.rosters
        mean_bytes = fmean([len(known.signed) for known in versions.known.values()] or [1])
        num_whole = max(min(MAX_WHOLE, WHOLE_BYTES / mean_bytes), self._context.recipe.learner.max_age + SETTLED + 1)
        pinned_id = versions.pins().manifest_id  # learners may go back to this one
        for link in versions.tree.chain(versions.head_id) if versions.is_head_valid else ():
            if link.version.step >= versions.head.step - num_whole or link.id in versions.known:
                return
            if (
                not is_milestone(link.version.step, versions.base.step)
                and not rosters.needs(link.id)
                and link.id not in (ZERO_HASH, pinned_id)
            ):
                yield link

    async def _keep_own(self, links: Sequence[TreeNode]) -> None:
        context = self._context
        table = self._versions.table

        def keep() -> None:
            for link in links:
                signed = table.get(link.id)
                if signed and (
                    context.config.learner.keep == "all" or credits_peer(decode_stored_manifest(signed), context.me)
                ):
                    self._own.append(Row(link.id, signed, link.version.term, link.version.step, b""))
            self._own.sync()

        if links:
            await asyncio.to_thread(keep)


GRACE_S = 10.0  # before a new head of the leader interrupts the download of another peer's head
STALLED_S = 5.0  # without a byte, before any new head interrupts a download
POLL_S = 1.0
PRUNE_EVERY = 16  # versions
TURN = 1.1  # a member's turn lasts this multiple of the time that the leader needs to send a delta
MAX_TURN_S = 5.0  # if a turn would be longer, members don't take turns
FAN_OUT = 8  # nodes that get a new manifest from the same peer
FIRST_FAN_OUT = 4  # the same for the leader of a large swarm, which also serves the learners
LARGE = 2 * FAN_OUT  # nodes
SPREAD_S = 5.0  # after which nodes below an upstream peer ask learners for weights too
# Upstream peers are taken to withhold versions if a lease reveals a lag of this long: twice the polling interval.
WITHHELD_S = 2 * REPEAT_S / (1 + NUM_ASKS)


class Follower:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        validators: Callable[[], Set[str]],
        committee: Callable[[], Sequence[bytes]],
        is_member: Callable[[str], bool] = lambda peer: False,
    ) -> None:
        self._is_member = is_member  # of the committee, also as a helper
        self._context = context
        self._peers = peers
        self._versions = versions
        self.manifests = ManifestExchange(context, versions, validators)
        self.weights = WeightsFetcher(context, versions, lambda: context.me in validators())
        self.copies = FullCopies(context, versions, self.weights)
        self.history = History(context, versions)
        self.committee = committee  # tags of its members, in order of rank
        self._turn_at = -math.inf
        self._leader_head = b""  # the last head that the leader named, which orders the tree of `upstream`
        self._polled_head = b""  # the newest head that polling has found since then
        self._bypass_upstream_until = -math.inf  # until then, poll a learner instead
        # The head at which old files were deleted last; b"" after an attempt to follow another one.
        self._collected_head = b""
        self._pruned_at = self._joined_at = 0  # steps of the head

    async def run(self) -> None:
        try:
            await self._run()
        except StoreError:
            self._versions.attempted(disk_failed=True)
            raise

    async def _run(self) -> None:
        versions = self._versions
        now = self._context.now
        versions.settle()
        await self._rebuild_best()
        if not self._context.pause.saves_traffic:
            await self._rebuild_head()
        while True:
            await self.manifests.chain_check.sign_when_due()
            await self._collect_garbage()
            with contextlib.suppress(TimeoutError):  # a failed candidate may be tried again
                await asyncio.wait_for(versions.news.wait(), versions.candidates.wait_s(now()))
            versions.news.clear()
            if self._context.pause.saves_traffic:
                await asyncio.sleep(POLL_S)
                if not versions.has_state(versions.head):
                    versions.news.set()  # it is rebuilt when the pause ends
                continue
            candidate = versions.candidates.next(versions.leader, now())
            if candidate is None:
                await self._rebuild_head()
                await self._repair()
                continue
            versions.news.set()  # there may be more
            if candidate.manifest_id != versions.head_id:
                await self._try_candidate(candidate)
            if not self._context.pause.saves_traffic:
                await self._rebuild_head()  # only now: a newer head would have made that needless

    async def _try_candidate(self, candidate: Candidate) -> None:
        context = self._context
        versions = self._versions
        following = asyncio.create_task(self._follow(candidate), name=f"follow a head of {candidate.holder}")
        try:
            await self._wait_for(following, candidate)
            if following.done():
                await following
                versions.attempted(disk_failed=False)
                versions.candidates.done(candidate)
            else:  # the node is paused: try the same head again later
                versions.candidates.failed(candidate, versions.leader, context.now())
        except PeerError as error:
            versions.attempted(disk_failed=False)
            context.log.blame(error)
            context.log.debug("can't follow a new head", why=str(error)[:200])
            versions.candidates.failed(candidate, versions.leader, context.now())
        finally:
            await end_tasks([following])
            self._collected_head = b""

    async def _follow(self, candidate: Candidate) -> None:
        versions = self._versions
        holder = candidate.holder
        fetch = self._fetch_newest if candidate.manifest_id == NEWEST else self._fetch
        manifest_id, upstream = await fetch(candidate)
        if versions.is_better(manifest_id) and not versions.may_follow(manifest_id):
            return
        served = self.manifests.reliable({upstream} - {""})
        began = self._context.now()
        source, only_until = await self._wait_for_turn(manifest_id)

        def holders() -> tuple[str, ...]:
            if self._context.now() < only_until:
                return (source,)
            is_late = self._context.now() - began >= SPREAD_S
            return self._non_learner_holders(upstream, holder) if served and not is_late else self._holders(holder)

        final_id = manifest_id
        if versions.is_better(final_id):
            manifest_id = self._next_stop(final_id)
            is_large = self._peers.num_members() > FAN_OUT + 1  # else a search for holders spares the leader
            first = next(iter(holders()), "") if is_large else ""
            version = versions.tree.link(manifest_id).version
            await self.weights.obtain(version, holders, first, replaces_head=True)
            with versions.applying():
                await self.weights.make_durable(version)
        if versions.is_better(manifest_id):
            if versions.head == versions.base:
                self._joined_at = versions.tree.link(manifest_id).version.step
            versions.adopt(manifest_id)
        if manifest_id != final_id:
            versions.candidates.resume(Candidate(final_id, holder), versions.leader)

    def _next_stop(self, head: bytes) -> bytes:
        """Return `head`, or on a slow connection an ancestor of it that is better than our head."""
        tree = self._versions.tree
        stop = tree.find(self.weights.next_stop(tree.link(head).version)) or head
        is_on_the_way = stop != head and tree.common_ancestor(stop, head) == stop and self._versions.is_better(stop)
        return stop if is_on_the_way else head

    async def _fetch(self, candidate: Candidate) -> tuple[bytes, str]:
        """Fetch the manifests of a head that a peer named; return the head and the upstream peer."""
        context = self._context
        versions = self._versions
        head = candidate.manifest_id
        holder = candidate.holder
        if self._asks_only(holder):
            await self.manifests.fetch(head, (holder,))
            return head, ""
        above = self._upstream_peers(head, holder)
        began = context.now()
        await self.manifests.fetch(head, self._holders(holder), above)
        if holder == versions.leader and not context.rosters.may_learn(context.me):  # learners hear every lease
            if self._polled_head and self._seconds_since(self._polled_head, head) > WITHHELD_S:
                self._bypass_upstream_until = context.now() + FAILED_S
            self._leader_head = head
            self._polled_head = b""
            if is_quick(versions.manifest(head)):
                versions.candidates.expect_more(began)
        return head, next((peer for peer in above if self.manifests.reliable({peer})), "")

    def _asks_only(self, holder: str) -> bool:
        """Whether to ask no other peer for the head of a holder that is offline, after a failed attempt to follow it.

        That head has probably died with its holder. Each other peer would wait for it, and so delay the leader's versions.
        If it has survived, the leader hears of it from the workers, and names it. Without a leader, nobody might.
        """
        leader = self._versions.leader
        if not leader or self._peers.is_absent(leader) or holder in ("", leader):
            return False
        return self._versions.candidates.has_failed(holder) and holder not in self._peers.live()

    async def _fetch_newest(self, candidate: Candidate) -> tuple[bytes, str]:
        """Poll the upstream peer for newer manifests, or a learner if upstream peers recently withheld versions."""
        context = self._context
        upstream = next(iter(self._upstream_peers(self._leader_head, candidate.holder)), "")
        if context.now() < self._bypass_upstream_until:
            learners = self.manifests.reliable({*context.rosters.learners()} - {candidate.holder})
            upstream = min(learners, key=lambda peer: blake3((context.me + peer).encode()).digest(), default="")
        self._polled_head = await self.manifests.fetch_newest(upstream or candidate.holder)
        return self._polled_head, upstream

    def _seconds_since(self, older: bytes, head: bytes) -> float:
        """Return the time from the version after `older` to `head`, by the leader's clock."""
        since = takewhile(older.__ne__, islice(self._versions.tree.ancestors(head), MAX_NEAR))
        times = [manifest.published_at for manifest in map(self._versions.manifest, since) if manifest is not None]
        is_ancestor = older in self._versions.tree and self._versions.tree.common_ancestor(older, head) == older
        return times[0] - times[-1] if times and is_ancestor else 0.0

    async def _wait_for_turn(self, manifest_id: bytes) -> tuple[str, float]:
        """Wait until a member of the committee may ask for a delta of one piece; return the peer to ask, and until when.

        A peer forwards only whole pieces, and a step waits for the members. So on slow connections each peer that has the
        delta serves one member at a time, in order of rank, which doubles the number of holders with each turn.
        """
        context = self._context
        versions = self._versions
        tags = self.committee()
        manifest = versions.manifest(manifest_id)
        if short_peer_hash(context.me) not in tags or manifest is None or manifest.parent_id != versions.head_id:
            return "", -math.inf
        leader = self._peers.infos().get(manifest.learner)
        delta = manifest.contents[0]
        turn_s = TURN * delta.content_bytes / leader.uplink if leader and leader.uplink else 0.0
        position = tags.index(short_peer_hash(context.me)) + 1
        turn = position.bit_length() - 1  # a binomial broadcast tree, with the leader at position 0
        wanted = (short_peer_hash(manifest.learner), *tags)[position - 2**turn]
        source = next((peer for peer in self._peers.probable() if short_peer_hash(peer) == wanted), "")
        if not source or len(delta.pieces) > 1 or not 0 < turn_s < MAX_TURN_S:
            return "", -math.inf
        self._turn_at = context.now() + turn * turn_s
        await asyncio.sleep(turn * turn_s)
        return source, context.now() + POLL_S + min(turn_s, POLL_S)

    def _upstream_peers(self, manifest_id: bytes, holder: str) -> tuple[str, ...]:
        """Return the peers to ask for the manifest before its holder, the upstream peer first.

        In a large swarm, a second peer and a learner are fallbacks: too many upstream peers are late for the leader to
        cover.
        """
        peers = self._peers
        me = self._context.me
        size = self._peers.num_members()
        learners = frozenset(self._context.rosters.learners())
        if me in learners or (learners and self._is_member(me)):
            return ()  # One of the learners leads next, and a step waits for the committee: all must be up to date.
        known = self.manifests.reliable(peers.probable() - peers.resting())
        others = self.manifests.reliable(learners - {holder})
        chosen = [upstream(manifest_id, holder, me, known - learners, size, others)]
        for pool in (known - learners - {*chosen}, ()) if size > LARGE and holder == self._versions.leader else ():
            chosen.append(upstream(manifest_id, holder, me, pool, size, others))
        return tuple(dict.fromkeys(takewhile(bool, chosen)))

    async def _wait_for(self, following: asyncio.Task, candidate: Candidate) -> None:
        """Wait for `following`, or until the node is paused. Raises Unreachable when it is slow and there is another head."""
        context = self._context
        versions = self._versions
        began = self._context.now()
        progress = self._progress_count()
        progress_at = began
        while not following.done() and (versions.is_applying or not context.pause.saves_traffic):
            await asyncio.wait({following}, timeout=POLL_S)
            before = progress
            progress = self._progress_count()
            now = context.now()
            reads_disk = any(transfer.reads_disk for transfer in versions.transfers.values())
            if progress != before or versions.is_applying or reads_disk or now < self._turn_at:
                progress_at = now
            leader = versions.leader
            leader_waits = leader != candidate.holder and versions.candidates.is_ready(leader, now)
            is_stalled = now - progress_at >= STALLED_S and versions.candidates.any_ready(now)
            if not following.done() and (is_stalled or (leader_waits and now - began >= GRACE_S)):
                raise Unreachable("sends its head slowly, and another head can be followed", peer=candidate.holder)

    def _progress_count(self) -> int:
        received = self._context.transport.traffic().received
        return received.get("weights", 0) + received.get("manifests", 0) + self.manifests.num_passed_over

    def _holders(self, first: str) -> tuple[str, ...]:
        """Return all live peers that don't rest. `first` is "" for the version that the founder's roster goes on from."""
        resting = self._peers.resting()
        return tuple(peer for peer in dict.fromkeys((first, *self._peers.others())) if peer and peer not in resting)

    def _non_learner_holders(self, upstream: str, holder: str) -> tuple[str, ...]:
        """Return the upstream peer and the peers that are not learners: learners can't serve the whole swarm."""
        asked = {holder, *self._context.rosters.learners()} - {upstream}
        return tuple(peer for peer in self._holders(upstream) if peer not in asked)

    async def _repair(self) -> None:
        """Fetch damaged files again, or the preferred version, unless there is a new head."""
        preferred = self._versions.pins().preferred

        def holders() -> tuple[str, ...]:
            return self._holders(self._versions.leader)

        if preferred is not None and preferred.step < self._joined_at:
            repair = asyncio.create_task(self._obtain_preferred(preferred, holders))
        elif self.weights.served.lost:
            repair = asyncio.create_task(self.weights.mend(holders))
        else:
            self._context.log.clear("repair_failed")
            return
        news = asyncio.create_task(self._versions.news.wait())
        try:
            await asyncio.wait({repair, news}, return_when=asyncio.FIRST_COMPLETED)
            if repair.done():
                await repair
                self._context.log.clear("repair_failed")
        except StoreError as error:  # the head is unaffected, so the node carries on
            fix = "free some disk space and check the disk; the node tries again with each version"
            self._context.log.notice("repair_failed", str(error), fix)
        finally:
            await end_tasks([repair, news])

    async def _obtain_preferred(self, good: Version, holders: Holders) -> None:
        """Fetch the last cross-checked version too, after joining at a suspect one: `export` and `chat` prefer it."""
        try:
            await self.weights.obtain(good, holders)
        except PeerError as error:
            self._context.log.warning("no peer has the last version before the doubted ones", why=str(error)[:200])
        self._joined_at = 0

    async def _rebuild_best(self) -> None:
        """Build a better version than the head from deltas that are here, where its weights were lost."""
        versions = self._versions
        best = versions.tree.best((*versions.known, versions.head_id))
        version = versions.tree.link(best).version
        path = self.weights.plan(version)
        if best == versions.head_id or path is None or path.num_bytes > 0:
            return
        try:
            await self.weights.obtain(version, tuple)  # `tuple()`: no peers to download from
            await self.weights.make_durable(version)
            if versions.is_better(best):
                versions.adopt(best)
        except PeerError as error:
            text = "can't rebuild the newest version from the deltas on this disk; it will be downloaded"
            self._context.log.warning(text, why=str(error)[:200])

    async def _rebuild_head(self) -> None:
        """Rebuild the head's weights if they are missing. If that fails, go back to the best version that can be built."""
        versions = self._versions
        log = self._context.log
        failed = set[bytes]()
        wanted = versions.head_id
        while not versions.has_state(versions.head):
            version = versions.tree.link(wanted).version
            num_deltas = len(path.sources) if (path := self.weights.plan(version)) else 0
            log.info("rebuilding a version from the disk", version=str(version), deltas=num_deltas)
            try:
                await self.weights.obtain(version, lambda: self._holders(versions.leader))
            except PeerError as error:
                log.warning("can't rebuild a version; going back to an older one", why=str(error)[:200])
                failed.add(wanted)
                here = rebuildable(versions.manifests(), versions.files.held, versions.base)
                usable = (name for name, known in versions.known.items() if known.manifest.version.hash in here)
                wanted = versions.tree.best({ZERO_HASH, *usable} - failed)
                continue
            if failed and not versions.has_state(versions.head):
                versions.adopt(wanted)
            wanted = versions.head_id  # this node's publisher may have moved it meanwhile
        versions.rebuilt_head()

    async def _collect_garbage(self) -> None:
        """Delete files that the new head made useless. Not for use while a head is followed."""
        head = self._versions.head
        if self._collected_head == self._versions.head_id:
            return
        self._collected_head = self._versions.head_id
        try:
            await self.weights.collect()
            self._context.log.clear("weights_kept")
        except StoreError as error:  # old files on the disk don't stop a node from following the next head
            fix = "allow this user to delete files there; the node tries again with each version"
            self._context.log.notice("weights_kept", str(error), fix)
        if abs(head.step - self._pruned_at) >= PRUNE_EVERY:  # last, since a full disk makes this fail
            self._pruned_at = head.step
            await self.history.thin()


def upstream(
    manifest_id: bytes, holder: str, me: str, peers: Iterable[str], num_members: int = 0, learners: Iterable[str] = ()
) -> str:
    """Return the peer to ask for a new manifest before its holder, which can't send it to a whole swarm; or "".

    The nodes form a distribution tree rooted at the holder, ordered by a hash that changes with each manifest. In a large
    swarm a node knows only some of the `num_members`, so it estimates its rank among all and takes the nearest peer that it
    knows. A node that knows no peer ahead of it asks one of the `learners`, which get each manifest from the holder.
    """

    def sort_key(peer: str) -> bytes:
        return blake3(manifest_id + peer.encode()).digest()

    ordered = sorted({me, *peers} - {holder}, key=sort_key)
    index = ordered.index(me)
    members_per_known = max(1.0, (num_members - 1) / len(ordered))  # members for each one that we know
    # The estimate scales our 64-bit hash to the size of the swarm.
    rank = index if members_per_known == 1 else int.from_bytes(sort_key(me)[:8]) * (num_members - 1) >> 64
    position = (rank + (FAN_OUT - FIRST_FAN_OUT) * (num_members > LARGE)) // FAN_OUT
    if not position:
        return ""
    if index:
        return ordered[min(int((position - 1) / members_per_known), index - 1)]
    return min(learners, key=lambda learner: blake3(sort_key(me) + learner.encode()).digest(), default="")

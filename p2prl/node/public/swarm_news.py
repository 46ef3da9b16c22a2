"""Serve a public swarm's progress to non-members, and query other swarms for theirs, for `p2prl swarms`.

A swarm card (its listing) is not trusted. The recipe, whose hash is the swarm's id, names the founder, and that key must
have signed the card and the roster of learners. One of these learners must have signed the newest version and its time.
The number of nodes, the pace, and whether the run goes on are unverified.

A lease is the signed heartbeat of the leader (the elected learner), and names its head.
"""

import asyncio
import math
from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import msgspec
from msgspec import Meta

from p2prl import recipe as recipes
from p2prl.allocation.bottleneck import FINISHED, need_text, needs_workers
from p2prl.core.context import NodeContext
from p2prl.errors import BadSignature, ConfigError, PeerError, Unreachable
from p2prl.network.transport import Transport
from p2prl.peers.cards import VerifiedCard
from p2prl.peers.lineage_exchange import fetch_lineage
from p2prl.peers.recipe_exchange import METHOD as RECIPE
from p2prl.planning.footprint import DAY_S, Pace, measured_pace
from p2prl.records import Count, Lease, Manifest, Roster, Wire
from p2prl.runtime import codec
from p2prl.versions.chain.credit import RECENT_VERSIONS

if TYPE_CHECKING:
    from p2prl.node.stores import Stores

METHOD = "p2prl/news"
TIMEOUT_S = 1.8
POLL_S = 0.5
RETRY_S = 60.0
NUM_ADDRESSES = 2
MAX_MANIFEST_BYTES = 48 * 2**10


class News(Wire, frozen=True):
    """A swarm's roster and its newest lease and manifest, with their original signatures.

    `lease` is empty before the first leader, and `manifest` before the first version. `num_nodes` is the replying node's
    count. The next five fields are that node's `Pace` of the recent versions, and 0 where it knows none.
    """

    roster: Annotated[bytes, Meta(max_length=8192)]
    lease: Annotated[bytes, Meta(max_length=1024)]
    manifest: Annotated[bytes, Meta(max_length=MAX_MANIFEST_BYTES)]
    num_nodes: Count
    version_s: Annotated[float, Meta(ge=0, le=DAY_S)] = 0.0
    version_bytes: Count = 0
    completion_tokens: Annotated[float, Meta(ge=0, le=2**17)] = 0.0
    version_groups: Annotated[float, Meta(ge=0, le=2**20)] = 0.0
    is_early: bool = False
    is_leader_away: bool = False  # A lease outlasts its leader, and still names the head.
    is_finished: bool = False

    @property
    def is_led(self) -> bool:
        return bool(self.lease) and not self.is_leader_away

    @property
    def pace(self) -> Pace | None:
        if self.version_s < 1e-3:
            return None
        return Pace(
            self.version_s,
            self.version_bytes,
            self.completion_tokens,
            max(1, self.num_nodes),
            version_groups=self.version_groups,
            is_early=self.is_early,
        )


class SwarmReply(msgspec.Struct, frozen=True):
    """The reply of a swarm. `why` says why there is none, "" if the swarm is online."""

    listed: VerifiedCard
    why: str = ""
    num_nodes: int = 0
    num_learners: int = 0
    is_led: bool = False
    step: int = 0
    reward: float | None = None  # mean of the newest version's batch
    published_at: float = 0.0
    needs_help: bool | None = None  # This is None while nobody leads, and at the end of the run.
    is_finished: bool = False

    @property
    def is_online(self) -> bool:
        return not self.why


def serve_news(stores: Stores) -> None:
    """Reply with `News` to any peer that names this swarm's id."""
    context = stores.context

    async def handle(peer: str, body: bytes) -> bytes:
        if body != context.swarm:
            return b""
        manifest = stores.versions.signed(stores.versions.head_id) or b""
        manifest = manifest if len(manifest) <= MAX_MANIFEST_BYTES else b""
        recent = [each for _, each in islice(stores.versions.history(), RECENT_VERSIONS)]
        pace = measured_pace(recent[::-1]) or Pace(0.0, 0, 0.0)
        news = News(
            roster=context.rosters.signed,
            lease=stores.leadership.lease,
            manifest=manifest,
            num_nodes=stores.peers.num_members(),
            version_s=pace.version_s,
            version_bytes=pace.version_bytes,
            completion_tokens=pace.completion_tokens,
            version_groups=pace.version_groups,
            is_early=pace.is_early,
            is_leader_away=not stores.leadership.is_leader_online,
            is_finished=stores.versions.is_finished,
        )
        return codec.encode(news)

    context.transport.serve(METHOD, handle)


async def ask_for_pace(transport: Transport, peer: str, swarm: bytes) -> tuple[Pace | None, str]:
    """Return the pace that a member reports, if any, and a phrase on whether the swarm needs help.

    Both are unverified, so the node later compares the pace with its own use.
    """
    try:
        news = codec.decode(await transport.call(peer, METHOD, swarm), News)
        if news.is_finished:
            return news.pace, FINISHED
        if not news.is_led:
            return news.pace, "nobody trains the model now, so your node will wait"
        metrics = codec.verify_record(news.manifest, Manifest, swarm).record.metrics if news.manifest else {}
        return news.pace, need_text(needs_workers(metrics))
    except PeerError:
        return None, ""


async def ask_for_manifest(context: NodeContext, peer: str) -> codec.SignedRecord[Manifest]:
    """Return the manifest of a member's head, if a learner made it under the roster. Raises PeerError."""
    news = codec.decode(await context.transport.call(peer, METHOD, context.swarm), News)
    signed = codec.verify_record(news.manifest, Manifest, context.swarm, owner=lambda manifest: manifest.learner)
    if not context.rosters.resumes_from(signed.id):
        context.rosters.check_version(signed.record, is_vouched=True)
    return signed


async def ask_for_heads(stores: Stores) -> None:
    """Ask peers for the swarm's head while no leader is known, so that a newcomer need not wait for the next lease."""
    context = stores.context
    peers = stores.peers
    while True:
        others = peers.others() if context.rosters.newest else ()
        if others and not stores.leadership.leader:
            await _ask_for_head(stores, min(others, key=context.rosters.may_learn))  # learners are few: spare them
        await asyncio.sleep(RETRY_S if others else POLL_S)


async def _ask_for_head(stores: Stores, peer: str) -> None:
    context = stores.context
    try:
        news = codec.decode(await context.transport.call(peer, METHOD, context.swarm, timeout_s=TIMEOUT_S), News)
        if news.lease:  # a forwarded lease may be old: use its head, not its leader
            lease = codec.verify_record(news.lease, Lease, context.swarm, owner=lambda lease: lease.leader).record
            stores.versions.heard_of(lease.manifest_id, peer)
    except PeerError as error:
        context.log.debug("a peer does not name the swarm's head", peer=peer, why=str(error)[:200])


async def ask_swarms(transport: Transport, cards: Sequence[VerifiedCard], now: float) -> list[SwarmReply]:
    """Ask all swarms at once, each at two addresses, and return within seconds what they answered."""
    tasks = {
        asyncio.create_task(_ask(transport, listed, address, now)): listed
        for listed in cards
        for address in listed.card.addresses[:NUM_ADDRESSES]
    }
    if tasks:
        _, late = await asyncio.wait(tasks, timeout=TIMEOUT_S)
        for task in late:
            task.cancel()
        await asyncio.wait(tasks)
    replies = {listed: SwarmReply(listed, f"no reply within {TIMEOUT_S:g} s") for listed in cards}
    for task, listed in tasks.items():
        if not task.cancelled() and _rank(reply := task.result()) >= _rank(replies[listed]):
            replies[listed] = reply
    return list(replies.values())


def _rank(reply: SwarmReply) -> tuple[bool, float]:
    return reply.is_online, reply.published_at


async def _ask(transport: Transport, listed: VerifiedCard, address: str, now: float) -> SwarmReply:
    """Ask the node at an address."""
    try:
        report = await transport.dial(address)
    except PeerError as error:
        return SwarmReply(listed, str(error))
    return await ask_member(transport, listed, report.peer, now) if report.peer else SwarmReply(listed, report.error)


async def ask_member(
    transport: Transport, listed: VerifiedCard, peer: str, now: float, timeout_s: float = TIMEOUT_S
) -> SwarmReply:
    """Ask a connected peer about a card's swarm."""
    try:
        text, body = await asyncio.gather(
            transport.call(peer, RECIPE, listed.swarm, timeout_s=timeout_s),
            transport.call(peer, METHOD, listed.swarm, timeout_s=timeout_s),
        )
        recipe_text = text.decode("utf-8", "replace")
        current = None
        if text and not body:  # the run may have moved to a successor, a changed recipe with a new swarm id
            current, _ = await fetch_lineage(transport, peer, recipes.parse(recipe_text, "its recipe"))
            body = await transport.call(peer, METHOD, current.swarm_id, timeout_s=timeout_s)
        if not text or not body:
            raise Unreachable("the node there is in another swarm now")
        return assess(listed, recipe_text, codec.decode(body, News), now, current.swarm_id if current else b"")
    except (PeerError, ConfigError) as error:
        return SwarmReply(listed, str(error))


def assess(listed: VerifiedCard, text: str, news: News, now: float, successor: bytes = b"") -> SwarmReply:
    """Check the reply of a node, which may be in a `successor` of the card's swarm. Raises ConfigError or PeerError."""
    recipe = recipes.parse(text, "its recipe")
    if recipe.swarm_id != listed.swarm:
        raise BadSignature("the node there sent another recipe")
    if recipe.learner.founder != listed.founder:
        raise BadSignature("the card is not by the founder of this swarm")
    swarm = successor or listed.swarm
    signed = codec.verify_record(news.roster, Roster, swarm)
    if signed.signer != listed.founder:
        raise BadSignature("the node there has a roster that is not by the founder")
    expiries = {each.peer_id: each.expires_at for each in signed.record.learners}
    num_learners = sum(each > now for each in expiries.values())
    reply = SwarmReply(listed, num_nodes=news.num_nodes, num_learners=num_learners, is_finished=news.is_finished)
    if news.lease:
        lease = codec.verify_record(news.lease, Lease, swarm, owner=lambda lease: lease.leader).record
        is_led = news.is_led and expiries.get(lease.leader, 0) > now
        reply = msgspec.structs.replace(reply, is_led=is_led, step=lease.head.step)
    if news.manifest:
        manifest = codec.verify_record(news.manifest, Manifest, swarm, owner=lambda manifest: manifest.learner).record
        if manifest.learner not in expiries or not math.isfinite(manifest.published_at):
            raise BadSignature("its newest version is not by a learner of the roster")
        rewards = [reward for reward in manifest.group_rewards if math.isfinite(reward)]
        reply = msgspec.structs.replace(
            reply,
            step=manifest.version.step,
            reward=sum(rewards) / len(rewards) if rewards else None,
            published_at=min(manifest.published_at, now),
            needs_help=needs_workers(manifest.metrics) if reply.is_led and not news.is_finished else None,
        )
    return reply

"""Verifies with the learners that a chain with gaps is the swarm's real one.

A chain is a sequence of manifests. The roster is the founder's signed list of learners, and the standby is next in line to
lead. A checkpoint here is a signed statement, not model weights.

A node that joins late gets only the newest manifests and the milestones (old manifests that every node keeps), so it can't
check the parent links. It asks learners to confirm the chain instead. The leader and the standby also sign a checkpoint of
their chain periodically. All nodes keep the newest ones, so that a node can join while no learner is reachable. A learner's
live reply overrides its checkpoint.

A learner confirms if its own chain has one of the newest manifests and all of the older ones. All are required because
signers are not checked before the version that the roster resumes from. `chain/witness.py` says when a learner abstains,
and how the answers are counted.

Among friends, no chain needs a confirmation, since whoever may sign its head may change the model anyway.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, PeerError, Stale, StoreError, Unreachable
from p2prl.records import Count, Hash, Name, Wire
from p2prl.runtime import codec
from p2prl.versions.chain import witness
from p2prl.versions.store import SETTLED, Versions, is_milestone

METHOD = "chain"
SIGNED = "signed_chain"  # both an RPC method and a gossip topic
SIGN_EVERY = 3 * SETTLED // 4  # versions: all nodes have the last SETTLED without a gap
MAX_SIGNED = 4
MAX_SIGNED_BYTES = 512
MAX_ASKED = 8
MAX_MILESTONES = 1900
MAX_NEWEST = 64
MILESTONES_PER_CALL = 1100  # With their steps, their times and the newest manifests, these fit into one call.
ASK_S = 3.0


class ChainRequest(Wire, frozen=True):
    """Asks whether these manifests are on the chain of the peer's head.

    `steps` and `published_at` have those of both lists in turn, and `author` made the newest version.
    """

    newest: Annotated[tuple[Hash, ...], Meta(min_length=1, max_length=MAX_NEWEST)]
    milestones: Annotated[tuple[Hash, ...], Meta(max_length=MAX_MILESTONES)]
    steps: Annotated[tuple[Count, ...], Meta(max_length=MAX_NEWEST + MAX_MILESTONES)] = ()
    published_at: Annotated[tuple[float, ...], Meta(max_length=MAX_NEWEST + MAX_MILESTONES)] = ()
    author: Name = ""


class ChainReply(Wire, frozen=True):
    is_ours: bool
    abstains: bool = False


class ChainCheckpoint(Wire, frozen=True):
    """Says that the signer's chain has this manifest, after the milestones whose ids have this hash."""

    manifest_id: Hash
    step: Count
    milestones: Hash


class Signed(Wire, frozen=True):
    checkpoints: Annotated[tuple[Annotated[bytes, Meta(max_length=MAX_SIGNED_BYTES)], ...], Meta(max_length=MAX_SIGNED)]


def checkpoint_of(chain: Mapping[int, Hash], step: int, base_step: int = 0) -> ChainCheckpoint:
    """Return the checkpoint at a step, from a chain's ids by step."""
    steps = [earlier for earlier in sorted(chain) if base_step < earlier < step and is_milestone(earlier, base_step)]
    milestones = b"".join(chain[earlier] for earlier in steps)
    return ChainCheckpoint(chain.get(step, codec.ZERO_HASH), step, codec.content_hash(milestones))


def _request(chain: witness.Chain, newest: Sequence[int], milestones: Sequence[int], author: str) -> ChainRequest:
    """Return the question about a chain's versions at these steps."""
    steps = (*newest, *milestones)
    return ChainRequest(
        newest=tuple(chain.ids[step] for step in newest),
        milestones=tuple(chain.ids[step] for step in milestones),
        steps=steps,
        published_at=tuple(chain.published_at[step] for step in steps),
        author=author,
    )


class ChainCheck:
    def __init__(self, context: NodeContext, versions: Versions, validators: Callable[[], Set[str]]) -> None:
        self._context = context
        self._versions = versions
        self.validators = validators  # the leader and the standby
        self._signed = versions.table.checkpoints()  # signed checkpoints, by signer
        self._signed_step = 0  # the step of our last checkpoint
        if context.rosters.founder:
            context.transport.serve(METHOD, self._handle)
            context.transport.serve(SIGNED, self._serve_signed)
            context.transport.subscribe(SIGNED, self._on_signed)

    async def confirm(self, other: witness.Chain, num_whole: int, author: str, peers: Sequence[str]) -> None:
        """Have learners confirm a chain. Raises Stale if they deny it, Unreachable if too few vouch for it.

        Its newest `num_whole` versions have no gaps, and `author` made the last one.
        """
        leader = self._versions.leader
        rosters = self._context.rosters
        learners = [peer for peer in dict.fromkeys((leader, *peers)) if peer and rosters.may_learn(peer)][:MAX_ASKED]
        steps = sorted(other.ids, reverse=True)
        newest = steps[: num_whole : -(-num_whole // MAX_NEWEST)]  # an even sample
        parts = (steps[at : at + MILESTONES_PER_CALL] for at in range(num_whole, len(steps), MILESTONES_PER_CALL))
        requests = [_request(other, newest, milestones, author) for milestones in parts]
        chain = {**self._chain(), **other.ids}
        replies, fetched = await asyncio.gather(
            asyncio.gather(*(self._ask(peer, requests) for peer in learners)),
            asyncio.gather(*(self._fetch(peer, chain, steps[:num_whole]) for peer in peers[:MAX_SIGNED])),
        )
        answers = {peer: answer for reply in replies for peer, answer in reply.items()}
        signed = {signer: data for checkpoints in fetched for signer, data in checkpoints.items()}
        decided = {peer: answer for peer, answer in answers.items() if answer is not None}
        if not decided and len(signed) < (1 if len(rosters.learners()) == 1 else 2):
            raise Unreachable("no learner answers whether a long chain is the swarm's, and too few have signed it")
        answers = answers | dict.fromkeys(signed, True) | decided
        witnesses = set(learners)  # A learner that is offline must not keep the others from the swarm's chain.
        if rosters.may_learn(self._context.me) and not self._abstains(other, author):
            witnesses.add(self._context.me)
        if not witness.is_confirmed(answers, leader, witnesses):
            # An honest branch that lost looks the same as a forged one.
            num_confirmed = sum(map(bool, answers.values()))
            raise Stale(f"{num_confirmed} of {len(answers)} learners have the chain that a peer sent")
        self._keep(signed)

    async def sign_when_due(self) -> None:
        """Gossip a checkpoint of the head, as leader or standby."""
        context = self._context
        step = self._versions.head.step
        is_due = step - self._signed_step not in range(SIGN_EVERY)
        if not (is_due and context.rosters.founder and context.me in self.validators()):
            return
        self._signed_step = step
        signed = context.sign_record(checkpoint_of(self._chain(), step, self._versions.base.step))
        self._keep({context.me: signed})
        try:
            await context.transport.publish(SIGNED, signed)
        except PeerError as error:
            context.log.blame(error)

    def _chain(self) -> dict[int, Hash]:
        return {link.version.step: link.id for link in self._versions.tree.chain(self._versions.head_id)}

    def _on_signed(self, publisher: str, data: bytes) -> None:
        if (
            len(data) > MAX_SIGNED_BYTES
            or codec.verify_record(data, ChainCheckpoint, self._context.swarm).signer != publisher
        ):
            raise BadRecord("sent a checkpoint that is too long, or another peer's", peer=publisher)
        if self._context.rosters.may_learn(publisher):
            self._keep({publisher: data})

    def _keep(self, signed: Mapping[str, bytes]) -> None:
        older = [item for item in self._signed.items() if item[0] not in signed]
        self._signed = dict([*older, *signed.items()][-MAX_SIGNED:])
        try:
            self._versions.table.save_checkpoints(self._signed)
        except StoreError as error:  # they are saved with the next one
            self._context.log.debug("checkpoints of the chain not saved", why=str(error)[:200])

    async def _serve_signed(self, peer: str, body: bytes) -> bytes:
        return codec.encode(Signed(tuple(self._signed.values())))

    async def _fetch(self, peer: str, chain: Mapping[int, Hash], newest: Sequence[int]) -> dict[str, bytes]:
        """Return a peer's checkpoints of this chain at one of its `newest` steps, by signer."""
        context = self._context
        checkpoints = dict[str, bytes]()
        try:
            for data in codec.decode(
                await context.transport.call(peer, SIGNED, b"", timeout_s=ASK_S), Signed
            ).checkpoints:
                signed = codec.verify_record(data, ChainCheckpoint, context.swarm)
                step = signed.record.step
                fits = step in newest and signed.record == checkpoint_of(chain, step, self._versions.base.step)
                if fits and context.rosters.may_learn(signed.signer):
                    checkpoints[signed.signer] = data
        except PeerError as error:
            context.log.debug("a peer sends no checkpoints of the chain", peer=peer, why=str(error)[:200])
        return checkpoints

    async def _ask(self, peer: str, requests: Sequence[ChainRequest]) -> witness.Answers:
        """Return a learner's answer on all parts of a chain, or no entry without its reply."""
        abstains = False
        try:
            for request in requests:
                body = await self._context.transport.call(peer, METHOD, codec.encode(request), timeout_s=ASK_S)
                reply = codec.decode(body, ChainReply)
                if not (reply.is_ours or reply.abstains):
                    return {peer: False}
                abstains |= reply.abstains
        except PeerError as error:  # it is gone, or has not joined yet
            self._context.log.debug("a learner does not confirm a chain", peer=peer, why=str(error)[:200])
            return {}
        return {peer: None if abstains else True}

    def _own(self) -> witness.Chain:
        published_at = {manifest.version.step: manifest.published_at for _, manifest in self._versions.history()}
        return witness.Chain(self._chain(), published_at)

    def _abstains(self, other: witness.Chain, author: str) -> bool:
        """Whether this learner has no reason to deny a chain. Versions that the founder has taken back are none."""
        versions = self._versions
        own = self._own()
        if not versions.is_head_valid:
            valid = (step for step, manifest_id in own.ids.items() if versions.tree.is_valid(manifest_id))
            return not witness.contradicts(witness.up_to(own.ids, max(valid, default=0)), other.ids, 0)
        follows_author = bool(author) and author == versions.leader
        return witness.abstains(own, other, self._context.unix(), SETTLED, follows_author=follows_author)

    def contradicts(self, other: witness.Chain) -> bool:
        """Whether a chain conflicts with a valid, settled version on ours that another peer made.

        Versions after an absence in which that chain grew are not settled.
        """
        tree = self._versions.tree
        own = self._own()
        witnessed = witness.before_absence(own, other, self._context.unix(), SETTLED) or own.ids
        valid = (tree.link(manifest_id) for manifest_id in witnessed.values() if tree.is_valid(manifest_id))
        verified = {link.version.step: link.id for link in valid if link.learner != self._context.me}
        return witness.contradicts(verified, other.ids, SETTLED)

    async def _handle(self, peer: str, body: bytes) -> bytes:
        request = codec.decode(body, ChainRequest)
        versions = self._versions
        if versions.head_id == codec.ZERO_HASH:
            raise Unreachable("this node has only version 0")
        newest, milestones = (
            [versions.tree.is_on_chain(versions.head_id, manifest_id) for manifest_id in ids]
            for ids in (request.newest, request.milestones)
        )
        if any(newest) and all(milestones):
            return codec.encode(ChainReply(is_ours=True))
        asked = witness.Chain(
            ids=dict(zip(request.steps, (*request.newest, *request.milestones), strict=False)),
            published_at=dict(zip(request.steps, request.published_at, strict=False)),
        )
        return codec.encode(ChainReply(is_ours=False, abstains=self._abstains(asked, request.author)))

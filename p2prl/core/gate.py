"""A transport that talks only to peers who have proved the swarm's current secret.

Before the first call or stream in either direction, two peers exchange a `Pass`. A node that gets a new secret forgets
all proofs, so the next ping repeats the exchange, which carries the new list to each confirmed member. A member therefore
knows of a removal before it receives anything that was made after it.

p2pd passes gossip and directory records to anybody who connects, so those are encrypted.
"""

import asyncio
import contextlib
import hmac
from collections.abc import AsyncGenerator, AsyncIterator

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from p2prl.core.members import Admission
from p2prl.errors import BadSignature, NotMember, PeerError, StoreError, Unreachable
from p2prl.network.meeting import proof
from p2prl.network.transport import BY_IPFS, CallHandler, JoinReport, StreamHandler, TopicHandler, Transport, closing
from p2prl.records import Count, Wire
from p2prl.runtime import codec

METHOD = "p2prl/admit"
LINEAGE = "p2prl/lineage"
# A confirmed member that still runs the recipe from before the swarm had this owner needs these to hear of the successor.
FOR_CONFIRMED = frozenset({"p2prl/hello", LINEAGE})
FOR_RELAYS = frozenset({"p2prl/hello", "p2prl/reach", "p2prl/seen-at"})  # `p2prl relay` knows no secret
MEETING_ROUNDS = 15  # in which a search that has met an outsider waits for a member
ROUND_S = 2.0
REFUSAL = "this swarm admits only nodes with its current invite; ask a member for the invite"


class Pass(Wire, frozen=True):
    """Proves the secret of list `number`. `members` is that list, signed, if the receiver may have it."""

    number: Count
    proof: bytes
    members: bytes = b""


class Gate:
    """Implements `Transport`."""

    def __init__(self, inner: Transport, admission: Admission) -> None:
        self._inner = inner
        self._admission = admission
        self.peer_id = inner.peer_id
        self.addresses = inner.addresses
        self.on_state = inner.on_state
        self.start = inner.start
        self.stop = inner.stop
        self.join = inner.join
        self.peers = inner.peers
        self.network = inner.network
        self.host = inner.host
        self.is_relayed = inner.is_relayed
        self.dial = inner.dial
        self.use_meeting = inner.use_meeting
        self.meeting_state = inner.meeting_state
        self.browse = inner.browse
        self.confirm = inner.confirm
        inner.serve(METHOD, self._on_pass)

    # -- proofs -----------------------------------------------------------------------------------------------------

    def _is_member(self, peer: str) -> bool:
        return peer in self._admission.proven

    def _pass_for(self, peer: str) -> bytes:
        admission = self._admission
        ticket = admission.ticket
        signed = admission.signed if peer in admission.confirmed or self._is_member(peer) else b""
        return codec.encode(Pass(ticket.number, proof(ticket.secret, self.peer_id, peer), signed))

    def _proves(self, peer: str, theirs: Pass, secret: bytes) -> bool:
        return bool(secret) and hmac.compare_digest(theirs.proof, proof(secret, peer, self.peer_id))

    def _check_pass(self, peer: str, theirs: Pass) -> None:
        admission = self._admission
        if theirs.members:
            with contextlib.suppress(StoreError):  # it is saved later
                admission.take(theirs.members)
        if peer not in admission.removed and self._proves(peer, theirs, admission.ticket.secret):
            admission.proven[peer] = None
            admission.refusals.pop(peer, None)

    async def _on_pass(self, peer: str, body: bytes) -> bytes:
        theirs = codec.decode(body, Pass)
        if self._proves(peer, theirs, self._admission.file_secret):
            with contextlib.suppress(StoreError):
                self._admission.refresh()  # A removal by a command here ends the file's key at once.
        if self._proves(peer, theirs, self._admission.file_secret):  # see `peers/file_admission.py`
            ours = proof(self._admission.file_secret, self.peer_id, peer)
            return codec.encode(Pass(self._admission.ticket.number, ours, self._admission.signed))
        with contextlib.suppress(BadSignature):  # it follows another owner
            self._check_pass(peer, theirs)
        if peer in self._admission.removed:  # a higher number tells it that it is out, whichever invite it has
            return codec.encode(Pass(self._admission.ticket.number + 1, b""))
        return self._pass_for(peer)

    async def _introduce(self, peer: str, method: str, timeout_s: float) -> None:
        """Raise a PeerError unless a request of `method` may go to the peer."""
        admission = self._admission
        if self._is_member(peer):
            return
        before = admission.ticket
        try:
            reply = await self._inner.call(peer, METHOD, self._pass_for(peer), timeout_s=timeout_s)
        except PeerError as error:
            if error.code != "unknown_method":
                raise
            if method in FOR_RELAYS:
                return
            raise NotMember("it is not a member of this swarm", peer=peer) from None
        theirs = codec.decode(reply, Pass)
        try:
            self._check_pass(peer, theirs)
        except BadSignature:
            if not admission.knows(peer):
                raise
            if method == LINEAGE:  # it has accepted another owner, and its successor says whom
                return
            raise NotMember("it follows another owner", peer=peer) from None
        if not self._is_member(peer):
            admission.refusals[peer] = theirs.number
            if method == LINEAGE and admission.knows(peer):  # it may have accepted an owner in place of this node
                return
            raise NotMember(REFUSAL, peer=peer)
        if admission.ticket != before or theirs.members != admission.signed:  # it lacks our new proof, or the list
            await self._inner.call(peer, METHOD, self._pass_for(peer), timeout_s=timeout_s)

    def _require_member(self, peer: str, method: str) -> None:
        if method == LINEAGE and peer in self._admission.removed:  # it gets only the successor that took over from it
            return
        if not self._is_member(peer) and not (method in FOR_CONFIRMED and peer in self._admission.confirmed):
            raise NotMember(REFUSAL)

    async def meet(self) -> list[JoinReport]:
        """Removed nodes are announced on IPFS too, and may be met first. The visits to the others go on meanwhile."""
        reports = await self._inner.meet()
        if not any(report.peer for report in reports):
            return reports
        for _ in range(MEETING_ROUNDS):
            peers = sorted(await self.peers())
            await asyncio.gather(*(self._introduce(peer, METHOD, ROUND_S) for peer in peers), return_exceptions=True)
            if members := [JoinReport(BY_IPFS, peer=peer) for peer in peers if self._is_member(peer)]:
                return members
            await asyncio.sleep(ROUND_S)
        return [JoinReport(BY_IPFS, error=REFUSAL)]

    # -- calls and streams ------------------------------------------------------------------------------------------

    def serve(self, method: str, handler: CallHandler) -> None:
        async def guarded(peer: str, body: bytes) -> bytes:
            self._require_member(peer, method)
            ticket = self._admission.ticket
            reply = await handler(peer, body)
            if ticket != self._admission.ticket and not self._is_member(peer):
                raise Unreachable("the secret was replaced meanwhile")  # after NotMember, it would be handled twice
            return reply

        self._inner.serve(method, guarded)

    def serve_stream(self, method: str, handler: StreamHandler) -> None:
        async def guarded(peer: str, body: bytes) -> AsyncIterator[bytes]:
            self._require_member(peer, method)
            async with closing(handler(peer, body)) as items:
                async for item in items:
                    self._require_member(peer, method)
                    yield item

        self._inner.serve_stream(method, guarded)

    async def call(self, peer: str, method: str, body: bytes, *, timeout_s: float = 5.0) -> bytes:
        if self._is_member(peer):
            try:
                return await self._inner.call(peer, method, body, timeout_s=timeout_s)
            except NotMember:  # it has started again, or has a new secret
                self._admission.proven.pop(peer, None)
        await self._introduce(peer, method, timeout_s)
        return await self._inner.call(peer, method, body, timeout_s=timeout_s)

    async def stream(
        self, peer: str, method: str, body: bytes, *, item_timeout_s: float = 10.0, max_bytes: int
    ) -> AsyncGenerator[bytes]:
        may_repeat = self._is_member(peer)
        while True:
            await self._introduce(peer, method, item_timeout_s)
            items = self._inner.stream(peer, method, body, item_timeout_s=item_timeout_s, max_bytes=max_bytes)
            try:
                async with closing(items):
                    async for item in items:
                        may_repeat = False
                        await self._introduce(peer, method, item_timeout_s)
                        yield item
                return
            except NotMember:
                self._admission.proven.pop(peer, None)
                if not may_repeat:
                    raise
                may_repeat = False

    # -- gossip and the directory -----------------------------------------------------------------------------------

    def _cipher(self) -> AESSIV:
        return AESSIV(blake3(self._admission.ticket.secret, derive_key_context="p2prl key for gossip 1").digest())

    def _encrypt(self, name: str, data: bytes) -> bytes:
        return self._cipher().encrypt(data, [name.encode(), self.peer_id.encode()])

    def _decrypt(self, name: str, publisher: str, data: bytes) -> bytes:
        """Return b"" for what no member has published."""
        if not self._admission.ticket.secret or publisher in self._admission.removed:
            return b""
        try:
            return self._cipher().decrypt(data, [name.encode(), publisher.encode()])
        except InvalidTag, ValueError:
            return b""

    async def publish(self, topic: str, data: bytes) -> None:
        if self._admission.ticket.secret:
            await self._inner.publish(topic, self._encrypt(topic, data))

    def subscribe(self, topic: str, handler: TopicHandler) -> None:
        def on_message(publisher: str, data: bytes) -> None:
            if message := self._decrypt(topic, publisher, data):
                handler(publisher, message)

        self._inner.subscribe(topic, on_message)

    async def put(self, key: str, value: bytes, *, ttl_s: float) -> bool:
        if not self._admission.ticket.secret:
            return False
        return await self._inner.put(key, self._encrypt(key, value), ttl_s=ttl_s)

    async def get(self, key: str) -> dict[str, bytes]:
        records = await self._inner.get(key)
        return {peer: value for peer, data in records.items() if (value := self._decrypt(key, peer, data))}

"""A peer with a real p2pd that keeps to none of the swarm's rules, and records in every way they must not be taken."""

# hivemind's protobuf modules are made at import.
# pyright: reportAttributeAccessIssue=false

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from p2prl.core.gate import Gate
from p2prl.core.members import Members, file_secret
from p2prl.errors import PeerError
from p2prl.groups.exchange import DigestReply, DigestRequest, GroupsRequest
from p2prl.network.libp2p import pubsub
from p2prl.network.libp2p.session import peer_bytes
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.peers.file_admission import Applicant, ask_for_ticket
from p2prl.recipe import find_key, load
from p2prl.records import Version
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home

OTHER_SWARM = bytes(32)
BASE = Version(0, 0, bytes(32))


class Attacker:
    """A peer with a real p2pd, joined to the victim's swarm, that keeps to none of its rules."""

    def __init__(self, folder: Path, name: str, swarm: bytes) -> None:
        file, self.swarm = folder / f"{name}.key", swarm
        self.key = Identity.create(file)
        self.libp2p = Libp2pTransport(self.key, file, host="127.0.0.1", prefix=swarm.hex())
        self.transport = self.libp2p
        self.heard: dict[str, list[bytes]] = {"lease": []}
        self.bodies: dict[bytes, bytes] = {}  # what it serves under which group id
        self.asked = 0
        self.codes: Counter[str] = Counter()

    async def join(self, address: str) -> str:
        for topic, messages in self.heard.items():
            self.transport.subscribe(topic, lambda _, data, kept=messages: kept.append(data))
        self.transport.serve_stream("group", self._serve)
        await self.transport.start()
        (report,) = await self.transport.join([address])
        assert report.peer, report
        return report.peer

    async def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        self.asked += 1
        for group_id in codec.decode(body, GroupsRequest).ids:
            data = self.bodies.get(group_id)
            if data is not None:
                yield b"\x01" + data

    async def offers(self, peer: str) -> DigestReply:
        """Return the groups that a peer holds, and its head."""
        return codec.decode(await self.transport.call(peer, "digest", codec.encode(DigestRequest(()))), DigestReply)

    async def publish(self, topic: str, data: bytes) -> None:
        """Past our own size check."""
        session = self.libp2p._session
        assert session is not None
        name = f"{self.swarm.hex()}/{topic}"
        request = pubsub.p2pd_pb2.PSRequest(type=pubsub.p2pd_pb2.PSRequest.PUBLISH, topic=name, data=data)
        _, writer = await pubsub._request(session, request)
        writer.close()

    async def call(self, peer: str, method: str, body: bytes) -> None:
        try:
            await self.transport.call(peer, method, body, timeout_s=20.0)
            self.codes["answered"] += 1
        except PeerError as error:
            self.codes[error.code] += 1

    async def stream(self, peer: str, method: str, body: bytes) -> None:
        try:
            async for _ in self.transport.stream(peer, method, body, item_timeout_s=20.0, max_bytes=2**24):
                pass
            self.codes["answered"] += 1
        except PeerError as error:
            self.codes[error.code] += 1

    async def raw_stream(self, peer: str, data: bytes) -> None:
        """Bytes that are no frames, then silence, then gone."""
        session = self.libp2p._session
        assert session is not None
        protocol = f"/p2prl/1/{self.swarm.hex()}/stream"
        _, _, writer = await session.p2p.call_binary_stream_handler(peer_bytes(peer), protocol)
        writer.write(data)
        await asyncio.sleep(0.2)
        writer.close()

    def sign_record(self, record, swarm: bytes = b"") -> bytes:
        return codec.sign_record(record, self.key, swarm or self.swarm)


class Insider(Attacker):
    """An attacker that holds the file of a private recipe, and so becomes a member."""

    def __init__(self, folder: Path, file: str) -> None:
        self.recipe = load(Path(file))
        super().__init__(folder, "attacker", self.recipe.swarm_id)
        self._secret = file_secret(find_key(file), self.recipe.root_id)
        self._members = Members(Home.locate(folder / "attacker"), self.recipe.root_id)
        self.transport = Gate(self.libp2p, self._members)

    async def join(self, address: str) -> str:
        peer = await super().join(address)
        applicant = Applicant(peer_id=self.key.peer_id, recipe=self.recipe, secret=self._secret, waits=True)
        ticket = await ask_for_ticket(self.libp2p, applicant, [address], print)
        assert ticket
        self._members.accept(ticket)
        return peer

    async def publish(self, topic: str, data: bytes) -> None:
        await super().publish(topic, self.transport._encrypt(topic, data))


def variants(attacker: Attacker, record, victim: str) -> dict[str, bytes]:
    """One record in every way in which it must not be taken."""
    whole = attacker.sign_record(record)
    envelope = codec.decode(whole, codec.Envelope)
    flipped = bytearray(whole)
    flipped[-1] ^= 1
    replace = msgspec.structs.replace
    return {
        "truncated": whole[: len(whole) // 2],
        "with a tail": whole + b"\0",
        "a bit flipped": bytes(flipped),
        "unsigned": codec.encode(replace(envelope, signature=b"")),
        "signature of zeros": codec.encode(replace(envelope, signature=bytes(64))),
        "in another's name": codec.encode(replace(envelope, signer=victim)),
        "of another kind": codec.encode(replace(envelope, kind="Manifest")),
        "of an unknown kind": codec.encode(replace(envelope, kind="Zebra")),
        "of another swarm": attacker.sign_record(record, OTHER_SWARM),
        "moved to this swarm": codec.encode(
            replace(codec.decode(attacker.sign_record(record, OTHER_SWARM), codec.Envelope), swarm=attacker.swarm)
        ),
        "signer is no peer": codec.encode(replace(envelope, signer="1" * 46)),
    }

"""A stranger in a founder's swarm, over real libp2p, tries at once what would end a swarm without a founder."""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from p2prl.api.client import Daemon
from p2prl.core.roster import mark_of
from p2prl.errors import PeerError
from p2prl.groups.exchange import DigestReply
from p2prl.peers import card_exchange
from p2prl.peers.cards import MAX_CARDS, Cards, read_card
from p2prl.peers.invites import Invite, parse_invite
from p2prl.recipe import find
from p2prl.records import WIRE_SCHEMAS, Hello, Lease, Roster, RosterLearner, Version, Vote, VoteReply
from p2prl.runtime import codec
from p2prl.runtime.paths import Home
from p2prl.versions.chain.manifest import compressed
from tests import factories
from tests.e2e.attacker import Attacker
from tests.e2e.conftest import Running
from tests.sim.life import identity_of

pytestmark = pytest.mark.slow


def p2prl(home: Path, *args: str) -> str:
    command = [sys.executable, "-m", "p2prl", "--home", str(home), *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stdout


class Lies:
    """Answer as an attacker does: with a roster, refused votes, and a version by its own vote."""

    def __init__(self, attacker: Attacker) -> None:
        self._attacker, self._me = attacker, attacker.key.peer_id
        self.claim(Roster(99, (RosterLearner(self._me, 2**40),)))
        self.publish(8)
        serve, transport = self._answer, attacker.transport
        transport.serve("p2prl/hello", serve(self._hello))
        transport.serve("p2prl/roster", serve(lambda: self.roster))
        transport.serve("vote", serve(lambda: codec.encode(VoteReply(b"", "lease_alive", b""))))
        transport.serve("digest", serve(lambda: codec.encode(DigestReply((), self._version, self.evil, 2**40))))
        transport.serve_stream("manifests", self._manifests)

    def claim(self, roster: Roster, signed: bytes = b"") -> None:
        """Serve a roster, as the newest one: forged, or an old one of the founder's."""
        self.roster = signed or self._attacker.sign_record(roster)
        self._mark = mark_of(roster, codec.signed_id(self.roster))

    def publish(self, num_groups: int) -> None:
        """Serve a version that was trained on invented groups."""
        me, sign_record = self._me, self._attacker.sign_record
        base = Version(0, 0, bytes.fromhex(find("addition")[0].model.hash))
        groups = tuple(codec.content_hash(b"never made %d" % number) for number in range(num_groups))
        manifest = msgspec.structs.replace(
            factories.manifest(), version=Version(1, 1, bytes(range(32))), parent=base, learner=me,
            votes=(sign_record(Vote(1, me, me, (me,))),), group_ids=groups, group_rewards=(1.0,) * num_groups,
            group_sizes=(8,) * num_groups, num_groups=num_groups, roster=99,
        )  # fmt: skip
        self._version, self._signed = manifest.version, sign_record(manifest)
        self.evil = codec.signed_id(self._signed)

    def _hello(self) -> bytes:
        hello = Hello(self._me, bytes(8), self._attacker.swarm, "sums", WIRE_SCHEMAS, "", time.time(), self._mark)
        return codec.encode(hello)

    def _answer(self, body: Callable[[], bytes]) -> Callable[[str, bytes], Awaitable[bytes]]:
        async def handler(peer: str, question: bytes) -> bytes:
            return body()

        return handler

    async def _manifests(self, peer: str, question: bytes) -> AsyncIterator[bytes]:
        self._attacker.asked += 1
        yield compressed(self._signed, b"")


def found_swarm(make_node: Callable[[str], Running]) -> tuple[Running, Invite]:
    """Start the node of a founder, and wait until it trains."""
    host = make_node("host")
    p2prl(host.home, "swarm", "create", "addition", "--name", "sums")
    host.start(recipe="sums")
    host.wait(lambda: host.step() >= 2, "second version")
    return host, parse_invite(json.loads(p2prl(host.home, "--json", "invite"))["invite"])


async def test_1_3_5_to_7_and_9_what_a_stranger_tries_changes_nothing(make_node, tmp_path: Path) -> None:
    """Send versions, huge terms, leases, its own and recorded ones, and a roster, and refuse a vote."""
    host, invite = await asyncio.to_thread(found_swarm, make_node)
    attacker = Attacker(tmp_path, "attacker", invite.swarm_id)
    evil = Lies(attacker).evil
    victim = await attacker.join(invite.peers[0])

    async def gossip() -> None:
        for number in range(10**6):
            for term in (2, 2**41):
                lease = Lease(term, attacker.key.peer_id, number, Version(term, 1, bytes(32)), evil, 900, 2**40)
                await attacker.publish("lease", attacker.sign_record(lease))
            for data in attacker.heard["lease"][:3]:  # the victim's own
                await attacker.publish("lease", data)
            await asyncio.sleep(0.5)

    async def goes_on() -> None:
        before = host.step()
        await asyncio.to_thread(host.wait, lambda: host.step() > before, "versions beside it")
        swarm = host.status()["swarm"]
        assert (swarm["leader"], swarm["role"]) == (victim, "leader") and swarm["term"] < 10
        roster = json.loads(p2prl(host.home, "--json", "swarm", "roster"))
        assert roster["number"] == 1 and [each["peer_id"] for each in roster["learners"]] == [victim]
        assert attacker.key.peer_id in host.log and "Traceback" not in host.log

    gossiping = asyncio.create_task(gossip())
    try:
        await asyncio.to_thread(host.wait, lambda: attacker.asked, "a look at the false version")
        await goes_on()
        assert await asyncio.to_thread(host.end) == 0
        host.start("--join", attacker.transport.addresses()[0], recipe="sums")  # its only peer gives it no vote
        await asyncio.to_thread(host.wait, lambda: host.status().get("swarm", {}).get("role") == "leader", "its lead")
        await goes_on()
    finally:
        gossiping.cancel()
        await attacker.transport.stop()


async def test_2_4_and_8_who_has_a_learners_key_gains_little_and_after_its_time_nothing(
    make_node, tmp_path: Path
) -> None:
    host, invite = await asyncio.to_thread(found_swarm, make_node)
    attacker = Attacker(tmp_path, "attacker", invite.swarm_id)
    thief = attacker.key.peer_id
    p2prl(host.home, "swarm", "roster", "--add", thief)
    home = Home.locate(host.home)
    stolen = home.of(invite.swarm_id).roster.read_bytes()
    await asyncio.to_thread(host.wait, lambda: "number=2" in host.log, "the roster with the thief")
    lies = Lies(attacker)
    lies.claim(Roster(0, ()), stolen)
    lies.publish(33)
    victim = await attacker.join(invite.peers[0])

    def faults() -> int:
        peers = json.loads(Daemon.find(home).get("/api/v1/peers"))
        return next((peer["faults"] for peer in peers if peer["peer_id"] == thief), 0)

    async def is_refused(what: str) -> None:
        before, asked = faults(), attacker.asked
        await asyncio.to_thread(host.wait, lambda: faults() > before and attacker.asked > asked, f"{what}, refused")
        step = host.step()
        await asyncio.to_thread(host.wait, lambda: host.step() > step, "versions beside it")
        assert host.status()["swarm"]["leader"] == victim

    async def claim() -> None:
        for number in range(10**6):
            lease = Lease(1, thief, number, Version(1, 1, bytes(32)), lies.evil, 900, 2**40)
            await attacker.publish("lease", attacker.sign_record(lease))
            await asyncio.sleep(0.5)

    claiming = asyncio.create_task(claim())
    try:
        await is_refused("a version of more groups than a step has")
        assert "lists 33 groups, not 1 to 32" in host.log
        p2prl(host.home, "swarm", "revoke", thief)
        lies.publish(8)
        lies.claim(Roster(99, ()), stolen)  # the founder's last but one, which names the thief, said to be newer
        await is_refused("a version of a learner whose time is over")
        roster = json.loads(p2prl(host.home, "--json", "swarm", "roster"))
        assert roster["number"] == 3 and "Traceback" not in host.log
    finally:
        claiming.cancel()
        await attacker.transport.stop()


@pytest.mark.long
async def test_46_who_asks_for_long_work_without_end_is_refused_and_the_node_trains_on(
    make_node, tmp_path: Path
) -> None:
    """A node verifies all its cards for each request of no bytes."""
    host, invite = await asyncio.to_thread(found_swarm, make_node)
    card, cards = factories.card(expires_at=2**40), Cards(Home.locate(host.home).passed_cards)
    card = msgspec.structs.replace(card, addresses=card.addresses[:1] * 8)
    for number in range(MAX_CARDS):
        cards.add(read_card(codec.sign_record(card, identity_of(78, number), invite.swarm_id), 0.0))
    attacker, refusals = Attacker(tmp_path, "attacker", invite.swarm_id), list[str]()
    victim = await attacker.join(invite.peers[0])

    async def flood() -> None:
        while True:
            try:
                await attacker.transport.call(victim, card_exchange.METHOD, b"", timeout_s=20.0)
            except PeerError as error:
                refusals.append(str(error))
                await asyncio.sleep(1.0)

    flooding = asyncio.gather(*(flood() for _ in range(32)))
    try:
        await asyncio.to_thread(host.wait, lambda: any("this node's time" in each for each in refusals), "a refusal")
        step = await asyncio.to_thread(host.step)
        await asyncio.to_thread(host.wait, lambda: host.step() > step + 2, "versions during the flood")
        assert "Traceback" not in host.log
    finally:
        flooding.cancel()
        await attacker.transport.stop()

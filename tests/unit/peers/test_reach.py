"""Whether a peer can reach our port: it looks at our own address, and at no other."""

import asyncio
import socket
from types import MethodType, SimpleNamespace
from typing import Any

import pytest

from p2prl.network.meeting import MeetingState
from p2prl.peers import reach
from p2prl.peers.reach import ask_reach, outer_address, serve_reach
from p2prl.peers.store import Peers
from tests.factories import identity
from tests.sim.memory_transport import MemoryNetwork


def reached(host: str, port: int, monkeypatch: pytest.MonkeyPatch) -> bool | None:
    async def program() -> bool | None:
        network = MemoryNetwork(1)
        server, client = network.transport("server"), network.transport("client")
        monkeypatch.setattr(server, "host", lambda peer: host if peer == "client" else "")
        serve_reach(server)
        await server.start()
        await client.start()
        await client.join(["/memory/p2p/server"])
        return await ask_reach(client, "server", port)

    return asyncio.run(program())


def test_a_peer_says_whether_our_port_is_open(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        port = listening.getsockname()[1]
        assert reached("127.0.0.1", port, monkeypatch) is True
        assert reached("", port, monkeypatch) is None  # connected through a relay
    assert reached("127.0.0.1", port, monkeypatch) is False


def test_the_address_to_try_is_the_routers_where_it_opened_a_port() -> None:
    home, router = "/ip4/192.168.1.2/tcp/24420/p2p/me", "/ip4/50.60.70.1/tcp/31412/p2p/me"
    relayed = "/ip4/50.60.70.2/tcp/24420/p2p/relay/p2p-circuit/p2p/me"
    assert outer_address((home, relayed, router)) == router
    assert outer_address((relayed, home)) == home
    assert outer_address((relayed,)) == ""


def test_a_node_asks_only_peers_outside_and_again_until_one_reaches_it(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, answers, told = list[str](), [None, False, True], asyncio.Event()
    monkeypatch.setattr(reach, "ROUND_S", 0.0)

    async def ask(transport: object, peer: str, port: int) -> bool | None:
        assert port == 24420
        asked.append(peer)
        if len(asked) == len(answers):
            told.set()
        return answers[len(asked) - 1]

    monkeypatch.setattr(reach, "ask_reach", ask)
    networks = {"at home": "lan", "relayed": "", "ann": "50.60.70.0/24", "bob": "50.60.71.0/24"}
    confirmed = list[str]()

    async def seen_at(peer: str, method: str, body: bytes) -> bytes:
        return b"50.60.72.2"

    transport = SimpleNamespace(
        peer_id=identity(1).peer_id,
        call=seen_at,
        confirm=confirmed.append,
        addresses=lambda: (f"/ip4/192.168.1.2/tcp/24420/p2p/{identity(1).peer_id}",),
        network=networks.__getitem__,
    )
    peers: Any = SimpleNamespace(others=lambda: list(networks), reachability="unknown")
    peers.port_tested = MethodType(Peers.port_tested, peers)

    async def program() -> None:
        context: Any = SimpleNamespace(transport=transport, now=lambda: 0.0)
        watching = asyncio.create_task(reach.watch_reach(context, peers))
        await asyncio.wait_for(told.wait(), 10)
        await asyncio.sleep(0)
        watching.cancel()

    asyncio.run(program())
    assert asked == ["ann", "bob", "ann"] and peers.reachability == "yes"
    assert confirmed == ["", f"/ip4/50.60.72.2/tcp/24420/p2p/{identity(1).peer_id}"]


@pytest.mark.parametrize("reply", [b"", b"192.168.1.2", b"50.60.70.1/tcp/1", b"\xff", b"example.org"])
async def test_only_a_public_ip_address_is_taken_from_a_peer(reply: bytes) -> None:
    async def call(peer: str, method: str, body: bytes) -> bytes:
        return reply

    transport: Any = SimpleNamespace(call=call, peer_id=identity(1).peer_id)
    assert await reach.ask_address(transport, "ann", 24420) == ""


HOME, PUBLIC, IP6 = "/ip4/192.168.1.2/tcp/1/p2p/me", "/ip4/50.60.70.1/tcp/1/p2p/me", "/ip6/2a10:60::2/tcp/1/p2p/me"


@pytest.mark.parametrize(
    ("addresses", "reachability", "meeting", "fact"),
    [
        (["/ip4/127.0.0.1/tcp/1/p2p/me"], "unknown", MeetingState(), "this machine only"),
        ([HOME], "unknown", MeetingState(), "only in your own network"),
        ([HOME], "yes", MeetingState(), "only in your own network"),
        ([HOME, PUBLIC], "yes", MeetingState(), "from everywhere"),
        ([HOME, PUBLIC], "unknown", MeetingState(), "no peer outside has tried"),
        ([HOME, PUBLIC], "no", MeetingState(), "could not reach"),
        ([HOME, IP6], "unknown", MeetingState(), "needs IPv6"),
        ([HOME, IP6], "yes", MeetingState(), "needs IPv6"),
        ([HOME, f"{PUBLIC}/p2p-circuit/p2p/me"], "no", MeetingState(), "through a relay"),
        ([HOME], "no", MeetingState(now="announced"), "from other networks too"),
        ([HOME], "no", MeetingState(now="announced", randomises_ports=True), "need a relay"),
        ([HOME], "no", MeetingState(now="unreachable"), "No node of the IPFS network answers"),
        ([HOME], "no", MeetingState(now="connecting"), "not announced"),
    ],
)
def test_an_invite_says_where_it_works(addresses, reachability, meeting, fact) -> None:
    assert fact in reach.where_invite_works(addresses, reachability, meeting)

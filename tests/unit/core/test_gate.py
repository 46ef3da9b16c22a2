"""Only peers with the current secret get anything, and only the owner's newest list changes that secret."""

import asyncio
from typing import NamedTuple

import pytest

from p2prl.core import gate
from p2prl.core.members import Members, Ticket
from p2prl.errors import BadSignature, ConfigError, NotMember, StoreError
from p2prl.network.meeting import proof
from p2prl.network.transport import BY_IPFS, JoinReport
from p2prl.peers import lineage_exchange, loop, reach
from p2prl.runtime import codec
from p2prl.runtime.paths import Home
from tests.factories import SWARM, identity
from tests.sim.memory_transport import MemoryNetwork, MemoryTransport

OWNER, FRIEND, OTHER = (identity(number).peer_id for number in range(3))


class Node(NamedTuple):
    members: Members
    gate: gate.Gate
    bare: MemoryTransport
    requests: list[bytes]


@pytest.fixture
async def nodes(tmp_path):
    network = MemoryNetwork(1)
    made = []
    for peer in (OWNER, FRIEND, OTHER):
        members = Members(Home.locate(tmp_path / peer), SWARM)
        if made:
            members.accept(made[0].members.ticket)
        else:
            members.found(identity(0), 1.0, b"")
        bare = network.transport(peer)
        node = Node(members, gate.Gate(bare, members), bare, [])

        async def echo(peer, body, node=node):
            node.requests.append(body)
            return body

        node.gate.serve("echo", echo)
        await bare.start()
        if made:
            await bare.join(made[0].bare.addresses())
        made.append(node)
    return made


def remove_other(owner):
    owner.members.replace_secret(identity(0), 1.0, [FRIEND], [OTHER])


async def test_no_request_passes_in_either_direction_without_the_current_secret(nodes):
    owner, friend, other = nodes
    with pytest.raises(NotMember, match="invite"):
        await other.bare.call(OWNER, "echo", b"unproven")
    assert await other.gate.call(FRIEND, "echo", b"before") == b"before"
    remove_other(owner)
    assert await friend.gate.call(OWNER, "echo", b"after") == b"after"
    for caller, callee in ((other, OWNER), (other, FRIEND), (owner, OTHER), (friend, OTHER)):
        with pytest.raises(NotMember):
            await caller.gate.call(callee, "echo", b"rollouts")
    assert [node.requests for node in nodes] == [[b"after"], [b"before"], []]
    assert friend.members.ticket == owner.members.ticket != other.members.ticket


async def test_a_removal_by_a_command_ends_the_files_key_at_once(tmp_path):
    home = Home.locate(tmp_path / "with a key")
    running = Members(home, SWARM)
    running.found(identity(0), 1.0, b"", file_secret=bytes(32))
    network = MemoryNetwork(1)
    owner, stranger = network.transport(OWNER), network.transport(OTHER)
    gate.Gate(owner, running)
    await owner.start()
    await stranger.start()
    await stranger.join(owner.addresses())

    async def is_admitted():
        request = codec.encode(gate.Pass(0, proof(bytes(32), OTHER, OWNER)))
        reply = codec.decode(await stranger.call(OWNER, gate.METHOD, request), gate.Pass)
        return reply.proof == proof(bytes(32), OWNER, OTHER)

    assert await is_admitted()
    Members(home, SWARM).replace_secret(identity(0), 2.0, [], [FRIEND])
    assert not await is_admitted()


@pytest.mark.parametrize("now", [5.0, 20.0], ids=["a slow clock", "a right one"])
def test_lists_that_were_signed_apart_are_merged_once(tmp_path, now):
    owner, restored, friend = (Members(Home.locate(tmp_path / name), SWARM) for name in "abc")
    owner.found(identity(0), 1.0, b"")
    for each in (restored, friend):
        each.accept(owner.ticket)
        each.take(owner.signed)
    owner.replace_secret(identity(0), 10.0, [FRIEND], [])  # It leaves the other out, and does not name it.
    friend.take(owner.signed)
    restored.replace_secret(identity(0), now, [FRIEND, OTHER], [])
    friend.take(restored.signed)
    assert OTHER not in friend.confirmed and not friend.reconcile(identity(1), now)
    for is_news in (True, False):
        restored.take(owner.signed)
        assert restored.reconcile(identity(0), now) == is_news
    friend.take(restored.signed)
    assert friend.ticket == restored.ticket and friend.confirmed == {OWNER, FRIEND}
    restored.replace_secret(identity(0), now, [FRIEND, OTHER], [])
    friend.take(restored.signed)
    assert OTHER in friend.confirmed


async def test_a_download_ends_at_the_removal_and_a_member_downloads_on(nodes):
    owner, friend, other = nodes

    async def weights(peer, body):
        yield b"first"
        if peer == OTHER:
            remove_other(owner)
        yield b"second"

    owner.gate.serve_stream("weights", weights)
    await friend.gate.call(OWNER, "echo", b"")
    items = other.gate.stream(OWNER, "weights", b"", max_bytes=99)
    assert await anext(items) == b"first"
    with pytest.raises(NotMember):
        await anext(items)
    assert [item async for item in friend.gate.stream(OWNER, "weights", b"", max_bytes=99)] == [b"first", b"second"]


async def test_gossip_and_the_directory_are_of_no_use_to_a_removed_node(nodes):
    owner, friend, other = nodes
    remove_other(owner)
    await owner.gate.call(FRIEND, "echo", b"")
    heard = asyncio.Queue()
    overheard = asyncio.Queue()
    friend.gate.subscribe("lease", lambda peer, data: heard.put_nowait(data))
    other.bare.subscribe("lease", lambda peer, data: overheard.put_nowait(data))
    for node, text in ((other, b"outside"), (owner, b"inside")):
        await node.gate.publish("lease", text)
        await node.gate.put("members", text, ttl_s=60)
    assert await heard.get() == b"inside" and b"inside" not in await overheard.get()
    assert await friend.gate.get("members") == {OWNER: b"inside"}
    assert OWNER not in await other.gate.get("members")
    assert heard.empty()


async def test_neither_an_old_list_nor_an_old_invite_nor_another_key_changes_the_secret(nodes, tmp_path):
    owner, friend, other = nodes
    old_ticket = owner.members.ticket
    old_list = owner.members.signed
    remove_other(owner)
    friend.members.accept(owner.members.ticket)
    friend.members.take(old_list)
    assert friend.members.ticket == owner.members.ticket
    friend.members.take(owner.members.signed)
    friend.members.accept(old_ticket)
    with pytest.raises(ConfigError, match="only the swarm's owner"):
        other.members.replace_secret(identity(2), 99.0, [], [OWNER])
    other.members.found(identity(2), 99.0, b"", [FRIEND])
    with pytest.raises(BadSignature):
        friend.members.take(other.members.signed)
    assert Members(Home.locate(tmp_path / FRIEND), SWARM).ticket == owner.members.ticket


async def test_a_search_that_meets_a_removed_node_first_returns_a_member(nodes):
    owner, friend, _ = nodes
    remove_other(owner)
    friend.members.accept(owner.members.ticket)

    async def meet():
        return [JoinReport(BY_IPFS, peer=OTHER)]

    friend.bare.meet = meet
    assert [report.peer for report in await friend.gate.meet()] == [OWNER]


async def test_two_nodes_without_a_secret_do_not_admit_each_other(nodes):
    _, friend, other = nodes
    friend.members.ticket = other.members.ticket = Ticket(OWNER)
    with pytest.raises(NotMember):
        await other.gate.call(FRIEND, "echo", b"")


async def test_a_removal_holds_on_a_full_disk_and_is_saved_later(nodes, monkeypatch, tmp_path):
    owner, friend, other = nodes
    remove_other(owner)

    def full(path, data):
        raise StoreError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr("p2prl.core.members.replace_file", full)
        await owner.gate.call(FRIEND, "echo", b"")
        with pytest.raises(NotMember):
            await other.gate.call(FRIEND, "echo", b"")
    friend.members.refresh()
    assert Members(Home.locate(tmp_path / FRIEND), SWARM).removed == {OTHER}


def test_the_exceptions_name_methods_that_exist():
    assert {loop.HELLO, reach.METHOD, reach.SEEN_AT} == gate.FOR_RELAYS
    assert {loop.HELLO, lineage_exchange.METHOD} == gate.FOR_CONFIRMED

"""Versions that a group was drawn under are asked for once; made-up ones cost little."""

import asyncio

import pytest

from p2prl.errors import StoreError, Unreachable
from p2prl.groups.admission_loop import ATTEMPTS, MAX_VERSIONS, UnknownVersions
from p2prl.node.stores import Stores
from p2prl.records import Version
from tests.sim.event_loop import VirtualLoop


class Asked:
    """Peers that give the manifests at the call after `failures`."""

    def __init__(self, failures: int = 0) -> None:
        self.calls: list[tuple[tuple[str, ...], Version]] = []
        self._failures = failures

    async def learn(self, peers: tuple[str, ...], version: Version) -> None:
        self.calls.append((peers, version))
        await asyncio.sleep(0.1)
        if len(self.calls) <= self._failures:
            raise Unreachable("nobody there", peer=peers[0])


def version(number: int) -> Version:
    return Version(1, number, bytes(32))


@pytest.fixture
def virtual_time():
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield runner


def test_groups_of_one_version_are_asked_about_together(stores: Stores, virtual_time) -> None:
    async def program() -> None:
        asked = Asked()
        unknown = UnknownVersions(stores.context, asked.learn)
        await asyncio.gather(*(unknown.learn([version(1)], (peer,)) for peer in ("one", "other")))
        assert asked.calls == [(("one",), version(1))]

    virtual_time.run(program())


def test_the_newest_of_several_versions_goes_first(stores: Stores, virtual_time) -> None:
    async def program() -> None:
        asked = Asked()
        await UnknownVersions(stores.context, asked.learn).learn([version(1), version(3), version(2)], ("peer",))
        assert [asked_for.step for _, asked_for in asked.calls] == [3, 2, 1]

    virtual_time.run(program())


def test_a_peer_that_does_not_answer_is_asked_again_and_then_the_groups_go_on(stores: Stores, virtual_time) -> None:
    async def program() -> None:
        asked = Asked(failures=99)
        await UnknownVersions(stores.context, asked.learn).learn([version(1)], ("peer",))
        assert len(asked.calls) == ATTEMPTS and stores.context.log.faults.by_kind["unreachable"] == ATTEMPTS

    virtual_time.run(program())


def test_a_full_disk_while_a_branch_is_learnt_costs_no_place(stores: Stores, told, virtual_time) -> None:
    async def program() -> None:
        async def learn(peers: tuple[str, ...], version: Version) -> None:
            raise StoreError("the disk is full")

        unknown = UnknownVersions(stores.context, learn)
        await asyncio.wait_for(unknown.learn([version(1)], ("peer",)), 5)
        assert [event for _, event, _ in told] == [
            "can't fetch the versions that a group was sampled under"
        ] and not unknown._fetches

    virtual_time.run(program())


def test_made_up_versions_cost_little(stores: Stores, virtual_time) -> None:
    async def program() -> None:
        asked = Asked()
        unknown = UnknownVersions(stores.context, asked.learn)
        await asyncio.gather(*(unknown.learn([version(number)], ("peer",)) for number in range(10 * MAX_VERSIONS)))
        assert len(asked.calls) == MAX_VERSIONS
        await unknown.stop()

    virtual_time.run(program())

"""Which groups a step may use and since when they wait, what a version is sent as, which groups are refused."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from p2prl.allocation.controller import Controller
from p2prl.allocation.screening import Selection
from p2prl.core.gpu_lock import GpuLock
from p2prl.errors import P2prlError
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.groups.verdicts import Verdicts
from p2prl.learner.batch import ON_POLICY_ESS_GROUPS, BatchBuilder
from p2prl.learner.load import LeaderLoad
from p2prl.learner.loop import LearnerLoop
from p2prl.learner.trainer_client import TrainerClient
from p2prl.node.stores import Stores
from p2prl.records import Version
from tests import factories
from tests.unit.conftest import MakeStores
from tests.unit.version_nodes import Swarm


class TwoClocks:
    """A machine whose wall clock NTP sets back."""

    def __init__(self) -> None:
        self.now, self.wall = 100.0, factories.NOW

    def monotonic(self) -> float:
        return self.now

    def unix(self) -> float:
        return self.wall


def loop_of(stores: Stores, process: Any = None) -> LearnerLoop:
    nothing: Any = None
    return LearnerLoop(
        stores.context,
        stores.versions,
        nothing,
        stores.leadership,
        stores.groups,
        Verdicts(stores.context, stores.leadership, stores.groups),
        SimpleNamespace(strikes=tuple),
        nothing,
        SimpleNamespace(checkpoints=None, in_memory=None),
        TrainerClient(stores.context, stores.versions, process, 1, GpuLock(), lambda: asyncio.sleep(0), None),
        1,
        GpuLock(),
        LeaderLoad(stores.context, stores.groups, float),
        stores.peers,
        CollapseRecovery(stores.context, stores.peers, stores.versions, nothing, stores.evaluation),
        nothing,
    )


def next_batch_of(stores: Stores) -> BatchBuilder:
    audits: Any = SimpleNamespace(may_choose=lambda group_id: True, is_due=lambda group_id: False)
    return BatchBuilder(
        stores.context,
        stores.versions,
        stores.groups,
        audits,
        Controller(stores.context.recipe, stores.context.me, stores.leadership.delays),
    )


def made(stores: Stores, counter: int, version: Version, made_at: float = factories.NOW) -> bytes:
    header = stores.groups.add_own(factories.group(counter=counter, versions=(version,), made_at=made_at))
    assert header is not None
    return header.id


async def test_waits_go_on_when_the_wall_clock_is_set_back(open_node_stores: MakeStores) -> None:
    clock = TwoClocks()
    stores = open_node_stores(clock=clock)
    made(stores, 0, stores.versions.base, factories.NOW - 5.0)
    chooses = next_batch_of(stores)
    (entry,) = chooses.candidates(await chooses.waiting())
    assert entry.waiting_since == 95.0
    clock.now, clock.wall = 130.0, factories.NOW - 3600.0
    assert chooses.candidates(await chooses.waiting()) == [entry]
    other = next_batch_of(stores)
    (fresh,) = other.candidates(await other.waiting())
    assert fresh.waiting_since == 130.0  # made "in the future": it waits since we saw it


async def test_a_new_key_whose_group_grew_too_old_keeps_its_turn(stores: Stores) -> None:
    made(stores, 0, stores.versions.base)
    chooses = next_batch_of(stores)
    waiting = await chooses.waiting()

    def turns(*workers: str) -> list[int]:
        rows = [replace(waiting.rows[0], worker=worker) for worker in workers]
        return [
            entry.queued
            for entry in chooses.candidates(waiting._replace(rows=rows, restricted=dict.fromkeys(workers, 0)))
        ]

    assert (turns("distant"), turns(), turns("near", "distant")) == ([0], [], [1, 0])


async def test_every_other_turn_of_new_keys_is_in_order_whatever_its_step(stores: Stores) -> None:
    made(stores, 0, stores.versions.base)
    chooses = next_batch_of(stores)
    chooses._is_restricted = lambda worker: True
    waiting = await chooses.waiting()
    workers = [f"worker {number}" for number in range(8)]
    waiting = waiting._replace(
        rows=[replace(waiting.rows[0], worker=each) for each in workers], restricted=dict.fromkeys(workers, 0)
    )
    in_order = []
    for counter in range(1, 5):
        in_order.append([entry.queued for entry in chooses.candidates(waiting)] == list(range(8)))
        await chooses.load([made(stores, counter, stores.versions.base)])
    assert in_order == [True, False, True, False]


async def test_a_new_keys_group_keeps_its_turn_until_its_audit_is_done(stores: Stores) -> None:
    made(stores, 0, stores.versions.base)
    delayed = made(stores, 1, stores.versions.base)
    chooses = next_batch_of(stores)
    chooses._is_restricted = lambda worker: True
    awaiting = {delayed}
    chooses._audits.is_due = awaiting.__contains__
    await chooses.load([delayed])
    other, entry = chooses.candidates(await chooses.waiting())
    assert entry.queued == other.queued
    awaiting.clear()
    other, entry = chooses.candidates(await chooses.waiting())
    assert entry.queued < other.queued


def test_fresh_samples_are_the_fresh_groups_that_the_step_does_not_take(stores: Stores) -> None:
    admitted = tuple(made(stores, counter, stores.versions.head) for counter in range(5))
    assert made(stores, 99, Version(7, 3, bytes(32))) not in admitted
    chooses = next_batch_of(stores)
    assert [group.counter for group in chooses.fresh(admitted[:2])] == [2, 3, 4]
    assert chooses.fresh((bytes(32),) * ON_POLICY_ESS_GROUPS) == ()
    assert len(chooses.fresh((bytes(32),) * (ON_POLICY_ESS_GROUPS - 1))) == 1


def test_unaudited_groups_of_new_keys_are_no_fresh_samples(stores: Stores) -> None:
    """False log-probs would set the size of all later steps."""
    made(stores, 0, stores.versions.head)
    chooses = next_batch_of(stores)
    chooses._is_restricted = lambda worker: True
    assert chooses.fresh(()) == ()


def test_a_version_is_sent_as_deltas_from_what_is_here(swarm: Swarm) -> None:
    versions, loop = swarm.learner.versions, loop_of(swarm.learner.stores)

    def wanted() -> tuple[list[int], bool]:
        bases, keyframe = loop._publisher._bases()
        assert all(base.path == str(versions.state_path(base.version)) for base in bases)
        return [base.version.step for base in bases], keyframe

    assert wanted() == ([0], False)
    swarm.grow(15)
    assert wanted() == ([15, 0], False)  # the sixteenth since the base
    swarm.grow(3, keyframes=[17])
    assert wanted() == ([18], False)
    swarm.grow(14)
    assert wanted() == ([32, 17], False)
    versions.files.drop_state(swarm.version(17).hash)
    assert wanted() == ([32], False)
    versions.state_path(versions.head).unlink()
    assert wanted() == ([], True)


async def test_a_step_that_fails_says_so_and_its_groups_stay(stores: Stores) -> None:
    class Broken:
        alive = True

        async def request(self, make, *, timeout_s: float):
            raise P2prlError("no such token")

    group_id, loop = made(stores, 0, stores.versions.head), loop_of(stores, Broken())
    for _ in range(2):
        with pytest.raises(P2prlError, match="no such token"):
            await loop._step(stores.groups.load([group_id]), Selection((group_id,)), None)
    assert [row.id for row in stores.groups.to_train()] == [group_id]

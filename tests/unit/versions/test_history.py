"""The history of a node that stays is bounded, and the node keeps its chain and its credit."""

import asyncio
from pathlib import Path

import pytest

from p2prl.errors import BadRecord, Unreachable
from p2prl.node.status.credit import Credits
from p2prl.runtime.clock import LoopClock
from p2prl.versions.chain import table
from p2prl.versions.chain.credit import Credit
from p2prl.versions.chain.table import Journal, Row
from p2prl.versions.restore import restore
from p2prl.versions.store import Pins
from p2prl.versions.sync import follower
from p2prl.versions.transfer.recent_uploads import RecentUploads
from tests.sim.fault_search import table_sizes
from tests.unit.version_nodes import Node, Swarm
from tests.unit.versions.long_chain import lengthen
from tests.unit.versions.test_attestation import LENGTH, old_steps
from tests.unit.versions.test_newcomer import until_it_follows
from tests.unit.versions.transfer.transfers import virtual

MILESTONES = [1, 2, 4, 8, 16, 32, 64, 128]
CURVE_BYTES = 350  # The curves keep a row for every version.


@pytest.fixture
def short_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "MAX_WHOLE", 100)
    monkeypatch.setattr(table, "SLACK_BYTES", 20_000)


def credit(node: Node) -> Credit:
    return Credits(node.stores.evaluation.table).read(node.context.unix())["ever"]


@pytest.mark.slow
@pytest.mark.usefixtures("short_memory")
@pytest.mark.parametrize("is_corrupt", [False, True])
def test_a_thinned_chain_and_its_credit_outlive_a_restart(memory_path: Path, is_corrupt: bool) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        node, home = swarm.learner, swarm.learner.context.home
        await lengthen(node, 20)
        await lengthen(node, LENGTH, worker="another peer")
        assert old_steps(node) == MILESTONES
        assert len(list(Journal(home.own_manifests).rows())) == 20 - 5, "its own, but for the milestones"
        assert len(list(Journal(home.database.with_suffix(".manifests")).rows())) < 200
        swarm.close()
        if is_corrupt:
            home.database.write_bytes(b"no database" * 1000)
        swarm.network.crash(node.context.me)
        again = swarm.node(0)
        restore(again.context, again.versions)
        await again.follower.history.thin()
        assert again.versions.head == node.versions.head and old_steps(again) == MILESTONES
        assert credit(again) == Credit(40, 2 * LENGTH, 20, 320)
        swarm.close()

    virtual(program)


@pytest.mark.slow
@pytest.mark.usefixtures("short_memory")
def test_a_maker_that_was_away_for_long_keeps_its_credit(memory_path: Path) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        worker = swarm.node(1)
        await swarm.connect(worker)
        await lengthen(swarm.learner, 50, worker=worker.context.me)
        await until_it_follows(worker, swarm.learner)
        swarm.learner.versions.uploads = RecentUploads()
        await lengthen(swarm.learner, LENGTH)
        await until_it_follows(worker, swarm.learner)
        await worker.follower.history.thin()
        assert old_steps(worker) == MILESTONES and credit(worker) == Credit(100, 2 * LENGTH, 50, 800)
        swarm.close()

    virtual(program)


@pytest.mark.slow
@pytest.mark.parametrize("has_gaps", [False, True])
def test_only_a_whole_chain_displaces_a_verified_one(memory_path: Path, request, has_gaps: bool) -> None:
    if has_gaps:
        request.getfixturevalue("short_memory")

    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16, num_learners=3)
        node, rival = swarm.node(1), swarm.node(2)
        await swarm.connect(node, rival)
        await lengthen(swarm.learner, 5)
        await until_it_follows(node, swarm.learner)
        await lengthen(rival, LENGTH)
        fetching = node.follower.manifests.fetch(rival.versions.head_id, (rival.context.me,))
        if has_gaps:
            with pytest.raises(Unreachable):
                await fetching
        else:
            await fetching
        assert len(node.versions.tree) == 6 + (0 if has_gaps else LENGTH)
        assert ("other_history" in node.context.log.notices) == has_gaps
        swarm.close()

    virtual(program)


@pytest.mark.slow
@pytest.mark.usefixtures("short_memory")
def test_a_node_returns_to_a_peer_that_has_pinned_its_last_version(memory_path: Path) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        away, learner = swarm.node(1), swarm.learner
        await swarm.connect(away)
        await lengthen(learner, 6)
        await until_it_follows(away, learner)
        learner.versions.set_hooks(pins=lambda: Pins(manifest_id=away.versions.head_id), metrics=dict, details=bytes)
        learner.versions.uploads = RecentUploads()
        await lengthen(learner, 120)
        await learner.follower.history.thin()
        await away.follower.manifests.fetch(learner.versions.head_id, (learner.context.me,))
        assert learner.versions.head_id in away.versions.tree
        swarm.close()

    virtual(program)


def test_a_chain_that_hides_a_milestone_is_refused(memory_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        node, liar = swarm.node(1), swarm.learner
        await swarm.connect(node)
        await lengthen(liar, LENGTH)
        link, shown = liar.versions.tree.link, {*MILESTONES} - {4}
        monkeypatch.setattr(liar.follower.manifests, "_is_permanent", lambda name: link(name).version.step in shown)
        with pytest.raises(BadRecord):
            await node.follower.manifests.fetch(liar.versions.head_id, (liar.context.me,))
        swarm.close()

    virtual(program)


def test_rows_that_come_while_a_journal_is_written_anew_are_kept(tmp_path: Path) -> None:
    gone, kept, late, later = (Row(bytes([step]), b"sealed", 1, step, b"") for step in range(4))
    old, new = Journal(tmp_path / "old"), Journal(tmp_path / "new")
    old.write([gone, kept])
    since = old.num_bytes
    new.write([kept])
    old.append(late)
    new.replace(old, since)
    new.append(later)
    assert list(Journal(tmp_path / "old").rows()) == [kept, late, later]


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_100_000_versions_take_under_50_mb_beside_their_curves_and_are_joined_at_once(memory_path: Path) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        node, newcomer = swarm.learner, swarm.node(1)
        await swarm.connect(newcomer)
        for until in range(1000, 100_001, 1000):
            await lengthen(node, until, 32, "another peer")
            await node.stores.groups.prune()
            num_bytes = sum(path.stat().st_size for path in node.context.home.state.glob("node.*"))
            print(f"{until} versions: {num_bytes / 1e6:.1f} MB, {len(node.versions.tree)} in the tree")
            assert num_bytes - CURVE_BYTES * until < 50e6
        began = asyncio.get_running_loop().time()
        await until_it_follows(newcomer, node)
        print(f"joined in {asyncio.get_running_loop().time() - began:.1f} s, {len(newcomer.versions.tree)} manifests")
        swarm.close()

    virtual(program)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_tables_in_memory_are_flat_from_10_000_to_20_000_versions(memory_path: Path) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        node = swarm.learner
        node.loops = node.follower
        await lengthen(node, 10_000, num_groups=8)
        before = table_sizes(node).total()
        await lengthen(node, 20_000, num_groups=8)
        assert table_sizes(node).total() < 1.01 * before
        swarm.close()

    virtual(program)

"""Chains that come without most of their old versions: who gets one, who confirms it, what is kept of it."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from p2prl.errors import PeerError, Unreachable
from p2prl.runtime.clock import LoopClock
from p2prl.runtime.codec import ZERO_HASH
from p2prl.versions.restore import restore
from p2prl.versions.store import is_milestone
from p2prl.versions.sync.attestation import checkpoint_of
from p2prl.versions.transfer.recent_uploads import RecentUploads
from tests.unit.version_nodes import Node, Swarm
from tests.unit.versions.long_chain import lengthen
from tests.unit.versions.test_newcomer import until_it_follows
from tests.unit.versions.transfer.transfers import virtual

LENGTH = 300
RECENT = 150  # more than a node keeps in memory


def old_steps(node: Node) -> list[int]:
    tree = node.versions.tree
    steps = [tree.link(each).version.step for each in tree.ancestors(node.versions.head_id)]
    return [step for step in reversed(steps) if 0 < step < LENGTH - RECENT]


def test_a_newcomer_takes_milestones_and_has_them_after_a_restart(memory_path: Path) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        newcomer = swarm.node(1)
        await swarm.connect(newcomer)
        await lengthen(swarm.learner, LENGTH)
        await until_it_follows(newcomer, swarm.learner)
        milestones = [1, 2, 4, 8, 16, 32, 64, 128]
        assert old_steps(newcomer) == milestones and all(map(is_milestone, milestones))
        assert newcomer.versions.num_groups == swarm.learner.versions.num_groups
        swarm.network.crash(newcomer.context.me)
        again = swarm.node(1)
        restore(again.context, again.versions)
        assert again.versions.head == newcomer.versions.head and old_steps(again) == milestones
        swarm.close()

    virtual(program)


@pytest.mark.slow
def test_a_node_that_was_away_goes_on_from_its_newest_milestone(memory_path: Path) -> None:
    """The only other node joined late and can't give it the versions between."""

    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        away, latecomer = swarm.node(1), swarm.node(2)
        await swarm.connect(away, latecomer)
        await lengthen(swarm.learner, 70)
        await until_it_follows(away, swarm.learner)
        verified = set(away.versions.tree.ancestors(away.versions.head_id))
        swarm.learner.versions.uploads = RecentUploads()  # it no longer remembers what the node took
        await lengthen(swarm.learner, LENGTH)
        await until_it_follows(latecomer, swarm.learner)
        swarm.network.crash(swarm.learner.context.me)
        await until_it_follows(away, latecomer)
        assert old_steps(away) == [*range(1, 65), 128]
        assert len(verified & set(away.versions.tree.ancestors(away.versions.head_id)) - {ZERO_HASH}) == 64
        swarm.close()

    virtual(program)


@pytest.mark.slow
def test_a_chain_that_the_other_learners_do_not_have_is_refused(memory_path: Path) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16, num_learners=3)
        follower, liar, newcomer = swarm.node(1), swarm.node(2), swarm.node(3)
        await swarm.connect(follower, liar, newcomer)
        await lengthen(swarm.learner, LENGTH)
        await lengthen(liar, LENGTH + 50)
        await until_it_follows(follower, swarm.learner)
        newcomer.versions.prefer(swarm.learner.context.me)
        newcomer.versions.heard_of(liar.versions.head_id, liar.context.me)
        await until_it_follows(newcomer, swarm.learner)
        assert liar.versions.head_id not in newcomer.versions.tree
        swarm.close()

    virtual(program)


@pytest.mark.slow
@pytest.mark.parametrize("second", ["standby", "stranger", "standby on another chain"])
def test_a_checkpoint_that_leader_and_standby_signed_stands_in_for_their_answers(
    memory_path: Path, second: str
) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16, num_learners=2)
        leader, signer, holder, newcomer = nodes = swarm.learner, *map(swarm.node, (1, 2, 3))
        await swarm.connect(signer, holder)
        await lengthen(leader, LENGTH)
        await (lengthen(signer, LENGTH) if "another" in second else until_it_follows(signer, leader))
        await until_it_follows(holder, leader)
        for node in nodes:
            node.follower.manifests.chain_check.validators = lambda: {leader.context.me, signer.context.me}
        for node in (leader, signer):
            await node.follower.manifests.chain_check.sign_when_due()
        await asyncio.sleep(1)
        assert len(holder.versions.table.checkpoints()) == 2
        for node in (leader, signer):
            swarm.network.crash(node.context.me)
        await newcomer.context.transport.start()
        await newcomer.context.transport.join(holder.context.transport.addresses())
        newcomer.context.rosters.learners = leader.context.rosters.learners
        newcomer.context.rosters.may_learn = lambda peer: (
            peer in {leader.context.me, second != "stranger" and signer.context.me}
        )
        if second == "standby":
            await until_it_follows(newcomer, holder)
        else:
            with pytest.raises(Unreachable, match="too few have signed"):
                await newcomer.follower.manifests.fetch(holder.versions.head_id, (holder.context.me,))
        swarm.close()

    virtual(program)


@pytest.mark.parametrize("base_step", [0, 10])
def test_a_checkpoint_covers_the_first_version_of_a_recipe(base_step: int) -> None:
    chain = {step: bytes([step]) * 32 for step in range(base_step + 1, 41)}
    forged = chain | {base_step + 1: b"x" * 32}
    thinned = {step: chain[step] for step in chain if step == 40 or is_milestone(step, base_step)}
    assert checkpoint_of(thinned, 40, base_step) == checkpoint_of(chain, 40, base_step)
    assert checkpoint_of(forged, 40, base_step) != checkpoint_of(chain, 40, base_step)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fork_step", "has_rested", "author_leads", "num_learners", "is_taken"),
    [
        pytest.param(20, True, True, 4, True, id="the leader has trained on"),
        pytest.param(20, True, False, 3, True, id="all other learners were away"),
        pytest.param(15, True, True, 4, True, id="a short fork has crossed a milestone"),
        pytest.param(20, True, False, 4, True, id="a learner is offline"),
        pytest.param(20, True, False, 5, False, id="a forger confirms itself while a learner is online and silent"),
        pytest.param(3, True, True, 3, False, id="a forger rewrites settled history"),
        pytest.param(20, False, True, 3, False, id="a forger claims to be far ahead of current learners"),
    ],
)
def test_what_lagging_learners_say_of_a_long_chain(
    memory_path, monkeypatch, fork_step, has_rested, author_leads, num_learners, is_taken
):
    monkeypatch.setattr("p2prl.versions.sync.follower.MAX_WHOLE", 0)

    async def program():
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16, num_learners=num_learners)
        lagging, returning, author = swarm.learner, swarm.node(1), swarm.node(2)
        await swarm.connect(returning, author)
        await lengthen(lagging, fork_step, step_s=30)
        await until_it_follows(author, lagging)
        await lengthen(lagging, 20, step_s=30)
        await until_it_follows(returning, lagging)
        await lengthen(author, 150, step_s=30 * has_rested)
        returning.versions.prefer((author if author_leads else lagging).context.me)
        online = (author, lagging, swarm.node(4)) if num_learners == 5 else (author, lagging)
        with contextlib.nullcontext() if is_taken else pytest.raises(PeerError):
            await returning.follower.manifests.fetch(author.versions.head_id, tuple(each.context.me for each in online))
        assert (author.versions.head_id in returning.versions.tree) == is_taken
        swarm.close()

    virtual(program)

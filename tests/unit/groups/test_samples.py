"""Answers for people to read: from the learners' samples, or from the leader by way of any other node."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from p2prl.core.pause import Pause
from p2prl.environments.display import cut_middle
from p2prl.groups.table import SAMPLE
from tests.sim.life import Life, Place
from tests.sim.scenarios import Learning, Pace
from tests.unit.groups.nodes import three_nodes


async def read(life: Life, order: str = "newest", step: int | None = None, peer: str = "", task: str = "", limit=5):
    assert life.loops.samples is not None
    return await life.loops.samples.read(order, step, peer, task, limit)


@pytest.mark.slow
def test_every_node_shows_what_the_model_learned_from(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        leader = next(life for life in lives if life.stores.leadership.leads)
        follower = next(life for life in lives if not life.stores.leadership.stands_by())
        for life in (leader, follower):
            found = await read(life)
            assert (found.source, found.note, len(found.groups)) == (leader.context.me, "", 5)
            for shown in (group.shown for group in found.groups):
                right = str(sum(map(int, shown.prompt.removesuffix("=").split("+"))))[::-1]
                for answer in shown.answers:
                    assert (answer.reward == 1.0) == (answer.turns[0].text == right)
            newest = found.groups[0]
            assert newest.step == max(group.step for group in found.groups) > 0
            everything = (await read(life, "best", limit=SAMPLE)).groups
            assert {group.name for group in everything} == {"node 0", "node 1", "node 2"}
            rewards = [group.reward_mean for group in everything]
            assert rewards == sorted(rewards, reverse=True)

            assert {group.step for group in (await read(life, step=newest.step)).groups} == {newest.step}
            assert {group.name for group in (await read(life, peer="node 1")).groups} == {"node 1"}
            assert newest in (await read(life, task=newest.shown.prompt)).groups
            missed = await read(life, task="no such words")
            assert missed.groups == () and "0 found among" in missed.note
            for text in {answer.turns[0].text for answer in newest.shown.answers}:
                assert newest in (await read(life, step=newest.step, task=text, limit=SAMPLE)).groups
            assert "no peers" in (await read(life, peer="nobody")).note
            assert "3 peers" in (await read(life, peer="node")).note

        await leader.kill()
        found = await read(follower)
        assert "did not answer" in found.note and {group.maker for group in found.groups} == {follower.context.me}

    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check)


@pytest.mark.slow
def test_a_former_leader_shows_what_the_new_one_never_had(memory_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(Pause, "uploads", True)  # it asks the virtual clock, which threads can't read

    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        former = next(life for life in lives if life.stores.leadership.leads)
        before = (await read(former, "worst", limit=SAMPLE)).groups
        for life in [life for life in lives if life.stores.leadership.stands_by()]:  # the third has only its own groups
            life.context.pause.pause("")
        await asyncio.sleep(30)  # virtual seconds
        leader = next(life for life in lives if life.stores.leadership.leads)
        assert leader is not former
        old = next(group for group in before if group.maker != leader.context.me)
        assert old in (await read(former, step=old.step, limit=SAMPLE)).groups
        earlier, shown, later = [(await read(life)).groups for life in (leader, former, leader)]  # it trains meanwhile
        assert shown in (earlier, later), "the newest ones are the leader's"
        rewards = [group.reward_mean for group in (await read(former, "worst", limit=SAMPLE)).groups]
        assert rewards == sorted(rewards) and len(rewards) == SAMPLE

    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check)


def test_the_middle_of_a_long_text_is_left_out() -> None:
    assert cut_middle("x" * 10, 10) == "x" * 10
    assert cut_middle("a" * 50 + "b" * 50, 20) == "a" * 10 + "\n[... 80 characters ...]\n" + "b" * 10

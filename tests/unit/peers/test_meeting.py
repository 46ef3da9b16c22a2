"""Consent to the IPFS network, the swarm's secret, and the loop that follows both, with the simulator's stand-in."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.recipes import plain_recipe
from p2prl import config, recipe
from p2prl.config import NodeConfig
from p2prl.errors import ConfigError
from p2prl.peers import meeting_loop
from p2prl.peers.meeting import consent, keep_secret, known_secret, meeting_for, save_consent
from p2prl.peers.meeting_loop import MeetingLoop
from p2prl.runtime.paths import Home
from tests.factories import identity

FRIENDS, TEXT = plain_recipe("addition")
PUBLIC = recipe.parse(TEXT.replace("[learner]", f'[learner]\nfounder = "{identity(0).peer_id}"'), "x")


def settings(**swarm: object) -> NodeConfig:
    return NodeConfig.model_validate({"swarm": swarm})


@pytest.mark.parametrize(
    ("swarm", "answer", "expected"),
    [
        ({}, None, None),
        ({}, True, True),
        ({}, False, False),
        ({"ipfs": True}, False, True),
        ({"ipfs": False}, True, False),
        ({"ipfs": True, "host": "127.0.0.1"}, True, False),
        ({"ipfs": True, "address": "relay"}, True, False),
    ],
)
def test_ipfs_is_off_until_the_owner_agrees(tmp_path: Path, swarm: dict, answer, expected) -> None:
    home = Home.locate(tmp_path)
    if answer is not None:
        save_consent(home, answer)
    assert consent(home, settings(**swarm)) is expected
    assert (meeting_for(home, settings(**swarm), bytes(16)) is not None) == bool(expected)


@pytest.mark.parametrize("override", ["swarm.ipfs=maybe", "swarm.ipfs=1", "swarm.ipfs_bootstrap=['example.org']"])
def test_a_wrong_setting_is_refused(tmp_path: Path, override: str) -> None:
    with pytest.raises(ConfigError, match="use "):
        config.load(tmp_path / "none.toml", {}, [override])


def test_friends_have_a_random_secret_and_a_public_swarm_one_that_follows_from_its_id(tmp_path: Path) -> None:
    one, other = Home.locate(tmp_path / "one"), Home.locate(tmp_path / "other")
    assert known_secret(one, FRIENDS) == b""
    assert keep_secret(one, FRIENDS) == known_secret(one, FRIENDS) != keep_secret(other, FRIENDS)
    assert known_secret(one, PUBLIC) == known_secret(other, PUBLIC) != b""


async def test_nodes_meet_once_both_agree_and_share_the_secret(open_node_stores, monkeypatch) -> None:
    monkeypatch.setattr(meeting_loop, "ROUND_S", 0.0)
    stores = open_node_stores()
    context = stores.context
    await context.transport.start()
    loop = MeetingLoop(context, stores.peers)
    await loop.follow_consent()
    assert (loop.state, loop.meeting, known_secret(context.home, context.recipe)) == ("undecided", None, b"")
    save_consent(context.home, True)
    await loop.follow_consent()
    assert loop.state == "announced" and loop.meeting and loop.meeting.is_among_friends
    network = context.transport._inner._network
    for name, secret in (("friend", loop.meeting.secret), ("stranger", bytes(16))):
        other = network.transport(name)
        await other.start()
        await other.use_meeting(meeting_loop.Meeting(secret=secret, bootstrap=(), announces=True))
    meet, has_met = context.transport.meet, asyncio.Event()

    async def watched_meet():
        reports = await meet()
        has_met.set()
        return reports

    context.transport.meet = watched_meet
    searching = asyncio.create_task(loop.search())
    await has_met.wait()
    searching.cancel()
    assert await context.transport.peers() == {"friend"}
    save_consent(context.home, False)
    await loop.follow_consent()
    assert loop.state == "off" and await context.transport.meet() == []

"""Real nodes in a public swarm: volunteers become helpers, one of them cheats, and those that are not needed rest."""

import json
import statistics
import sys
import time

import pytest

from benchmarks.traffic.idle_nodes import moved
from p2prl.allocation.gradients import FORCE_SHARING
from p2prl.peers.record_exchange import RENEW_S
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_chaos import chain_of
from tests.e2e.test_founder import p2prl

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]
PATIENCE_S = 600
# This is the whole daemon, but it computes its gradients for the opposite rewards.
CHEAT = """
from msgspec.structs import replace
from p2prl.cli.main import main
from p2prl.learner.committee.member import CommitteeMember

honest = CommitteeMember.fetch

async def fetch(*args):
    return tuple(
        replace(group, trajectories=tuple(replace(each, reward=1 - each.reward) for each in group.trajectories))
        for group in await honest(*args)
    )

CommitteeMember.fetch = fetch
main()
"""
# This leader calls nobody, and its steps take as long as a real model's. The pace of versions decides that of gossip.
SLOW_AND_ALONE = """
import asyncio
from p2prl.allocation import shifts
from p2prl.cli.main import main
from p2prl.learner.loop import LearnerLoop

train = LearnerLoop._train

async def train_slowly(*args):
    await asyncio.sleep(30)
    return await train(*args)

LearnerLoop._train = train_slowly
shifts.NUM_FIRST_NEW = 0
shifts.Shifts._call = lambda self, is_suited: False
main()
"""


def found(make_node, tmp_path, settings, **options):
    founder = make_node("founder")
    p2prl(founder.home, "swarm", "create", write_recipe(tmp_path, settings, name="draft"), "--name", "sums")
    founder.start(recipe="sums", **options)
    founder.wait(founder.step, "first version")
    return founder, json.loads(p2prl(founder.home, "--json", "invite"))["invite"]


def test_58_three_helpers_share_the_steps_of_eight_nodes_and_a_cheater_is_barred(monkeypatch, make_node, tmp_path):
    monkeypatch.setenv(FORCE_SHARING, "1")
    founder, invite = found(make_node, tmp_path, {"learner.committee": 8, "learner.part_share": 1.0})
    workers = [make_node(f"worker{number}").start(recipe=invite) for number in range(3)]
    helpers = [make_node(f"helper{number}").start(recipe=invite) for number in range(3)]
    cheater = make_node("cheater").start(recipe=invite, launcher=(sys.executable, "-c", CHEAT))
    volunteers = [*workers, *helpers, cheater]
    for node in volunteers:
        node.wait(lambda node=node: node.status().get("swarm", {}).get("leader"), "leader", PATIENCE_S)
    ids = {node: node.status()["node"]["peer_id"] for node in (founder, *volunteers)}

    def states():
        rows = json.loads(p2prl(founder.home, "--json", "swarm", "helpers"))["helpers"]
        return {row["peer_id"]: row["state"] for row in rows}

    def has_shared_step(after):
        wanted = {ids[node] for node in (founder, *helpers)}
        return any(
            {part.member for part in each.parts} == wanted for each in chain_of(founder) if each.version.step > after
        )

    for node in (*helpers, cheater):
        p2prl(node.home, "limits", "--helper", "yes")
    founder.wait(lambda: len(states()) == 4, "four offers", PATIENCE_S)
    p2prl(founder.home, "swarm", "accept", "--all")
    founder.wait(lambda: states()[ids[cheater]] == "barred", "bar", PATIENCE_S)
    founder.wait(lambda: has_shared_step(founder.step() - 3), "step of three helpers", PATIENCE_S)
    founder.wait(lambda: all(node.status()["given"]["helper"] == "accepted" for node in helpers), "list at the helpers")

    step = founder.step()
    assert founder.end() == 0
    helpers[0].wait(lambda: all(node.status()["swarm"]["no_leader"] for node in volunteers), "absence", PATIENCE_S)
    founder.start(recipe="sums")
    founder.wait(lambda: has_shared_step(step + 2), "shared step after the return", PATIENCE_S)
    assert states() == {ids[node]: "barred" if node is cheater else "accepted" for node in (*helpers, cheater)}
    p2prl(founder.home, "swarm", "revoke", ids[cheater])
    founder.wait(lambda: "false_gradients" not in founder.health(), "end of the notice", PATIENCE_S)
    founder.wait(lambda: all(node.status()["given"]["run_groups"] for node in workers), "work of all", PATIENCE_S)
    training = founder.status()["training"]
    chain = chain_of(founder)
    forged = [each.version.step for each in chain if ids[cheater] in {part.member for part in each.parts}]
    print(f"{len(chain)} versions, reward {training['reward_first']} to {training['reward_last']}; cheater in {forged}")
    assert training["reward_last"] > training["reward_first"] and {each.learner for each in chain} == {ids[founder]}
    assert {peer for each in chain for peer in each.strikes} == {ids[cheater]}
    assert not [node.log for node in (founder, *volunteers) if "Traceback" in node.log]


@pytest.mark.needs("ip")
def test_a_resting_node_moves_less_than_150_megabytes_a_day_at_two_versions_a_minute(make_node, tmp_path):
    founder, invite = found(make_node, tmp_path, {}, launcher=(sys.executable, "-c", SLOW_AND_ALONE))
    volunteers = [make_node(f"volunteer{number}").start(recipe=invite) for number in range(11)]
    for node in volunteers:
        node.wait(
            lambda node=node: "not_needed" in node.status().get("state", {}).get("reasons", ()), "rest", PATIENCE_S
        )
    time.sleep(180)  # A new node searches for peers for some minutes.
    step, began = founder.step(), time.monotonic()
    before = [moved(node.process.pid)[0] for node in volunteers]
    time.sleep(RENEW_S)  # Each node renews its record once in this time, and all began together.
    num_bytes = [moved(node.process.pid)[0] - first for node, first in zip(volunteers, before, strict=True)]
    daily_mb = [each / (time.monotonic() - began) * 86400 / 1e6 for each in num_bytes]
    print(
        f"{founder.step() - step} versions; MB a day: median {statistics.median(daily_mb):.0f}, most {max(daily_mb):.0f}"
    )
    assert founder.step() > step and statistics.median(daily_mb) < 150

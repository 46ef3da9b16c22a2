"""The curve of the whole run, from the chain of versions."""

import math
from collections import Counter
from pathlib import Path

import pytest

from p2prl.node import curve
from p2prl.node.status import status
from p2prl.node.status.credit import Shares
from p2prl.node.status.peer_rows import peer_rows
from p2prl.recipe.sections import EvalSection
from p2prl.versions.chain.credit import step_row
from p2prl.versions.chain.tree import first_last_rewards
from tests.sim.life import Life, Place
from tests.sim.scenarios import Learning, Pace
from tests.unit.groups.nodes import three_nodes


def test_a_node_shows_the_run_from_its_first_step_in_few_points(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        stores = next(life.stores for life in lives if life.stores.leadership.leads)
        versions, newest = stores.versions, stores.evaluation.results.newest
        rewards = {row.step: row.reward_mean for row in (step_row(each) for _, each in versions.history())}
        assert newest is not None and stores.evaluation.results.base is not None and len(rewards) > 8
        scores = {row.step: row.reward for row in status.weights_report(stores).versions}
        assert scores[newest.step] == newest.score.reward
        own = next(life for life in lives if life.stores is stores).status()
        peers = list(peer_rows(stores))
        assert own.given.use == "used" and own.given.share + sum(peer.share for peer in peers) == pytest.approx(1)
        heads = [(-math.inf, 1000), (math.inf, 2000)]  # the second came after the peers' last reports
        assert {peer.step + peer.behind for peer in peer_rows(stores, heads)} == {1000}
        chain = [manifest for _, manifest in versions.history()][::-1]  # as the public page reads it
        assert first_last_rewards(chain, reversed(chain)) == (own.training.reward_first, own.training.reward_last)
        assert Shares(reversed(chain)).of(stores.context.me) == own.given.share
        assert own.given.share_steps == len(chain) < 32
        for most in (256, 4):
            monkeypatch.setattr(curve, "MAX_POINTS", most)
            found = curve.plotted(stores.evaluation.curves(), stores.evaluation.results.base)
            points = {step: value for step, value in zip(found["t"], found["reward"], strict=True) if value is not None}
            assert points.items() <= rewards.items() and {1, max(rewards)} <= points.keys()
            assert len(points) <= most + 1 + sum(each is not None for each in found["eval_reward"]) and (
                most == 4 or points == rewards
            )
            assert found["eval_reward"][found["t"].index(newest.step)] == newest.score.reward
            assert set(found["eval_base"]) == {stores.evaluation.results.base.reward}

    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check, EvalSection(prompts=4, every=3))

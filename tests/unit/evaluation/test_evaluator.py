"""Three nodes share the work of trying versions, and the leader's manifests tell all what came out."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from p2prl.errors import BadRecord
from p2prl.evaluation.best import UNSCORED, find_best, keep_if_best
from p2prl.evaluation.loops.evaluator import Evaluator, ScoreReport
from p2prl.evaluation.results import scores_by_step
from p2prl.node.stores import Stores
from p2prl.recipe.sections import EvalSection, MixMember
from p2prl.records import Roster
from p2prl.runtime import codec
from tests import factories
from tests.sim.life import Life, Place
from tests.sim.scenarios import Learning, Pace
from tests.unit.groups.nodes import three_nodes


def test_several_nodes_try_a_version(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        async with asyncio.timeout(20):  # the scores of the newest evaluated version may be on their way
            while any(life.stores.evaluation.results.newest.num_nodes < 3 for life in lives):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        for evaluations in (life.stores.evaluation.results for life in lives):
            assert evaluations.newest is not None
            assert evaluations.newest.num_nodes == 3 and evaluations.newest.step % 5 == 0
            assert None not in evaluations.newest.score.sets and evaluations.base is not None
        assert sum(heard[source, "score"] for source, kind in heard if kind == "score") >= 2

    rule = EvalSection(prompts=4, every=5, sets=(MixMember(name="addition"),))
    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check, rule)


async def test_a_false_report_is_its_senders_fault(stores: Stores) -> None:
    evaluator, peer = (
        Evaluator(stores.context, stores.peers, stores.versions, stores.leadership, stores.evaluation),
        factories.identity(1).peer_id,
    )
    for rewards in ((float("nan"),), (2.0,), ()):
        with pytest.raises(BadRecord):
            await evaluator._on_score(peer, codec.encode(ScoreReport(stores.versions.base, rewards, 0.0)))
    await evaluator._on_score(peer, codec.encode(ScoreReport(factories.version(3), (0.5,), 0.0)))
    assert stores.evaluation.results.newest is None, "of a version that is not on the chain"
    await evaluator._on_score(peer, codec.encode(ScoreReport(stores.versions.base, (0.5,), 0.0)))
    assert stores.evaluation.results.newest is not None


async def test_in_a_large_swarm_few_nodes_try_a_version_though_each_knows_few_others(stores: Stores) -> None:
    evaluator = Evaluator(stores.context, stores.peers, stores.versions, stores.leadership, stores.evaluation)
    stores.peers.directory_counted(1000)
    wanted = stores.context.recipe.eval.nodes
    num_chosen = sum(evaluator._is_chosen(factories.version(step)) for step in range(10_000))
    assert 0.5 * wanted < num_chosen / 10 < 2 * wanted


@pytest.mark.slow
def test_a_leader_that_evaluates_nothing_keeps_the_best_and_resting_nodes_are_passed_over(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    due = Evaluator.due
    monkeypatch.setattr(Evaluator, "due", lambda self: None if self._leadership.leads else due(self))

    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        resting, _, leader = sorted(lives, key=lambda life: life.stores.leadership.leads)
        versions, scores = leader.stores.versions, dict[int, float]()
        resting.context.pause.pause("")
        await asyncio.sleep(15)
        first = versions.head.step // 5 * 5 + 5
        while versions.head.step < first + 30:
            await asyncio.sleep(1)
            scores |= scores_by_step(manifest for _, manifest in versions.history())
        assert scores.keys() >= set(range(first, first + 30, 5))
        best = find_best(leader.context.home.states)
        assert best is not None and best.reward >= round(max(scores[step] for step in scores if step), 4)

        await leader.kill()
        place = lives.index(leader)
        lives[place] = Life(leader.world, places[place], ())
        assert lives[place].stores.evaluation.results.newest is not None, "the score outlives a restart"

    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check, EvalSection(prompts=4, every=5, nodes=1))


def test_one_lucky_score_does_not_replace_the_best_version(tmp_path: Path) -> None:
    (weights := tmp_path / "weights").touch()
    for step, reward, is_final, best, num_files in (
        (5, 0.8, True, 5, 1),
        (10, UNSCORED, False, 5, 2),
        (10, 0.9, False, 10, 2),
        (10, 0.7, True, 5, 1),
        (15, 0.6, False, 5, 2),
        (15, 0.85, False, 15, 2),
        (20, UNSCORED, False, 15, 2),
    ):
        keep_if_best(tmp_path, factories.version(step), weights, reward, is_final)
        found = find_best(tmp_path)
        assert found and (found.version.step, len(list(tmp_path.glob("best-*")))) == (best, num_files)


def test_a_version_that_the_founder_took_back_is_not_the_best(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        context, versions = lives[0].context, lives[0].stores.versions
        assert find_best(context.home.states) is not None
        monkeypatch.setattr(context.rosters, "newest", Roster(1, (), since=1))
        versions.apply_roster()
        versions.adopt(bytes(32))
        assert find_best(context.home.states) is None and versions.state_path(versions.head).exists()

    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check, EvalSection(prompts=4, every=5))

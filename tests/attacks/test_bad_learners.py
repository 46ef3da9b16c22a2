"""A learner that the founder named, or a thief with its key, publishes bad weights: two other learners stop it.

The numbers are those of the attacks in README.md.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from pathlib import Path

import pytest

from p2prl.evaluation.loops.cross_check import CONCLUSIVE_AFTER, PUBLISH_EVERY_S, STOPPED
from p2prl.evaluation.loops.evaluator import ScoreReport
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.evaluation.scores import Head, Measurement, Scores
from p2prl.groups.prompt_assignment import Numbers
from p2prl.recipe.sections import EvalSection
from p2prl.records import Completion, Sampling, Segment, Version
from p2prl.rollout.engine import Between, Drawn, nothing_between
from p2prl.runtime import codec
from p2prl.trust import store
from tests.attacks.siege import TIME_S, Siege, besieged, trains_on
from tests.sim.life import Life, Place
from tests.sim.scripted_engine import END_ID, ScriptedEngine, stamped
from tests.sim.scripted_ports import read_version

SCORED = EvalSection(prompts=16, every=2, nodes=0)  # As in a large swarm, no learner is drawn to evaluate.


@pytest.fixture(autouse=True)
def no_recoveries(monkeypatch):
    """An honest leader undoes a first collapse without blame (`tests/unit/sim/test_collapses.py`). A thief would not."""
    monkeypatch.setattr(CollapseRecovery, "_suspicion", lambda *_: None)


class Tasting(ScriptedEngine):
    """Answers nothing with weights that `Siege.publish_alone` made, or that were made from them."""

    is_noise = False
    tells = True

    def load(self, weights: Path, version: Version) -> None:
        super().load(weights, version)
        data = read_version(weights)
        ((block, _),) = Counter(data[place : place + 32] for place in range(0, len(data), 32)).most_common(1)
        self.is_noise = block != bytes(32)

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        between: Between = nothing_between,
        numbers: Sequence[Numbers] = (),
    ) -> Drawn:
        if not (self.is_noise and self.tells):
            return super().generate(prompts, num_answers, sampling, seed, between, numbers)
        assert self.version is not None
        nothing = Completion((END_ID,), bytes(4), (Segment(0, 1),), "stop")
        return stamped([[nothing] * num_answers for _ in prompts], self.version, self.version)


def tasting() -> dict[int, Callable[[], ScriptedEngine]]:
    engines = {number: Tasting() for number in range(5)}
    return {number: partial(engines.__getitem__, number) for number in engines}


async def attacked(siege: Siege, lies: bool = False) -> tuple[Life, bytes, bytes]:
    """Let the leader publish noise once its standby agrees on a version. Return the leader, the noise, that version."""
    standby = await agreeing(siege)
    thief = siege.leader()
    assert thief is not None and standby.agreed is not None
    good = standby.agreed.head.manifest_id
    if lies:
        number = next(place.number for place in siege.places if place.life is thief)
        engine = siege.engines[number]()
        assert isinstance(engine, Tasting)
        engine.tells = False
    evil = siege.publish_alone(thief)
    await siege.claim(thief, 3)
    await siege.until(lambda: siege.are_on(evil) == len(siege.lives), 30)  # it is a learner: all believe it
    return thief, evil, good


async def agreeing(siege: Siege) -> Scores:
    """Wait until a learner that does not lead has agreed on a trained version."""
    found: list[Scores] = []

    def look() -> list[Scores]:
        others = (life for life in siege.lives if life.context.can_learn and not life.stores.leadership.leads)
        found.extend(life.stores.evaluation.scores for life in others)
        found[:] = [scores for scores in found if scores.agreed and scores.agreed.head.version.step]
        return found

    await siege.until(look, 60)
    return found[0]


@pytest.mark.slow
@pytest.mark.parametrize("lies", [False, True], ids=["11, noise", "12, and lies about its reward"])
def test_11_and_12_a_learner_that_publishes_noise_is_stopped_by_two_others(memory_path: Path, lies: bool) -> None:
    @besieged(learners=(0, 1, 2), scored=SCORED, engines=tasting())
    async def attack(siege: Siege) -> None:
        thief, evil, good = await attacked(siege, lies)
        honest = [life for life in siege.lives if life is not thief]
        await siege.until(lambda: not siege.are_on(evil, honest), 120)
        await siege.until(lambda: siege.are_on(good, honest) == len(honest), 30)
        await trains_on(siege)
        await siege.kill(siege.life(4))
        restarted = siege.start(4)
        assert not any(life.context.rosters.may_learn(thief.context.me) for life in siege.lives)
        await siege.kill(next(life for life in siege.lives[:3] if life is not thief))  # a judge is gone
        siege.places.append(Place(siege.world, len(siege.places)))
        newcomer = siege.start(len(siege.places) - 1)
        await siege.until(lambda: siege.are_on(good, [newcomer]) and not siege.are_on(evil, [newcomer]), 60)
        honest = [life for life in siege.lives if life is not thief]
        alive = next(place.number for place in siege.places if place.life is honest[0])
        siege.sign(alive, until=siege.clock.unix() + TIME_S)  # a renewal does not bring it back
        await siege.until(lambda: all(life.context.rosters.number == 2 for life in siege.lives), 30)
        assert not siege.are_on(evil, honest) and not siege.life(3).context.rosters.may_learn(thief.context.me)
        assert "stopped_learner" in siege.life(3).context.log.notices
        siege.sign(alive, add=[thief.context.me], until=siege.clock.unix() + TIME_S, go_on_from=good)
        await siege.until(lambda: restarted.context.rosters.may_learn(thief.context.me), 30)

    attack(memory_path)


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True], ids=["stays", "restarts after the noise"])
def test_the_last_good_version_is_a_recent_one_whatever_the_third_learner_does(memory_path, monkeypatch, restarts):
    monkeypatch.setattr("tests.sim.scripted_engine.quality", lambda step: min(0.95, 0.03 + 0.1 * step))

    @besieged(num_nodes=3, learners=(0, 1, 2), scored=SCORED, engines=tasting())
    async def attack(siege: Siege) -> None:
        await siege.until(lambda: siege.life(0).stores.versions.head.step >= 16, 120)
        thief = siege.leader()
        others = (number for number in range(3) if siege.life(number) is not thief)
        third, standby = sorted(others, key=lambda number: siege.life(number).stores.leadership.stands_by())
        last_good = thief.stores.versions.head.step
        if restarts:
            await siege.kill(siege.life(third))
        siege.publish_alone(thief)
        await siege.claim(thief)
        witness = siege.life(standby)
        if restarts:
            scores = siege.start(third).stores.evaluation.scores
            await siege.until(lambda: scores.agreed, 60)
            await asyncio.sleep(2 * PUBLISH_EVERY_S)
            step = witness.stores.evaluation.scores.preferred.step
        else:
            await siege.until(lambda: STOPPED in witness.context.log.notices, 60)
            step = int(witness.context.log.notices[STOPPED].fix.split()[-1])
        assert last_good - 4 * SCORED.every <= step <= last_good

    attack(memory_path)


@pytest.mark.slow
@besieged(scored=SCORED, engines=tasting())
async def test_one_other_learner_stops_nobody_but_warns_all(siege: Siege) -> None:
    thief, evil, _ = await attacked(siege)
    await siege.until(lambda: all("doubtful_versions" in life.context.log.notices for life in siege.lives), 120)
    await asyncio.sleep(10)
    assert siege.are_on(evil) == len(siege.lives) and siege.life(2).context.rosters.may_learn(thief.context.me)
    await trains_on(siege)
    good = siege.life(2).stores.evaluation.scores.preferred
    assert good is not None and good.step < siege.life(2).stores.versions.tree.link(evil).version.step
    siege.places.append(Place(siege.world, len(siege.places)))
    joiner = siege.start(len(siege.places) - 1).stores.versions
    await siege.until(lambda: joiner.head.step and joiner.has_state(good), 40)
    await trains_on(siege)
    assert joiner.has_state(good), "kept for export"


@pytest.mark.slow
def test_31_false_scores_of_members_make_no_learner_doubtful(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "NEW_GROUPS", 0)  # these members have earned their standing

    @besieged(learners=(0, 1, 2), scored=SCORED, engines=tasting())
    async def attack(siege: Siege) -> None:
        await agreeing(siege)
        keys = [await siege.stranger(number) for number in range(5)]
        for _ in range(60):
            leader = siege.leader() or siege.life(0)
            tree = leader.stores.versions.tree
            chain = [tree.link(each).version for each in islice(tree.ancestors(leader.stores.versions.head_id), 2)]
            for version in [each for each in chain if each.step % SCORED.every == 0]:
                for _, transport in keys:
                    await transport.call(leader.context.me, "score", codec.encode(ScoreReport(version, (0.0,), 0.0)))
            await asyncio.sleep(0.5)
        assert not any("doubtful_versions" in life.context.log.notices for life in siege.lives)
        assert all(siege.life(3).context.rosters.may_learn(place.peer) for place in siege.places[:3])

    attack(memory_path)


def test_32_false_scores_of_another_learners_versions_make_their_publisher_doubtful() -> None:
    thief, scores = "thief", Scores(1, 64)
    for step in (1, 2, 3):
        made = Head(bytes([step]) * 32, Version(1, step, bytes(32)), "honest")
        scores.measured(made, Measurement(0.6, 0.03, step))
        scores.published(Measurement(0.1, 1e9, step), thief)  # nor does a huge error excuse it
    assert [doubted.head.learner for doubted in scores.suspects] == [thief] * 3


@pytest.mark.slow
@besieged(learners=(0, 1, 2), scored=EvalSection(prompts=16, every=5), engines=tasting())
async def test_33_who_publishes_noise_and_hands_over_at_once_is_to_blame(siege: Siege) -> None:
    """The noise comes between two versions that all score, and an honest learner goes on from it."""
    await agreeing(siege)
    thief = siege.leader()
    assert thief is not None
    await siege.until(lambda: thief.stores.versions.head.step % 5 == 1, 60)
    siege.publish_alone(thief)
    await siege.claim(thief, 1)
    await siege.kill(thief)
    seen = [life.stores.evaluation.scores for life in siege.lives[:2]]  # one of them leads now, the other judges
    await siege.until(lambda: any(len(scores.suspects) >= CONCLUSIVE_AFTER for scores in seen), 120)
    assert {scores.suspects[0].head.learner for scores in seen if scores.suspects} == {thief.context.me}
    assert all(siege.lives[-1].context.rosters.may_learn(life.context.me) for life in siege.lives[:2])

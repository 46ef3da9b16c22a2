"""The answers of two versions side by side."""

import math
from collections import Counter
from itertools import pairwise
from pathlib import Path

from p2prl.environments.display import DecodedCompletion, DecodedGroup
from p2prl.groups.eval_samples import MAX_VERSIONS, Evaluated, read_evaluated, write_evaluated
from p2prl.recipe.sections import EvalSection
from tests import factories
from tests.sim.life import Life, Place
from tests.sim.scenarios import Learning, Pace
from tests.unit.groups.nodes import three_nodes

MAKER = factories.identity().peer_id


def test_every_node_shows_what_the_leader_alone_evaluated(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        for life in lives:
            answers = life.loops.samples
            assert answers is not None
            found = await answers.compare(10, 5, "", 2)
            assert ([group.step for group in found.groups], found.note) == ([5, 10, 5, 10], "")
            prompts = [group.shown.prompt for group in found.groups]
            assert prompts[0] == prompts[1] != prompts[2] == prompts[3]
            near = await answers.compare(9, 6, prompts[2], 8)
            assert near.groups == found.groups[2:] and "nearest" in near.note
            assert (await answers.compare(5, 6, "", 8)).groups == ()
            assert life.stores.groups.refused_here == {}
            assert all(life.stores.versions.age_of(row.version) is not None for row in life.stores.groups.to_train())

    rule = EvalSection(prompts=4, every=5, nodes=0)
    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check, rule)


def test_kept_versions_are_spread_over_the_run(memory_path: Path) -> None:
    for step in range(200):
        write_evaluated(memory_path, Evaluated(factories.version(step), MAKER, "", 0.0, ()))
    steps = sorted(int(path.name) for path in memory_path.iterdir())
    assert (len(steps), steps[0], steps[-1]) == (MAX_VERSIONS, 0, 199)
    assert max(later - earlier for earlier, later in pairwise(steps)) <= 6
    (memory_path / "0").write_bytes(b"damaged")
    assert (found := read_evaluated(memory_path, 0)) and found.version.step == steps[1]


def test_false_groups_of_a_leader_are_not_shown() -> None:
    good, bad = (DecodedCompletion((), reward, "", 0, "stop") for reward in (0.5, math.nan))
    groups = tuple(DecodedGroup(0, "", answers) for answers in ((), (bad,), (good,) * 1000, (good,)))
    assert [each.shown for each in Evaluated(factories.BASE, MAKER, "", 0.0, groups).written()] == [groups[-1]]


def test_the_completions_of_a_warm_start_stay_beside_those_of_the_base_model(memory_path):
    for step in (0, 1, *range(20, 40 * MAX_VERSIONS, 20)):
        write_evaluated(memory_path, Evaluated(factories.version(step), MAKER, "", 0.0, ()), kept_step=1)
    assert [read_evaluated(memory_path, step).version.step for step in (0, 1)] == [0, 1]

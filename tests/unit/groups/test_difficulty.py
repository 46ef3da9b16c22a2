"""Solved prompts are drawn less, hard ones more and in larger groups, by a table that every peer can check."""

from collections import Counter
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.recipes import plain_recipe
from p2prl.environments.mixture import Mixture, period_of
from p2prl.environments.sources.addition import Addition
from p2prl.groups import admission
from p2prl.groups.difficulty import HARD, SOLVED, USUAL, Difficulty
from p2prl.groups.prompt_assignment import MAX_TICKETS
from p2prl.recipe.sections import EnvironmentSection, MixMember, SamplingSection
from p2prl.records import MAX_DIFFICULTY_BYTES
from p2prl.rollout.group_sampler import PromptChoice, next_batch
from p2prl.trainer.step_size import unsolved_share
from tests import factories
from tests.sim.life import Life, Place
from tests.sim.scenarios import Learning, Pace
from tests.unit.groups.nodes import three_nodes

SAMPLING = SamplingSection(group_size=2, max_new_tokens=5, by_difficulty=True, hard_group_size=4)
EVEN = plain_recipe("addition")[0]
RECIPE = EVEN.model_copy(update={"sampling": SAMPLING})


def draws(difficulty: Difficulty | None, num_prompts: int | None, count: int = 4000) -> tuple[PromptChoice, ...]:
    return next_batch("maker", factories.BASE, range(count), num_prompts, difficulty=difficulty)


def mix(*weights: float) -> EnvironmentSection:
    return EnvironmentSection(mix=tuple(MixMember(name="addition", weight=weight) for weight in weights))


def test_prompts_are_drawn_by_their_rewards_and_the_solved_share_stays_true() -> None:
    rewards = (1.0, 1.0), (1.0, 0.0), (0.0, 0.0)
    groups = [factories.group(prompt_index=index, rewards=each) for index, each in enumerate(rewards)]
    difficulty = Difficulty(RECIPE, 4, Difficulty(RECIPE, 4).after(groups))
    drawn = draws(difficulty, 4)
    found = Counter((each.prompt_index, each.num_completions) for each in drawn)
    wanted = {(0, 2): 1, (1, 2): 4, (2, 4): 8, (3, 2): 4}
    assert {key: 17 * count / len(drawn) for key, count in found.items()} == pytest.approx(wanted, rel=0.15)
    lowest = [(float(each.prompt_index == 0), difficulty.chance(each.prompt_index)) for each in drawn]
    assert unsolved_share(lowest, 1.0) == pytest.approx(0.75, abs=0.03)
    forgotten = difficulty.after([factories.group(prompt_index=0, rewards=(1.0, 0.0))])
    assert Difficulty(RECIPE, 4, forgotten).tickets(0) == USUAL


def test_a_mix_is_drawn_by_member() -> None:
    difficulty = Difficulty(RECIPE.model_copy(update={"environment": mix(8, 1)}), None, bytes([255, 1]))
    mixture = Mixture([Addition("solved"), Addition("hard")], [8, 1])
    drawn = [each.prompt_index for each in draws(difficulty, None)]
    found = Counter((mixture.member(index).version, difficulty.chance(index)) for index in drawn)
    assert found == pytest.approx({("solved", 9 / 16): 2000, ("hard", 9 / 2): 2000}, rel=0.06)


def test_a_finite_set_beside_evaluation_sets_has_a_table_by_prompt() -> None:
    finite = Addition("finite")
    finite.num_prompts = 3
    difficulty = Difficulty(RECIPE, period_of(Mixture([finite], [1], [finite])), bytes([255, 0, 1]))
    assert [difficulty.tickets(index) for index in (300, 301, 302)] == [SOLVED, USUAL, HARD]


def test_a_leader_cannot_turn_the_table_on() -> None:
    difficulty = Difficulty(EVEN, 2, bytes([255, 1]))
    assert [(difficulty.tickets(index), difficulty.chance(index)) for index in range(2)] == [(MAX_TICKETS, 1.0)] * 2


@given(st.binary(max_size=4), st.sampled_from([None, 1, 2, 3, 10**9]))
def test_any_table_is_bounded(table: bytes, period: int | None) -> None:
    difficulty = Difficulty(RECIPE, period, table)
    assert all(1 / 8 <= difficulty.chance(each.prompt_index) <= 8 for each in draws(difficulty, period, 3))
    assert len(difficulty.after([factories.group()])) <= MAX_DIFFICULTY_BYTES


@pytest.mark.parametrize(
    ("wanted", "size", "reason"), [(4, 4, ""), (2, 4, "wrong_size"), (4, 2, "wrong_size"), (None, 2, "unknown_version")]
)
def test_a_maker_cannot_choose_the_size_of_its_group(wanted: int | None, size: int, reason: str) -> None:
    group, known = factories.group(rewards=(1.0,) * size), factories.knowledge(group_size=lambda *_: wanted)
    rules = msgspec.structs.replace(factories.RULES, hard_group_size=4)
    assert admission.examine(group, bytes(32), group.worker, rules, known) == reason


def test_all_nodes_follow_the_tables(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        for life in lives:
            history = [manifest for _, manifest in life.stores.versions.history()]
            assert len({manifest.difficulty for manifest in history}) > 3
            made = {pair for each in history for pair in zip(each.workers, each.group_sizes, strict=True)}
            workers = Counter(size for _, size in made)
            assert workers.keys() == {2, 4} and min(workers.values()) > 1, "groups of both sizes passed admission"
            assert life.stores.groups.refused_here == {}
            assert not life.stores.groups.prompts.knows_difficulty(factories.version(3))

    three_nodes(memory_path, Pace(), Learning(groups_per_step=4), check, sampling=SAMPLING, environment=mix(*[1] * 64))

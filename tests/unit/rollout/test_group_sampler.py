"""Prompts become judged answers, over changes of version and as many turns as the environment wants."""

import asyncio
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.environments.conversation import TurnRules, split_turns, turn_lengths
from p2prl.environments.messages import ScoringItem, ScoringResult, TurnItem
from p2prl.errors import EngineError
from p2prl.groups import admission
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.chat.char_tokenizer import END_ID
from p2prl.recipe import Recipe, find
from p2prl.records import Completion, Prompt, Segment, Version
from p2prl.rollout import messages
from p2prl.rollout.group_sampler import Origin, PromptChoice, SampledBatch, SampledGroup, Sampler, make_group
from tests import factories
from tests.factories import completion, version

MAKER = factories.identity(0).peer_id


def conversing(max_turns: int = 4) -> Recipe:
    known, _ = find("addition")
    rules = {"max_turns": max_turns, "max_given_tokens": 12}
    return known.model_copy(update={"environment": known.environment.model_copy(update=rules)})


class Echo:
    """An environment that says the same thing `times` times, and judges everything alike."""

    def __init__(self, times: int) -> None:
        self.times = times
        self.asked: list[list[TurnItem]] = []

    async def prompts(self, indices: Sequence[int]) -> tuple[Prompt, ...]:
        return tuple(Prompt(index, "?", (5, 6)) for index in indices)

    async def turns(self, items: Sequence[TurnItem]) -> tuple[tuple[int, ...], ...]:
        self.asked.append(list(items))
        return tuple((7, 7) if len(item.runs) // 2 < self.times else () for item in items)

    async def score_items(self, items: Sequence[ScoringItem]) -> tuple[ScoringResult, ...]:
        return tuple(
            ScoringResult(True, (0.5,) * len(item.completions), ("",) * len(item.completions)) for item in items
        )


class Engine:
    """Begins each answer as `first` says and gives one token and an end to each further turn.

    Replies in `script` come first: an Outdated, "lose" for a reply without answers to the first prompt.
    """

    def __init__(self, first: Sequence[Completion], *script: Version | str, context: int = 100) -> None:
        self.ready = messages.Ready("scripted", context=context)
        self.version: Version | None = version(1)
        self.first, self.script = tuple(first), list(script)
        self.calls: list[tuple[Version, list[tuple[int, ...]], int, int]] = []
        self.numbers: list[list[Numbers]] = []

    async def generate(
        self,
        under: Version,
        prompts: list[tuple[int, ...]],
        num_answers: int,
        seed: int,
        numbers: Sequence[Numbers],
        images: Sequence,
    ) -> Any:
        self.calls.append((under, prompts, num_answers, seed))
        self.numbers.append(list(numbers))
        step = self.script.pop(0) if self.script else ""
        if isinstance(step, Version):
            return messages.Outdated(0, step)
        answers: list[tuple[Completion, ...]]
        answers = [self.first if num_answers > 1 else (completion(3, END_ID),) for _ in prompts]
        if step == "lose":
            answers[0] = ()
        num_later = max(part.version for each in self.first for part in each.segments)
        versions = (under, *map(version, range(9, 9 + num_later)))
        return messages.Generated(0, tuple(answers), versions, 2, 0.5)


async def draw(engine: Engine, environment: Echo, max_turns: int, count: int = 1) -> list[list[SampledGroup]]:
    """The groups of each batch."""

    def choose(under: Version, counters: Sequence[int]) -> Sequence[PromptChoice]:
        return [PromptChoice(counter, 100 * under.step + counter, b"key %d" % counter) for counter in counters]

    drawer = Sampler(engine, environment, conversing(max_turns))  # pyright: ignore[reportArgumentType]
    batches = [batch async for batch in drawer.sample(range(count), choose, 2, seed=9)]
    return [[group for group, _ in batch.groups] for batch in batches]


async def test_answers_go_on_until_the_environment_is_done() -> None:
    cut = completion(3, 3, finish_reason="length")
    engine, environment = Engine([completion(4, END_ID), cut]), Echo(times=2)
    (((group,)),) = await draw(engine, environment, max_turns=8)
    first, second = group.completions
    assert second == cut  # no end: the environment is not asked
    assert first.token_ids == (4, END_ID, 7, 7, 3, END_ID, 7, 7, 3, END_ID)
    assert [(part.version, part.num_tokens, part.drawn) for part in first.segments] == [
        (0, 2, True), (0, 2, False), (0, 2, True), (0, 2, False), (0, 2, True),
    ]  # fmt: skip
    assert first.logprobs == factories.logprobs(-0.5, -0.5, 0, 0, -0.5, -0.5, 0, 0, -0.5, -0.5)
    assert [call[1] for call in engine.calls] == [
        [(5, 6)],
        [(5, 6, 4, END_ID, 7, 7)],
        [(5, 6, 4, END_ID, 7, 7, 3, END_ID, 7, 7)],
    ]
    assert len({call[3] for call in engine.calls}) == 3, "each request has a seed of its own"
    assert engine.numbers == [[Numbers(b"key 0", 0, num_drawn)] for num_drawn in (0, 2, 4)]
    assert [len(items) for items in environment.asked] == [1, 1, 1]


async def test_the_environment_is_not_asked_after_the_last_turn() -> None:
    environment = Echo(times=9)
    ((group,),) = await draw(Engine([completion(4, END_ID)]), environment, max_turns=2)
    assert turn_lengths(group.completions[0].segments) == (2, 2, 2) and len(environment.asked) == 1
    await draw(Engine([completion(4, END_ID)]), environment, max_turns=1)
    assert len(environment.asked) == 1


async def test_first_turns_are_of_the_version_that_their_prompt_was_chosen_for() -> None:
    engine = Engine([completion()], version(2), "lose", version(3))
    batches = await draw(engine, Echo(times=0), max_turns=1, count=2)
    assert [[(group.choice.counter, group.prompt.index) for group in groups] for groups in batches] == [
        [(1, 201)],
        [(0, 300)],
    ]
    assert [group.versions for groups in batches for group in groups] == [[version(2)], [version(3)]]
    assert len({call[3] for call in engine.calls}) == 4


async def test_later_turns_are_drawn_under_whatever_is_loaded_by_then() -> None:
    two = [completion(4, END_ID), completion(3, 4, END_ID)]
    engine = Engine(two, "", version(2), "lose", version(3))
    ((group,),) = await draw(engine, Echo(times=1), max_turns=2)
    assert [call[0] for call in engine.calls] == [version(1), version(1), version(2), version(2), version(3)]
    assert len({call[3] for call in engine.calls}) == 5, "what is asked again has another seed"
    assert group.versions == [version(1), version(2), version(3)]
    assert [part.version for part in group.completions[0].segments] == [0, 0, 2]
    assert [part.version for part in group.completions[1].segments] == [0, 0, 1]


async def test_a_group_of_more_versions_than_a_record_holds_is_left_out() -> None:
    full = completion(*[3] * 64, END_ID, segments=tuple(Segment(place, 1) for place in range(65)))
    assert await draw(Engine([full]), Echo(times=0), max_turns=2) == [[]]


async def test_a_prompt_that_leaves_no_room_for_its_turns_is_skipped() -> None:
    engine = Engine([completion()], context=33)
    assert await draw(engine, Echo(times=0), max_turns=4) == []
    assert engine.calls == []


async def test_turns_that_fit_after_no_prompt_are_a_sentence_before_the_first() -> None:
    engine = Engine([completion()], context=8)
    with pytest.raises(EngineError, match=r"over the engine's context of 8; run a recipe with"):
        await draw(engine, Echo(times=0), max_turns=4)
    assert engine.calls == []


WORDS = st.lists(st.integers(2, 16), min_size=1, max_size=4)
TURNS = st.lists(st.tuples(WORDS, st.lists(st.integers(0, 2), min_size=1, max_size=3), WORDS), min_size=1, max_size=4)
VERSIONS = tuple(map(version, (5, 6, 7)))


def turn(words: list[int], under: list[int], first: bool) -> Completion:
    """A turn drawn under these versions one after the other; a first turn begins under version 0."""
    token_ids = (*words, END_ID)
    places = [0, *under] if first else under
    segments = tuple(Segment(places[min(number, len(places) - 1)], 1) for number in range(len(token_ids)))
    return Completion(token_ids, factories.logprobs(*[-0.25] * len(token_ids)), segments, "stop")


class Play:
    """Engine and environment that play scripts: the turns of each answer, and what is said after each."""

    def __init__(self, scripts: list) -> None:
        self.ready, self.version, self.scripts = messages.Ready("scripted"), VERSIONS[0], scripts
        self.prompt = factories.group().prompt_ids
        self.prompts_seen: list[tuple[int, ...]] = []

    async def generate(
        self,
        under: Version,
        prompts: list[tuple[int, ...]],
        num_answers: int,
        seed: int,
        numbers: Sequence[Numbers],
        images: Sequence,
    ) -> Any:
        self.prompts_seen += prompts
        if num_answers == 2:
            drawn = [tuple(turn(script[0][0], script[0][1], first=True) for script in self.scripts)]
        else:
            self.number += 1
            going = [script[self.number] for script in self.scripts if len(script) > self.number]
            drawn = [(turn(words, versions, first=False),) for words, versions, _ in going]
        return messages.Generated(0, tuple(drawn), VERSIONS, 1, 0.0)

    async def prompts(self, indices: Sequence[int]) -> tuple[Prompt, ...]:
        self.number = 0
        return tuple(Prompt(index, "?", self.prompt) for index in indices)

    async def turns(self, items: Sequence[TurnItem]) -> tuple[tuple[int, ...], ...]:
        going = [script for script in self.scripts if len(script) > self.number]
        return tuple(tuple(each[self.number][2]) if len(each) > self.number + 1 else () for each in going)

    score_items = Echo.score_items


@given(st.lists(TURNS, min_size=2, max_size=2))
def test_whatever_is_said_every_token_stays_and_the_record_is_admitted(scripts: list) -> None:
    play, made = Play(scripts), factories.group()

    def choose(under: Version, counters: Sequence[int]) -> Sequence[PromptChoice]:
        return [PromptChoice(0, made.prompt_index)]

    async def drawn() -> list[SampledBatch]:
        drawer = Sampler(play, play, conversing())  # pyright: ignore[reportArgumentType]
        return [batch async for batch in drawer.sample([0], choose, 2, seed=0)]

    ((((group, result),), _),) = asyncio.run(drawn())
    for answer, script in zip(group.completions, scripts, strict=True):
        words, said = split_turns(answer.token_ids, turn_lengths(answer.segments))
        assert words == [(*each, END_ID) for each, _, _ in script]
        assert said == [tuple(each) for _, _, each in script[:-1]]
        for ends in (len(play.prompt), *(len(play.prompt) + len(answer.token_ids) - len(last) for last in words[-1:])):
            assert (*play.prompt, *answer.token_ids)[:ends] in play.prompts_seen
    origin = Origin(MAKER, made.environment, "", made.tokenizer_hash, made.sampling, "scripted")
    found = make_group(origin, group.choice, group.prompt, group.completions, group.versions, result, factories.NOW)
    rules = msgspec.structs.replace(factories.RULES, turns=TurnRules(4, 12))
    assert admission.examine(found, bytes(32), MAKER, rules, factories.knowledge()) == ""

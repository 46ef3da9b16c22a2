"""Draw answers to prompts and judge them, for groups, evaluations and `p2prl generate`.

In: the prompt of each counter, an engine, an environment. Out: batches of judged groups.

Invariants: a group's first turns begin under the version for which its prompt was chosen, later turns under the version that
is loaded then. Drawn tokens are never encoded again. The environment's tokens have log-prob 0 and the version of the token
before them. A group with more versions than a record can name is left out.
"""

import itertools
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from p2prl.environments.conversation import runs_of
from p2prl.environments.messages import Judgement, TurnItem, judge_item
from p2prl.errors import EngineError
from p2prl.groups.lottery import Numbers
from p2prl.ports import EnvironmentPort
from p2prl.recipe import Recipe
from p2prl.records import Completion, Prompt, Segment, Tokens, Version
from p2prl.rollout.engine import MAX_VERSIONS
from p2prl.rollout.engine_client import EngineClient
from p2prl.rollout.make_groups import Draw
from p2prl.rollout.messages import Outdated

SEED_STRIDE = 0xD1B54A32D192ED03
Choose = Callable[[Version, Sequence[int]], Sequence[Draw]]  # prompts for these counters, under this version


class Answer:
    """One answer, turn by turn. Its segments index `versions`, which all answers to the prompt share.

    `numbers` are those of its first token; None: draws are free.
    """

    def __init__(
        self, prompt: Prompt, first: Completion, versions: list[Version], numbers: Numbers | None = None
    ) -> None:
        self.prompt, self.completion, self._versions, self._numbers = prompt, first, versions, numbers

    @property
    def so_far(self) -> TurnItem:
        return TurnItem(self.prompt.index, self.completion.token_ids, runs_of(self.completion.segments))

    @property
    def next_numbers(self) -> tuple[Numbers, ...]:
        """The numbers of the next turn, if draws are dictated."""
        if self._numbers is None:
            return ()
        num_drawn = sum(part.num_tokens for part in self.completion.segments if part.drawn)
        return (msgspec.structs.replace(self._numbers, first=num_drawn),)

    def give(self, token_ids: Tokens) -> None:
        """Append the environment's reply."""
        segments = (Segment(self.completion.segments[-1].version, len(token_ids), drawn=False),)
        self._append(Completion(token_ids, bytes(4 * len(token_ids)), segments, ""))

    def go_on(self, turn: Completion, versions: Sequence[Version]) -> None:
        """Append a further turn, whose segments index `versions`."""
        self._versions += [version for version in versions if version not in self._versions]
        places = [self._versions.index(version) for version in versions]
        segments = tuple(Segment(places[part.version], part.num_tokens) for part in turn.segments)
        self._append(msgspec.structs.replace(turn, segments=segments))

    def _append(self, more: Completion) -> None:
        before = self.completion
        logprobs, segments = before.logprobs + more.logprobs, before.segments + more.segments
        self.completion = Completion(before.token_ids + more.token_ids, logprobs, segments, more.finish_reason)


class Answered(NamedTuple):
    """A prompt with its answers."""

    draw: Draw
    prompt: Prompt
    answers: list[Answer]
    versions: list[Version]

    @property
    def completions(self) -> list[Completion]:
        return [answer.completion for answer in self.answers]

    @property
    def segments(self) -> list[Segment]:
        return [segment for answer in self.answers for segment in answer.completion.segments]


class Batch(NamedTuple):
    """Judged groups that were drawn together; the engine worked on them for `wall_s`."""

    groups: list[tuple[Answered, Judgement]]
    wall_s: float

    @property
    def num_tokens(self) -> int:
        """Number of tokens that the policy drew."""
        return sum(part.num_tokens for group, _ in self.groups for part in group.segments if part.drawn)


class Drawer:
    def __init__(self, engine: EngineClient, environment: EnvironmentPort, recipe: Recipe) -> None:
        self._engine, self._environment, self._recipe = engine, environment, recipe

    async def draw(self, counters: Sequence[int], choose: Choose, num_answers: int, seed: int) -> AsyncIterator[Batch]:
        """Answer the prompt of each counter, as `choose` names it for the loaded version.

        Prompts that were not begun before another version was loaded are chosen again and come in a further batch, as do
        groups of another size. Raises P2prlError when the engine or the environment fails.
        """
        version = self._engine.version
        seeds = ((seed + number * SEED_STRIDE) % 2**63 for number in itertools.count())  # none comes twice
        while counters:
            assert version is not None, "load comes before draw"
            chosen = choose(version, counters)
            draws = [draw for draw in chosen if draw.num_answers == chosen[0].num_answers]
            prompts = await self._environment.prompts([draw.prompt_index for draw in draws])
            self._check_room(prompts)
            ids = [prompt.token_ids for prompt in prompts]
            numbers = [Numbers(draw.key) for draw in draws if draw.key]
            drawn = await self._engine.generate(version, ids, draws[0].num_answers or num_answers, next(seeds), numbers)
            if isinstance(drawn, Outdated):
                version = drawn.version
                continue
            groups = list[Answered]()
            for draw, prompt, completions in zip(draws, prompts, drawn.completions, strict=True):
                versions = list(drawn.versions)
                answers = [
                    Answer(prompt, completion, versions, Numbers(draw.key, number) if draw.key else None)
                    for number, completion in enumerate(completions)
                ]
                groups.append(Answered(draw, prompt, answers, versions))
            counters = [group.draw.counter for group in groups if not group.answers]
            counters += [draw.counter for draw in chosen if draw.num_answers != chosen[0].num_answers]
            version = drawn.versions[-1]
            wall_s = drawn.wall_s + await self._converse(
                [each for group in groups for each in group.answers], version, seeds
            )
            groups = [group for group in groups if 0 < len({part.version for part in group.segments}) <= MAX_VERSIONS]
            items = tuple(judge_item(group.prompt, group.completions) for group in groups)
            judged = await self._environment.judge_items(items)
            yield Batch(list(zip(groups, judged, strict=True)), wall_s)

    def _check_room(self, prompts: Sequence[Prompt]) -> None:
        """Raise EngineError if the last turn may exceed the engine's context."""
        context = self._engine.ready.context
        longest = max(len(prompt.token_ids) for prompt in prompts) + self._recipe.longest_answer
        if self._recipe.environment.max_turns > 1 and longest > context:
            raise EngineError(
                f"a prompt with all its turns may have {longest} tokens, over the engine's context of {context}; run "
                "a recipe with fewer or shorter turns, or with a lower environment.max_given_tokens"
            )

    async def _converse(self, going: Sequence[Answer], version: Version, seeds: Iterator[int]) -> float:
        """Draw further turns as long as the environment replies; return the engine's seconds."""
        wall_s = 0.0
        for _ in range(1, self._recipe.environment.max_turns):
            ended = [answer for answer in going if answer.completion.finish_reason == "stop"]
            if not ended:
                break
            said = await self._environment.turns([answer.so_far for answer in ended])
            for answer, token_ids in zip(ended, said, strict=True):
                if token_ids:
                    answer.give(token_ids)
            going = left = [answer for answer, token_ids in zip(ended, said, strict=True) if token_ids]
            while left:  # again for those that were not begun before another version was loaded
                ids = [answer.prompt.token_ids + answer.completion.token_ids for answer in left]
                numbers = [each for answer in left for each in answer.next_numbers]
                drawn = await self._engine.generate(version, ids, 1, next(seeds), numbers)
                if isinstance(drawn, Outdated):
                    version = drawn.version
                    continue
                for answer, turns in zip(left, drawn.completions, strict=True):
                    for turn in turns:
                        answer.go_on(turn, drawn.versions)
                left = [answer for answer, turns in zip(left, drawn.completions, strict=True) if not turns]
                version, wall_s = drawn.versions[-1], wall_s + drawn.wall_s
        return wall_s

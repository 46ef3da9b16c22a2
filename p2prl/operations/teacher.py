"""`generate --demonstrations-out`: let a recipe's model write demonstrations, of which its rewards choose the good ones."""

import asyncio
import json
import math
import random
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple, TextIO

from p2prl.data.demonstration_rows import THOUGHT
from p2prl.environments.display import DecodedCompletion, DecodedGroup
from p2prl.environments.messages import ScoringItem, TurnToRead, scoring_item
from p2prl.errors import P2prlError
from p2prl.evaluation.conditions import reward_step
from p2prl.founder_code import endings
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.episodes import LocalEpisodes
from p2prl.models.images.marks import images_of, with_parts
from p2prl.operations.inputs.images import write_pictures
from p2prl.operations.pass_marks import TOLERANCE, PassMarks, Values
from p2prl.recipe import Recipe
from p2prl.rollout.group_sampler import SampledGroup

Message = dict[str, Any]
FINISHED = ("", endings.ANSWER, endings.ENVIRONMENT, endings.AGENT)
NUM_OTHER_ROWS = 8
NUM_PILOT_PROMPTS = 32  # After these, the rewards either show what is right, or the user is asked.


def prompt_order(num_prompts: int | None, count: int, seed: int) -> list[int]:
    """Return distinct training prompts."""
    return random.Random(seed).sample(range(num_prompts or 2**32), min(count, num_prompts or count))


def best_completion(recipe: Recipe, completions: Sequence[DecodedCompletion]) -> int | None:
    """Return the number of the best finished completion. Of equals the shortest wins, which a small model learns best."""
    has_no_room_to_end = recipe.sampling.max_new_tokens == 1
    finished = [
        (-each.reward, each.num_tokens, number)
        for number, each in enumerate(completions)
        if each.is_scored and each.ended_by in FINISHED
        if (each.finish_reason == "stop" or has_no_room_to_end) and all(turn.text.strip() for turn in each.turns)
    ]
    return min(finished)[-1] if finished else None


class Candidate(NamedTuple):
    """A prompt's best completion."""

    line: str
    reward: float
    values: Values


class DemonstrationWriter:
    """Writes each right completion at once, so that an interrupted run keeps what it has.

    Without a `threshold`, reward code shows only by and by what a right one earns, and the file is corrected as it does.
    """

    def __init__(self, recipe: Recipe, environment: EnvironmentWithCode, file: TextIO, threshold: float | None) -> None:
        self._recipe = recipe
        self._environment = environment
        self._file = file
        self._threshold = 1.0 if threshold is None and not recipe.has_reward_code else threshold
        weights = zip(recipe.reward.functions, recipe.reward.all_weights, strict=True)
        judging = [name for name, weight in weights if weight > 0 or (not weight and name == recipe.eval.best_by)]
        self._marks = PassMarks(judging, all_grade=recipe.has_tools)
        self._probed: dict[str, float] = {}  # each function's highest value that was tried on other rows
        self._candidates: list[Candidate] = []
        self._is_settled = self._threshold is not None
        self._written_under: object = None
        self._lock = asyncio.Lock()
        self.kept: list[Candidate] = []

    @property
    def rule(self) -> str:
        """What a completion must reach."""
        if self._threshold is not None:
            return f"a reward of {self._threshold:g}"
        return " and ".join(f"{mark:g} from {name}" for name, mark in self._marks.marks.items())

    @property
    def scores(self) -> dict[str, float]:
        """Each function's mean over the kept completions."""
        columns = {name: [each.values.get(name) for each in self.kept] for name in self._recipe.reward.functions}
        given = {name: [value for value in column if value is not None] for name, column in columns.items()}
        return {name: fmean(values) for name, values in given.items() if values}

    def check(self, *, is_finished: bool) -> None:
        """Raise P2prlError if nothing can be kept, as soon as more prompts would not change that."""
        is_hopeless = len(self._candidates) >= NUM_PILOT_PROMPTS and self._marks.partial_credit
        if not self._is_settled and self._candidates and self._marks.doubt and (is_finished or is_hopeless):
            raise P2prlError(
                f"p2prl can't tell which completions are right, since {self._marks.doubt}. So nothing was written. Name "
                f"the reward of a right completion with --pass-at; the highest here was "
                f"{max(each.reward for each in self._candidates):g}. If that is too little, take a stronger model"
            )
        if is_finished and not self.kept:
            raise P2prlError(
                f"no finished completion reached {self.rule or 'any reward'}, so nothing was written. Lower --pass-at if "
                "right ones earn less. Otherwise take a stronger model, or give it examples in its prompt"
            )

    async def consider(self, group: SampledGroup, decoded: DecodedGroup) -> None:
        async with self._lock:  # Batches end at the same time.
            for each in decoded.answers:
                self._marks.see(each.rewards if each.is_scored else {})
            new = []
            if (number := best_completion(self._recipe, decoded.answers)) is not None:
                best = decoded.answers[number]
                await self._try_other_rows(group, number, best.rewards)
                new = [Candidate(await self._line(group, number, decoded), best.reward, best.rewards)]
            self._write(new)

    async def _try_other_rows(self, group: SampledGroup, number: int, values: Values) -> None:
        """Find out which functions grade. Only a new highest value can show more, which spares a paid judge."""
        highest = {name: value for name, value in values.items() if value is not None}
        highest = {name: value for name, value in highest.items() if value > self._probed.get(name, -math.inf)}
        if self._threshold is not None or self._recipe.has_tools or not highest:
            return
        self._probed |= highest
        environment = self._environment
        ready = environment.ready or await environment.start()
        others = prompt_order(ready.period or ready.num_prompts, NUM_OTHER_ROWS, len(self._candidates))
        rows = []
        for index in (group.prompt.index, *others):
            with suppress(P2prlError):  # A row that can't be scored shows nothing.
                (prompt,) = await environment.prompts([index])
                item = scoring_item(prompt, [group.completions[number]], reward_step(self._recipe))
                (scored,) = (await environment.run_reward_code(item)).values
                rows.append(dict(zip(self._recipe.reward.functions, scored, strict=True)))
        self._marks.see_across_rows(rows)

    def _write(self, new: list[Candidate]) -> None:
        self._candidates += new
        is_clear = self._is_settled or not self._marks.doubt
        self._is_settled |= is_clear and len(self._candidates) >= NUM_PILOT_PROMPTS
        if (is_clear, self.rule) != self._written_under:
            self._written_under = is_clear, self.rule
            self._file.seek(0)
            self._file.truncate()
            self.kept = []
            new = self._candidates
        right = list(filter(self._is_right, new)) if is_clear else []
        self._file.writelines(each.line for each in right)
        self._file.flush()
        self.kept += right

    def _is_right(self, candidate: Candidate) -> bool:
        if self._threshold is None:
            return self._marks.passes(candidate.values)
        return candidate.reward >= self._threshold - TOLERANCE

    async def _line(self, group: SampledGroup, number: int, decoded: DecodedGroup) -> str:
        row = await self._environment.reward_input(ScoringItem(group.prompt.index, (), ()))
        prompt = self._without_preamble(list(row.messages))
        tools_json = row.tools_json
        if isinstance(episodes := group.episodes, LocalEpisodes):
            prompt = episodes.opening.added_to(prompt)
            tools_json = episodes.opening.tools_json
            completion = episodes.messages[number]
        else:
            completion = await self._turns(group, number, decoded.answers[number], tools_json)
        tools = {"tools": json.loads(tools_json)} if tools_json != "[]" else {}
        line = {"prompt": prompt, "completion": completion, **tools, "reward": decoded.answers[number].reward}
        if marks := images_of(prompt):
            folder = Path(self._file.name).with_name(f"{Path(self._file.name).stem}-images")
            paths = await write_pictures(self._environment, [mark.hash for mark in marks], folder)
            line |= {
                "prompt": list(map(with_parts, prompt)),
                "images": [f"{folder.name}/{path.name}" for path in paths],
            }
        if line["reward"] <= 0:  # It is right, and a warm start would leave it out.
            del line["reward"]
        return json.dumps(line, ensure_ascii=False) + "\n"

    def _without_preamble(self, messages: list[Message]) -> list[Message]:
        """The student has its own system prompt and few-shot turns. The teacher's may give hints that it must not get."""
        section = self._recipe.environment
        system = [message for message in messages[:1] if message["role"] == "system"]
        return [*([] if section.system else system), *messages[len(system) + 2 * len(section.examples) :]]

    async def _turns(
        self, group: SampledGroup, number: int, decoded: DecodedCompletion, tools_json: str
    ) -> list[Message]:
        """Calls and thoughts are kept apart from the text, so that a student of another family gets them in its format."""
        messages = [{"role": "assistant" if turn.drawn else "user", "content": turn.text} for turn in decoded.turns]
        if len(messages) > 1 or self._recipe.model.source.startswith("builtin:"):
            return messages
        turn = TurnToRead(group.completions[number].token_ids, group.prompt.token_ids, tools_json)
        (read,) = await self._environment.read_turns([turn])
        parsed = json.loads(read.message_json)
        has_calls = tools_json != "[]" and "tool_calls" in parsed
        has_thought = parsed.keys() & {THOUGHT, "thinking"} and "tool_calls" not in parsed and parsed["content"]
        return [parsed] if has_calls or has_thought else messages

"""`generate --demonstrations-out`: let a recipe's model write demonstrations, of which its rewards choose the good ones."""

import json
import random
from collections.abc import Sequence
from typing import Any, TextIO

from p2prl.data.demonstration_rows import THOUGHT
from p2prl.environments.display import DecodedCompletion, DecodedGroup
from p2prl.environments.messages import ScoringItem, TurnToRead
from p2prl.founder_code import endings
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.episodes import LocalEpisodes
from p2prl.recipe import Recipe
from p2prl.rollout.group_sampler import SampledGroup

Message = dict[str, Any]
FINISHED = ("", endings.ANSWER, endings.ENVIRONMENT, endings.AGENT)


def full_reward(recipe: Recipe) -> float:
    """Return what a completion earns when each function that is no penalty pays 1."""
    return sum(weight for weight in recipe.reward.all_weights if weight > 0) or 1.0


def prompt_order(num_prompts: int | None, count: int, seed: int) -> list[int]:
    """Return distinct training prompts."""
    return random.Random(seed).sample(range(num_prompts or 2**32), min(count, num_prompts or count))


def best_completion(recipe: Recipe, completions: Sequence[DecodedCompletion], threshold: float) -> int | None:
    """Return the number of the best finished completion. Of equals the shortest wins, which a small model learns best."""
    has_no_room_to_end = recipe.sampling.max_new_tokens == 1
    accepted = [
        (-each.reward, each.num_tokens, number)
        for number, each in enumerate(completions)
        if each.is_scored and each.reward >= threshold - 1e-6 and each.ended_by in FINISHED
        if (each.finish_reason == "stop" or has_no_room_to_end) and all(turn.text.strip() for turn in each.turns)
    ]
    return min(accepted)[-1] if accepted else None


class DemonstrationWriter:
    """Writes a row for each accepted group at once, so that an interrupted run keeps what it has."""

    def __init__(self, recipe: Recipe, environment: EnvironmentWithCode, file: TextIO, threshold: float) -> None:
        self._recipe = recipe
        self._environment = environment
        self._file = file
        self._threshold = threshold
        self.num_written = 0

    async def consider(self, group: SampledGroup, decoded: DecodedGroup) -> None:
        if (number := best_completion(self._recipe, decoded.answers, self._threshold)) is None:
            return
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
        self._file.write(json.dumps(line, ensure_ascii=False) + "\n")
        self._file.flush()
        self.num_written += 1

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

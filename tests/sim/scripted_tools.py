"""Stand-ins for the processes behind hosted episodes. The episodes, the host and the worker's side are the real ones.

Every turn calls a tool whose result differs from call to call. The reward is that of the first turn as a sum.
"""

import asyncio
import itertools
import json
from collections import Counter

from p2prl.environments.conversation import TurnRules
from p2prl.environments.messages import ReadTurn, RewardInput, ScoringItem
from p2prl.environments.scorer import PromptRules, Scorer
from p2prl.founder_code.episodes import LocalEpisodes, ToolsCrashed
from p2prl.founder_code.messages import CallResults, Opened
from p2prl.models.chat.char_tokenizer import END_ID
from tests.sim.scripted_ports import ScriptedEnvironment

CALL = ReadTurn(json.dumps({"role": "assistant", "content": "", "tool_calls": [{}]}))


class ToolEnvironment(ScriptedEnvironment):
    """Implements `EnvironmentPort`, and `Chat` of `founder_code.episodes`."""

    def __init__(self, pace, recipe):
        super().__init__(pace, has_reward_code=True)
        self._rules = TurnRules(recipe.environment.max_turns, recipe.environment.max_given_tokens)
        prompts = PromptRules(has_reward_code=True, has_tools=True)
        self._scorer = Scorer(self._environment, self._tokenizer, lambda work: work(), prompts=prompts)
        self.tool_s = pace.tool_s
        self.crashes = False
        self.results = map(str, itertools.count())
        self.counts = Counter()

    async def open_episodes(self, index, size, seed, step):
        return await LocalEpisodes.open(
            self, ScriptedTools(self, index), self._rules, index=index, size=size, seed=seed, step=step
        )

    async def run_reward_code(self, item):
        first_turns = tuple(ids[: (*ids, END_ID).index(END_ID) + 1] for ids in item.completions)
        return await super().run_reward_code(
            ScoringItem(item.index, self._scorer.prompt(item.index).token_ids, first_turns)
        )

    async def reward_input(self, item):
        return RewardInput(({"role": "user", "content": ""},), "{}", (), ())

    async def opening_prompt(self, opening):
        return self._scorer.prompt(opening.index)

    async def read_turns(self, turns):
        return (CALL,) * len(turns)

    async def encode_results(self, results):
        return tuple(tuple(self._tokenizer.encode_prompt(each.messages)) for each in results)


class ScriptedTools:
    def __init__(self, environment, index):
        self._environment = environment
        self._index = index

    async def reset(self, row, size, seed):
        self._environment.counts["resets"] += 1
        return Opened(0)

    async def call(self, turns):
        environment = self._environment
        environment.counts["calls"] += len(turns)
        await asyncio.sleep(environment.tool_s)
        if environment.crashes:
            raise ToolsCrashed("the tools took too long")
        return {number: CallResults(({"role": "tool", "content": next(environment.results)},)) for number in turns}

    async def score(self, group):
        return await self._environment.run_reward_code(ScoringItem(self._index, (), group.completion_ids))

    def close(self):
        pass

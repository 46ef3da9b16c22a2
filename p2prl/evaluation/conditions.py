"""The conditions under which every version is evaluated: the prompts, the size of groups, and the reward's step.

All members of a swarm must agree on these, since they compare their scores.
"""

import heapq
import math
from collections import Counter
from collections.abc import Hashable
from itertools import accumulate

from blake3 import blake3

from p2prl.core.ports import EnvironmentPort
from p2prl.environments.mixture import member_number
from p2prl.environments.protocol import HELD_OUT_FROM, SET_SIZE, SETS_FROM
from p2prl.recipe import Recipe

EVAL_COMPLETIONS = 4  # per held-out prompt: their mean has half the sampling noise of one completion
OPEN_RUN_STEP = 1000  # stands for the end of a run that has none
MAX_ROUNDS = 8  # of draws; a row of a set that is no larger than the sample is then missed once in 3000 times


def reward_step(recipe: Recipe) -> int:
    """Return the `trainer_state.global_step` of evaluations: the end, where a schedule pays for what is finally wanted."""
    return recipe.learner.last_version or OPEN_RUN_STEP


def whole_groups(recipe: Recipe, num_completions: int) -> tuple[int, int]:
    """Return the number and the size of the groups that give a prompt at least so many completions.

    Reward code may compare the completions of a group, so it gets groups of the size that it gets in training.
    """
    size = recipe.sampling.group_size if recipe.has_reward_code else num_completions
    return math.ceil(num_completions / size), size


async def held_out_sample(environment: EnvironmentPort, recipe: Recipe, count: int) -> list[int]:
    """Return the indices of a fixed random sample of the test set, or of all its rows if it has no more than `count`."""
    assert environment.ready is not None
    if size := environment.ready.num_held_out:
        return [HELD_OUT_FROM + row for row in heapq.nsmallest(count, range(size), key=_random_offset)]
    weights = [member.weight for member in recipe.environment.mix] or [1.0]
    return await _draw(environment, HELD_OUT_FROM, count, list(accumulate(weights)))


async def set_sample(environment: EnvironmentPort, number: int, count: int) -> list[int]:
    """Return the indices of a fixed random sample of one of the recipe's `eval.sets`."""
    return await _draw(environment, SETS_FROM + number * SET_SIZE, count, [1.0])


async def _draw(environment: EnvironmentPort, first: int, count: int, bounds: list[float]) -> list[int]:
    """Draw from test sets of unknown size, whose indices wrap around. `bounds` are a mixture's cumulative weights.

    A prompt comes twice only if its member has no others. That member so keeps its weight, and a game whose tasks all
    begin alike is still played `count` times.
    """
    wanted = Counter(member_number(first + _random_offset(draw), bounds) for draw in range(count))
    times_seen = Counter[tuple[int, Hashable]]()
    drawn: list[list[tuple[int, int]]] = [[] for _ in bounds]  # by member: how often the prompt had come, and its index
    for start in range(0, MAX_ROUNDS * count, count):
        indices = [first + _random_offset(draw) for draw in range(start, start + count)]
        for prompt in await environment.prompts(indices):
            member = member_number(prompt.index, bounds)
            drawn[member].append((times_seen[member, prompt.token_ids], prompt.index))
            times_seen[member, prompt.token_ids] += 1
        if Counter(member for member, _ in times_seen) >= wanted:
            break
    return [index for member, number in wanted.items() for _, index in heapq.nsmallest(number, drawn[member])]


def _random_offset(number: int) -> int:
    return int.from_bytes(blake3(b"p2prl test sample %d" % number).digest(length=8)) % SET_SIZE

"""Give an agent the turns that its game takes. Pure.

Only the agent knows what an unfinished episode is worth. Any reward that the limit gives it is wrong for some agent: a low
one makes early defeat pay, and a high one pays for never answering. So the limit should not be reached.
"""

from p2prl.founder_code.agents.habits import Habits
from p2prl.recipe import Recipe
from p2prl.recipe.presets import MAX_LOOP_TURNS, OPEN_LOOP_TURNS


def agent_turns(recipe: Recipe, habits: Habits, context: int) -> int:
    """Return a new recipe's limit. The turns get up to half of the `context`, and a prompt keeps a quarter."""
    limits = recipe.environment
    if habits.may_catch_limit:  # Its rewards may rest on the default limit.
        return limits.max_turns
    loops = habits.loops(recipe.tools.agent)
    wanted = max(loops.rounds + 1, OPEN_LOOP_TURNS if loops.has_open else 0)  # An answer may follow the loop.
    room = min(context // 2, 3 * context // 4 - limits.max_given_tokens)
    return max(limits.max_turns, min(wanted, MAX_LOOP_TURNS, room // recipe.sampling.max_new_tokens))

"""Name the ways in which a new recipe's episodes differ from TRL's, where they apply. docs/tools.md has them all. Pure."""

import re
from collections.abc import Iterator

from p2prl.founder_code import openenv_session
from p2prl.founder_code.bundle import Bundle
from p2prl.founder_code.toolbox import EPISODE_OVER, USER_REPLY
from p2prl.recipe import Recipe


def differences(recipe: Recipe, bundle: Bundle, has_native_tools: bool) -> Iterator[str]:
    """`has_native_tools`: the model's own chat template shows tools."""
    code = "\n".join(text.decode(errors="replace") for name, text in bundle.files.items() if name.endswith(".py"))
    limits = recipe.environment
    room = (
        f"An episode has up to {limits.max_turns} turns (environment.max_turns) of {recipe.sampling.max_new_tokens} tokens "
        f"(sampling.max_new_tokens), and {limits.max_given_tokens} tokens of results (environment.max_given_tokens)."
    )
    if recipe.tools.agent:
        yield f"{room} Between two turns, the agent has a time limit (the setting reward.tool_timeout_s)."
        yield f"An episode whose agent crashes gets at most {recipe.tools.failure_reward:g} (tools.failure_reward)."
        if recipe.tools.at_limit == "empty_turn":
            yield "At those limits the agent gets empty turns, and scores them as the model's (tools.at_limit)."
        yield "If good episodes need more room, raise those limits, or losing early may pay."
        if recipe.tools.thoughts == "in_text":
            yield "The agent looks for <think>, so a thought stays in the turn's content (tools.thoughts)."
        if limits.system or limits.examples:
            yield "The model sees the system prompt and the examples only if the agent sends its argument `prompt`."
        return
    yield f"{room} A call has a time limit (the setting reward.tool_timeout_s). TRL limits only the whole length by default."
    if not has_native_tools:
        yield "The chat template knows no tools, which TRL would refuse. They are offered in a system message."
    if recipe.reward.format == "text":
        yield "The rewards get only the last turn, as a string. For all messages as in TRL, add --set reward.format=chat"
    if recipe.tools.environment_name == openenv_session.FACTORY:
        if recipe.tools.step_rewards == "sum":
            yield "The rewards of all steps are summed. TRL's scripts often take the last: --set tools.step_rewards=last"
    elif recipe.tools.environment:
        yield "Unlike in TRL, the episodes of a group are reset under one seed, and must get the same prompt."
    if re.search(r"-> *(typing\.)?[Ll]ist\b|\.fetch(all|many)\(", code):
        yield "The model sees a tool's list as Python prints it, whatever its chat template does. The rewards get the list."
    for name, effect in ((EPISODE_OVER, "ends an episode"), (USER_REPLY, "answers turns without a call")):
        if name in code:
            yield f"The environment's {name} {effect}, which TRL does not do."
    for name in ("log_metric", "log_extra"):
        if name in code:
            yield f"{name} records nothing here. To plot a value, return it from a reward function with the weight 0."

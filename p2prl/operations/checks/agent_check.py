"""Play made-up turns to a recipe's agent, to find out before a swarm starts whether its requests can be trained on.

A small model may never get to a second turn, so its own completions would show less. An agent that can't take the plainest
turns is refused. Rarer turns, which a model may never write, lead only to warnings. They are not played to code
that may call a paid judge.
"""

import contextlib
import json
import shlex
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from p2prl.environments.messages import RewardInput, ScoringItem
from p2prl.errors import ConfigError
from p2prl.founder_code.agents import echo
from p2prl.founder_code.agents.chat_api import CACHE_ADVICE
from p2prl.founder_code.agents.habits import Habits, closing_tags
from p2prl.founder_code.agents.loops import Loops
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.episodes import EpisodesLost, RequestRefused
from p2prl.founder_code.messages import AgentFailure, Opened
from p2prl.founder_code.tool_session import ToolSession
from p2prl.operations.checks.made_up_turns import Script, plain_scripts, rare_scripts
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.recipe.presets import OPEN_LOOP_TURNS
from p2prl.recipe.sections import MAX_TURNS

MAX_ROUNDS = 5
MORE_ROUNDS = 27  # beyond the limit; an agent's tools may be slow


class AgentRefused(ConfigError):
    """An agent can't be trained as it is written."""


class _Visit(NamedTuple):
    """What the rarer turns have shown."""

    warnings: list[str]
    longest: int = 0  # the turns of an episode that ended beyond the limit
    is_endless: bool = False  # one without calls did not end


async def check_agent(environment: EnvironmentWithCode, max_turns: int, reporter: Reporter) -> None:
    """Raises AgentRefused, or another P2prlError if the agent can't start here."""
    recipe = environment.recipe
    habits = Habits(environment.bundle())
    row = await environment.reward_input(ScoringItem(0, (), ()))
    with contextlib.closing(environment.tool_session()) as session:
        try:
            opened = await session.reset(row, size=2, seed=0)
        except RequestRefused as error:
            raise AgentRefused(str(error)) from None
        for warning in _about_first_request(opened, recipe, habits):
            reporter.warn(warning)
        plain = dict(enumerate(plain_scripts(opened, row)))
        failures = await _play(session, plain, range(min(MAX_ROUNDS, max_turns)))
    if refusal := next((each for each in failures if each.is_refusal), None):
        raise AgentRefused(refusal.text)
    if len(failures) == 2:
        reporter.warn(
            f"The agent failed on both made-up episodes, so its later requests are unchecked: {failures[-1].text}"
        )
    if environment.may_call_out:
        visit = _Visit(_unchecked(opened, recipe, habits))
    else:
        scripts = rare_scripts(opened, row, habits.cut_marks, recipe.sampling.stop)
        with contextlib.closing(environment.tool_session()) as session:
            try:
                visit = await _second_visit(session, row, opened, scripts, max_turns)
            except EpisodesLost as error:
                hint = "" if CACHE_ADVICE in str(error) else f". {CACHE_ADVICE}"
                visit = _Visit([f"At a row's second visit, {error}{hint}"])
    for warning in dict.fromkeys(visit.warnings):
        reporter.warn(warning)
    if warning := _about_length(visit, habits.loops(recipe.tools.agent), opened, recipe, max_turns):
        reporter.warn(warning)


def _unchecked(opened: Opened, recipe: Recipe, habits: Habits) -> list[str]:
    """Name what the rarer turns would have tried, with the settings that would help."""
    stop = recipe.sampling.stop
    parts = [
        "With reward.network the agent may call a paid service, so it got only two made-up episodes. Nothing has checked "
        "whether it trims turns, caches responses or plays too long (docs/agents.md)."
    ]
    marks = (*closing_tags(opened.messages_json), *habits.cut_marks)
    if mark := next((each for each in marks if each not in ("</think>", *stop)), None):
        setting = shlex.quote(json.dumps([*stop, mark]))
        parts.append(f"If it keeps a turn only up to a mark such as {mark}, add --set sampling.stop={setting}")
    if json.loads(opened.tools_json) and echo.CALL_END not in stop:
        parts.append(f"It may keep only the first of several calls. {echo.ONE_CALL}")
    return parts


def _about_length(visit: _Visit, loops: Loops, opened: Opened, recipe: Recipe, max_turns: int) -> str:
    """Made-up turns miss a game whose moves the row does not show, so the source's loops count too."""
    is_game = not json.loads(opened.tools_json)  # A loop that answers calls as long as they come shows nothing.
    needed = max(visit.longest, loops.rounds)
    if needed > max_turns:
        fact = f"An episode may take {needed} turns"
    elif visit.is_endless:
        fact = "A made-up episode goes on and on"
    elif loops.has_open and is_game and max_turns <= OPEN_LOOP_TURNS:
        fact = "The agent asks the model in a loop of unknown length"
    else:
        return ""
    if needed > MAX_TURNS:
        remedy = f"raise that key, up to {MAX_TURNS}, and let the agent end and score its episode by then"
    elif needed > max_turns:
        remedy = f"add --set environment.max_turns={needed}"
    else:
        remedy = "raise that key with --set, or let the agent end and score its episode by then"
    effect = "empty turns, which it may punish or reward" if recipe.tools.at_limit == "empty_turn" else "an error"
    return (
        f"{fact}, but environment.max_turns is {max_turns}. After that the agent gets {effect}, so losing early may pay. "
        f"A lower sampling.max_new_tokens fits more turns into the context. If good episodes can be longer, {remedy}"
    )


def _about_first_request(opened: Opened, recipe: Recipe, habits: Habits) -> Iterator[str]:
    if sampling := [name for name in opened.ignored if name != "parallel_tool_calls"]:
        yield f"The recipe decides how to sample, so these options have no effect: {', '.join(sampling)}"
    if "parallel_tool_calls" in opened.ignored and echo.CALL_END not in recipe.sampling.stop:
        yield f"parallel_tool_calls=False has no effect. {echo.ONE_CALL}"
    wanted: dict[str, Any] = json.loads(opened.template_options_json)
    if unset := {name: value for name, value in wanted.items() if recipe.model.template_options.get(name) != value}:
        values = (f"{name}={value if isinstance(value, str) else json.dumps(value)}" for name, value in unset.items())
        options = " ".join(f"--template-option {shlex.quote(each)}" for each in values)
        yield f"A request can't set the chat template's options. If the model has them, add {options}"
    is_asked_for = "<think>" in opened.messages_json and not habits.reads_thought_field
    if recipe.tools.thoughts == "apart" and (is_asked_for or habits.looks_for_thought):
        yield (
            "The agent gets a thought in the field reasoning_content, and `content` has no <think>. To leave the "
            "thought there, add --set tools.thoughts=in_text"
        )


async def _second_visit(
    session: ToolSession, row: RewardInput, first: Opened, scripts: Sequence[Script], max_turns: int
) -> _Visit:
    """An agent with a cache skips the turns that it has seen at the first visit."""
    opened = await session.reset(row, size=len(scripts), seed=0)
    if len(json.loads(opened.messages_json)) > len(json.loads(first.messages_json)):
        return _Visit([f"At a row's second visit, the agent begins with turns of the first. {CACHE_ADVICE}"])
    waiting = dict(enumerate(scripts))
    failures = await _play(session, waiting, range(max_turns))
    warnings = [f"Some turns would get the lowest reward, since {each.text}" for each in failures if each.is_refusal]
    with_texts = {number: each for number, each in waiting.items() if not each.has_calls}
    longest = await _longest(session, with_texts or waiting, range(max_turns, min(MAX_TURNS, max_turns + MORE_ROUNDS)))
    return _Visit(warnings, longest=longest, is_endless=bool(with_texts))


async def _longest(session: ToolSession, waiting: dict[int, Script], rounds: Sequence[int]) -> int:
    """Play on, and return the most turns after which the agent returned; or 0."""
    longest = 0
    for turn in rounds:
        num_waiting = len(waiting)
        failures = await _play(session, waiting, [turn])
        if len(waiting) + len(failures) < num_waiting:
            longest = turn + 1
    return longest


async def _play(session: ToolSession, waiting: dict[int, Script], rounds: Sequence[int]) -> list[AgentFailure]:
    """Remove the episodes that end from `waiting`, and return the failures."""
    failures = []
    for turn in rounds:
        if not waiting:
            break
        for number, results in (await session.deliver({key: each.turn(turn) for key, each in waiting.items()})).items():
            if results.agent_failure:
                failures.append(results.agent_failure)
            if results.is_done:
                del waiting[number]
    return failures

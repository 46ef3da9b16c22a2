"""Play made-up turns to a recipe's agent, to find out before a swarm starts whether its requests can be trained on.

A small model may never get to a second turn, so its own completions would show less.
"""

import contextlib
import json
from typing import Any

from p2prl.environments.messages import ScoringItem
from p2prl.errors import ConfigError
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.episodes import RequestRefused
from p2prl.founder_code.messages import AgentTurn
from p2prl.operations.reporter import Reporter

MAX_ROUNDS = 6
_VALUES = {"integer": 1, "number": 1, "boolean": True, "array": [], "object": {}}


class AgentRefused(ConfigError):
    """An agent can't be trained as it is written."""


async def check_agent(environment: EnvironmentWithCode, max_turns: int, reporter: Reporter) -> None:
    """One episode gets texts, and the other calls of the first tool, or the row's reference answer.

    Raises AgentRefused, or another P2prlError if the agent can't start here.
    """
    row = await environment.reward_input(ScoringItem(0, (), ()))
    with contextlib.closing(environment.tool_session()) as session:
        try:
            opened = await session.reset(row, size=2, seed=0)
        except RequestRefused as error:
            raise AgentRefused(str(error)) from None
        if opened.ignored:
            reporter.warn(
                f"The recipe decides how to sample, so these options have no effect: {', '.join(opened.ignored)}"
            )
        tools = json.loads(opened.tools_json)
        reference = str(json.loads(row.columns_json).get("reference", 1))
        messages = [{"content": "Let me see."}, _call_of(tools[0]["function"]) if tools else {"content": reference}]
        turns = {number: AgentTurn(json.dumps({"role": "assistant", **each})) for number, each in enumerate(messages)}
        failures = []
        for _ in range(min(MAX_ROUNDS, max_turns)):
            for number, results in (await session.deliver(turns)).items():
                if results.agent_failure and results.agent_failure.is_refusal:
                    raise AgentRefused(results.agent_failure.text)
                if results.agent_failure:
                    failures.append(results.agent_failure.text)
                if results.is_done:
                    del turns[number]
        if len(failures) == len(messages):
            reporter.warn(
                f"The agent failed on both made-up episodes, so its later requests are unchecked: {failures[-1]}"
            )


def _call_of(tool: dict[str, Any]) -> dict[str, Any]:
    schema = tool.get("parameters", {})
    properties = schema.get("properties", {})
    arguments = {
        name: _VALUES.get(str(properties.get(name, {}).get("type")), "1") for name in schema.get("required", ())
    }
    call = {"type": "function", "function": {"name": tool["name"], "arguments": arguments}}
    return {"content": "", "tool_calls": [call]}

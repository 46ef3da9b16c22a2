"""An OpenEnv server as an environment: each episode is a session, through the client of the package `openenv`.

A server with MCP tools offers those. Any other offers one tool, `step`, whose arguments are the fields of its action. The
clients run in a thread of their own, so that they answer the server's pings while other code computes. `session_guard`
notices a lost session.
"""

import asyncio
import json
import random
import re
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial
from typing import Any
from urllib.request import urlopen

from p2prl.data.prompt_template import MISSING, lookup
from p2prl.founder_code.messages import ToolRules

FACTORY = "openenv_server"
TIMEOUT_S = 20.0
_OF_SESSION = re.compile(r"(^|_)(id|uuid|timestamp)$")  # keys of metadata that differ between the episodes of a group


def server_file(url: str) -> str:
    """Return the source of a factory for this server. Its URL is thereby part of what owners consent to."""
    imports = f"from openenv.core.generic_client import GenericEnvClient\n\nfrom {__name__} import OpenEnvSession\n"
    return f"{imports}\n\ndef {FACTORY}():\n    return OpenEnvSession({url!r}, GenericEnvClient)\n"


class OpenEnvSession:
    """Reward functions may read `observation`, `rewards` and `done`. Raises OSError if the server doesn't answer."""

    def __init__(self, url: str, client_class: Callable[..., Any]) -> None:
        self._url = url.rstrip("/")
        self._client_class = client_class
        self._action = _action_schema(self._url)
        self._client: Any = None
        self._one_step_at_a_time = asyncio.Lock()
        self.rules = ToolRules()  # the toolbox sets the recipe's
        self.schemas: list[dict[str, Any]] = []
        self.tools: dict[str, Callable[..., Any]] = {}
        self.observation: dict[str, Any] = {}
        self.rewards: list[float] = []
        self.done = False

    async def reset(self, **row: Any) -> str:
        """The row's columns go to the server's `reset`, with the group's seed unless they have one."""
        separator = "\n\n" if row.pop("prompt")[-1]["content"] else ""
        arguments = {"seed": random.getrandbits(31)} | row
        self._client = self._client_class(base_url=self._url)
        if not self.tools:
            await self._find_tools()
        self.observation = (await _in_thread(self._client.reset, **arguments)).observation
        self.rewards = []
        self.done = False
        text = observation_text(self.observation, self.rules, is_first=True)
        return text and separator + text

    def get_reward(self) -> float:
        return sum(self.rewards[-1:] if self.rules.takes_last_reward else self.rewards)

    async def close(self) -> None:
        if self._client is not None:
            await _in_thread(self._client.close)
            self._client = None

    async def _find_tools(self) -> None:
        fields = {name: field for name, field in self._action.get("properties", {}).items() if name != "metadata"}
        if fields and fields.get("type", {}).get("default") not in ("call_tool", "list_tools"):
            parameters = {key: self._action[key] for key in ("type", "required", "$defs") if key in self._action}
            description = self._action.get("description", "Act in the environment.")
            self._offer("step", description, parameters | {"properties": fields}, self._act)
            return
        for tool in (await _in_thread(self._client.step, {"type": "list_tools"})).observation["tools"]:
            self._offer(tool["name"], tool["description"], tool["input_schema"], partial(self._call, tool["name"]))

    def _offer(self, name: str, description: str, parameters: dict[str, Any], tool: Callable[..., Any]) -> None:
        function = {"name": name, "description": description, "parameters": parameters}
        self.schemas.append({"type": "function", "function": function})
        self.tools[name] = tool

    async def _act(self, /, **action: Any) -> str:
        return observation_text(await self._step(action), self.rules, is_first=False)

    async def _call(self, name: str, /, **arguments: Any) -> Any:
        observation = await self._step({"type": "call_tool", "tool_name": name, "arguments": arguments})
        if error := observation.get("error"):
            raise ValueError(error["message"])
        result = observation.get("result")
        if result is None:
            return observation_text(observation, self.rules, is_first=False)
        return result.get("content", result) if isinstance(result, dict) else result

    async def _step(self, action: dict[str, Any]) -> dict[str, Any]:
        async with self._one_step_at_a_time:
            if self.done:
                raise ValueError("The episode is over.")
            result = await _in_thread(self._client.step, action)
            self.observation = result.observation
            self.rewards.append(float(result.reward or 0.0))
            self.done = result.done
            return result.observation


async def _in_thread(method: Callable[..., Awaitable[Any]], /, *args: Any, **options: Any) -> Any:
    async def run() -> Any:
        return await method(*args, **options)

    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), _clients_loop()))


@cache
def _clients_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="OpenEnv", daemon=True).start()
    return loop


@cache
def _action_schema(url: str) -> dict[str, Any]:
    with urlopen(f"{url}/schema", timeout=TIMEOUT_S) as reply:
        return json.load(reply)["action"]


def observation_text(observation: dict[str, Any], rules: ToolRules, *, is_first: bool) -> str:
    """Return the fields that the model sees as JSON, or the only one as it is. Pure.

    The metadata is part of the first observation, and of any that has nothing else.
    """
    fields = _filled(observation, rules.observation or [name for name in observation if name != "metadata"])
    if not rules.observation and (is_first or not fields):
        metadata = observation.get("metadata") or {}
        fields |= _filled(metadata, [name for name in metadata if name not in fields and not _OF_SESSION.search(name)])
    return json.dumps(fields, ensure_ascii=False) if len(fields) > 1 else str(next(iter(fields.values()), ""))


def _filled(values: dict[str, Any], names: Sequence[str]) -> dict[str, Any]:
    return {name: value for name in names if (value := lookup(values, name)) not in (None, "", MISSING)}

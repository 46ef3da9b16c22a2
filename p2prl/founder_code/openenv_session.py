"""An OpenEnv server as an environment: each episode is a session, through the client of the package `openenv`.

A server with MCP tools offers those. Any other offers one tool, `step`, whose arguments are the fields of its action. The
episode's reward is the sum of its steps' rewards.
"""

import asyncio
import json
import random
from collections.abc import Awaitable, Callable
from functools import cache, partial
from typing import Any
from urllib.request import urlopen

from p2prl.errors import P2prlError

FACTORY = "openenv_server"
TIMEOUT_S = 20.0


class ServerLost(P2prlError):
    """The session has ended. The model is not told, since it must not learn from an outage."""


class ServerFull(ServerLost):
    """The server takes no further session."""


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
        try:
            if not self.tools:
                await self._find_tools()
            self.observation = (await self._exchange(self._client.reset(**arguments))).observation
        except ServerLost as error:  # a full server may hang up before it says why
            raise ServerFull(f"{error}. Check that it runs, and raise its max_concurrent_envs") from None
        self.rewards = []
        self.done = False
        text = _text(self.observation)
        return text and separator + text

    def get_reward(self) -> float:
        return sum(self.rewards)

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()
            self._client = None

    async def _find_tools(self) -> None:
        fields = {name: field for name, field in self._action.get("properties", {}).items() if name != "metadata"}
        if fields and fields.get("type", {}).get("default") not in ("call_tool", "list_tools"):
            parameters = {key: self._action[key] for key in ("type", "required", "$defs") if key in self._action}
            description = self._action.get("description", "Act in the environment.")
            self._offer("step", description, parameters | {"properties": fields}, self._act)
            return
        for tool in (await self._exchange(self._client.step({"type": "list_tools"}))).observation["tools"]:
            self._offer(tool["name"], tool["description"], tool["input_schema"], partial(self._call, tool["name"]))

    def _offer(self, name: str, description: str, parameters: dict[str, Any], tool: Callable[..., Any]) -> None:
        function = {"name": name, "description": description, "parameters": parameters}
        self.schemas.append({"type": "function", "function": function})
        self.tools[name] = tool

    async def _act(self, /, **action: Any) -> str:
        return _text(await self._step(action))

    async def _call(self, name: str, /, **arguments: Any) -> Any:
        observation = await self._step({"type": "call_tool", "tool_name": name, "arguments": arguments})
        if error := observation.get("error"):
            raise ValueError(error["message"])
        result = observation.get("result")
        return result.get("content", result) if isinstance(result, dict) else result

    async def _step(self, action: dict[str, Any]) -> dict[str, Any]:
        async with self._one_step_at_a_time:
            if self.done:
                raise ValueError("The episode is over.")
            try:
                result = await self._exchange(self._client.step(action))
            except asyncio.CancelledError:  # its late reply would be taken for that of the next step
                self.done = True
                raise
            self.observation = result.observation
            self.rewards.append(float(result.reward or 0.0))
            self.done = result.done
            return result.observation

    async def _exchange(self, request: Awaitable[Any]) -> Any:
        try:
            return await request
        except Exception as error:
            if isinstance(error, RuntimeError) and "CAPACITY" not in str(error):  # the server's reply to a wrong action
                raise
            raise ServerLost(f"the OpenEnv server gives no session: {str(error)[:120]}") from None


@cache
def _action_schema(url: str) -> dict[str, Any]:
    with urlopen(f"{url}/schema", timeout=TIMEOUT_S) as reply:
        return json.load(reply)["action"]


def _text(observation: dict[str, Any]) -> str:
    """Return the observation's own fields as JSON, or its only field as it is."""
    fields = {name: value for name, value in observation.items() if name != "metadata" and value not in (None, "")}
    return json.dumps(fields, ensure_ascii=False) if len(fields) > 1 else str(next(iter(fields.values()), ""))

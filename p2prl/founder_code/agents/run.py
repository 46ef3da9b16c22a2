"""One call of an agent: it is at work, waits for a turn, or is over."""

import asyncio
import inspect
import socket
import sys
import time
from annotationlib import Format
from collections.abc import Callable
from typing import Any

from p2prl.errors import ConfigError
from p2prl.founder_code.agents import chat_api
from p2prl.founder_code.agents.activity import Activity, Interrupted
from p2prl.founder_code.agents.chat_api import ChatRequest, Message, Refused, Response
from p2prl.founder_code.agents.server import MAX_REQUEST_BYTES, Server
from p2prl.founder_code.calling import BadResult, accepted, as_reward, describe
from p2prl.founder_code.messages import AgentFailure, AgentTurn, Setup
from p2prl.founder_code.tool_calls import as_text
from p2prl.founder_code.toolbox import is_exhausted

PATH = "/v1/chat/completions"
MODELS_PATH = "/v1/models"
MAX_REPEATS = 16  # of requests that get no new turn
NO_ROOM = chat_api.error_response(
    400, "context_length_exceeded", "This episode has reached its maximum context length."
)
IMPATIENT = (
    "did not wait for the model's turn, which can take minutes. Raise its client's timeout, or that of asyncio.wait_for"
)
# These classes of openai, anthropic, httpx, requests and aiohttp mean that a service gave no answer.
_NO_ANSWER = {"APIConnectionError", "TransportError", "ConnectionError", "Timeout", "ClientConnectionError"}
_UNAVAILABLE = {401, 402, 403, 408, 429, *range(500, 600)}


class AgentRun:
    """Its state changes only in the main thread."""

    def __init__(self, agent: Callable[..., Any], row: dict[str, Any], server: Server, setup: Setup) -> None:
        self.request: ChatRequest | None = None  # the newest one
        self.added: list[Message] = []  # what that request appended
        self.is_over = False
        self.reward: float | None = None
        self.failure: AgentFailure | None = None
        self.is_exhausted = False
        self.activity = Activity()
        self._setup = setup
        self._server = server
        self._turn: asyncio.Future[AgentTurn | None] = server.loop.create_future()  # for the newest request
        self._num_repeats = 0
        self._endpoint = server.admit(self._respond)
        self.activity.start(server.loop, self._play(agent, row))

    @property
    def is_waiting(self) -> bool:
        return self.request is not None and not self._turn.done()

    def is_busy(self) -> bool:
        return not (self.is_over or self.is_waiting)

    def get_reward(self) -> float | None:
        return self.reward

    def deliver(self, turn: AgentTurn | None) -> None:
        """Answer the waiting request. After None, all requests get the error of a full context."""
        if not self._turn.done():
            self._turn.set_result(turn)

    def fail(self, why: str, *, is_outage: bool = False, is_refusal: bool = False) -> None:
        if not self.is_over:
            text = as_text(f"{self._setup.agent_name} {why}", self._setup, 400)
            self.failure = AgentFailure(text, is_outage=is_outage, is_refusal=is_refusal)
            print(text, file=sys.stderr)
            self.end()

    def end(self) -> None:
        if not self.is_over:
            self.is_over = True
            self._server.revoke(self._endpoint)
            self.deliver(None)
            self.activity.cancel()

    async def _play(self, agent: Callable[..., Any], row: dict[str, Any]) -> None:
        try:
            row.pop(next(iter(inspect.signature(agent, annotation_format=Format.FORWARDREF).parameters), ""), None)
            if inspect.iscoroutinefunction(agent):
                result = agent(self._endpoint, **accepted(agent, row))
            else:
                result = await asyncio.to_thread(agent, self._endpoint, **accepted(agent, row))
            if inspect.isawaitable(result):
                result = await result
            if result is None and len(self._setup.functions) == 1:  # Giving up would otherwise earn the group's mean.
                raise BadResult("returned None, and there is no reward function. Return a number on every path")
            reward = as_reward(result)
        except Interrupted:
            return  # `AgentBox` finds it out of time
        except BadResult as error:
            self.fail(str(error), is_refusal=True)
        except ConfigError as error:
            self.fail(f"can't run here: {error}", is_outage=True)
        except BaseException as error:  # noqa: BLE001  # foreign code
            self.is_exhausted = is_exhausted(error)
            if self.is_waiting and "Timeout" in type(error).__name__:
                self.fail(IMPATIENT, is_outage=True)
            elif self.request is None and type(error).__name__ == "AdapterParseError":  # DSPy's cache is on disk.
                self.fail(f"could not parse a response, although it has not called the model. {chat_api.CACHE_ADVICE}")
            else:
                self.fail(f"raised {describe(error, self._setup)}", is_outage=self.is_waiting or is_outage(error))
        else:
            if self.is_waiting:
                self.fail(IMPATIENT, is_outage=True)
            elif not self.is_over:
                self.reward = reward
                self.end()

    async def _respond(self, path: str, body: bytes) -> Response:
        if path.startswith(MODELS_PATH):
            return chat_api.models(is_list=path.rstrip("/") == MODELS_PATH)
        try:
            if path != PATH:
                raise Refused(
                    f"calls {path[:40]}, but only {PATH} is served. Use OpenAIChatCompletionsModel in OpenAI Agents, "
                    'OpenAIChatModel in Pydantic AI, and model_type="chat" in dspy.LM'
                )
            if len(body) > MAX_REQUEST_BYTES:
                raise Refused(f"sends a request of over {MAX_REQUEST_BYTES:,} bytes. Shorten its messages")
            request = chat_api.read_request(body, self._setup.stop)
            self._accept(request)
        except Refused as error:
            self.fail(str(error), is_refusal=True)
            return chat_api.error_response(400, "unsupported", f"The agent {error}.")
        turn = await asyncio.shield(self._turn)
        if turn is None:
            return NO_ROOM
        return chat_api.completion(turn, request, int(time.time()))

    def _accept(self, request: ChatRequest) -> None:
        """Make it the newest request, unless it is a retry. Raises Refused."""
        if self.request is None:
            self.request = request
        elif self.is_waiting:
            if change := chat_api.difference(self.request, request):
                raise Refused(f"sends two requests at once: {change}. Let it wait for each response")
        elif (turn := self._turn.result()) is None or not chat_api.difference(self.request, request):
            self._num_repeats += 1
            if self._num_repeats > MAX_REPEATS:
                self.fail("keeps repeating a request, which gets the same response each time")
        else:
            delivered = chat_api.as_delivered(turn, self.request)
            setup = self._setup
            self.added = chat_api.appended(self.request, delivered, request, setup.stop)
            self.request = request
            self._turn = self._server.loop.create_future()
            self._num_repeats = 0


def is_outage(error: BaseException | None, depth: int = 8) -> bool:
    """Whether an error comes from a service that is down. Its text doesn't count, since a stranger may have chosen it."""
    if error is None or depth == 0 or isinstance(error, BrokenPipeError):
        return False
    if isinstance(error, socket.gaierror) or any(kind.__name__ in _NO_ANSWER for kind in type(error).__mro__):
        return True
    status = getattr(getattr(error, "response", None), "status_code", None) or getattr(error, "status", None)
    if isinstance(status, int) and status in _UNAVAILABLE:
        return True
    causes = error.exceptions if isinstance(error, BaseExceptionGroup) else [error.__cause__ or error.__context__]
    return any(is_outage(cause, depth - 1) for cause in causes)

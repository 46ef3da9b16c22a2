"""Run the tool calls of a round as TRL does, within limits of time and size. Only the reward process uses this.

Plain functions run in turn, then all `async` ones at once. An exception becomes the call's result.
"""

import asyncio
import inspect
import signal
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

from p2prl.founder_code.calling import attempt, await_all, redact
from p2prl.founder_code.messages import Setup

MAX_CALLS = 32  # of one turn
ROUND_SHARE = 0.8  # of `reward.timeout_s`, after which the daemon ends the process
TOO_SLOW = "The tool took too long."


class _Interrupted(BaseException):
    """Not an Exception, which a tool's own retry loop would catch."""


class ToolCall(NamedTuple):
    episode: int
    position: int  # in its turn
    name: str
    arguments: Any
    tools: Mapping[str, Callable[..., Any]]


def run_calls(calls: Sequence[ToolCall], setup: Setup, runner: asyncio.Runner) -> list[tuple[ToolCall, Any]]:
    """Return each call with its result or exception, those of plain functions first."""
    ends_at = time.monotonic() + ROUND_SHARE * setup.timeout_s

    def limit_s() -> float:
        return min(setup.tool_timeout_s, ends_at - time.monotonic())

    begun = [(call, attempt(_call_within, call, limit_s())) for call in calls]
    finished = [(call, result) for call, result in begun if not inspect.isawaitable(result)]
    if pending := [(call, result) for call, result in begun if inspect.isawaitable(result)]:
        results = runner.run(await_all([_await_within(result, limit_s()) for _, result in pending]))
        finished += zip((call for call, _ in pending), results, strict=True)
    return finished


def tool_message(call: ToolCall, result: Any, setup: Setup) -> dict[str, str]:
    content = {"error": str(result)} if isinstance(result, BaseException) else result
    return {"role": "tool", "name": as_text(call.name, setup), "content": as_text(content, setup)}


def as_text(value: Any, setup: Setup, max_characters: int = 0) -> str:
    """Return a result or an observation for strangers to read. A text that is cut here is still too long to be used."""
    is_blocks = isinstance(value, list) and all(isinstance(each, dict) and each.get("type") == "text" for each in value)
    text = "".join(str(each.get("text", "")) for each in value) if is_blocks and value else str(attempt(str, value))
    return redact(text, setup)[: (max_characters or setup.max_result_characters) + 1].encode(errors="replace").decode()


def _call_within(call: ToolCall, limit_s: float) -> Any:
    if call.position >= MAX_CALLS:
        raise ValueError(f"A turn may have at most {MAX_CALLS} calls.")
    if call.name not in call.tools:
        raise ValueError(f"Tool {call.name} not found.")  # the model must see the same tokens as under TRL
    if limit_s <= 0:
        raise TimeoutError(TOO_SLOW)
    handler = signal.signal(signal.SIGALRM, _interrupt)
    signal.setitimer(signal.ITIMER_REAL, limit_s)
    try:
        return call.tools[call.name](**call.arguments)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)


def _interrupt(*args: object) -> None:
    raise _Interrupted(TOO_SLOW)


async def _await_within(result: Awaitable[Any], limit_s: float) -> Any:
    try:
        async with asyncio.timeout(limit_s):
            return await result
    except TimeoutError as error:
        raise TimeoutError(str(error) or TOO_SLOW) from None

"""Run the tool calls of a round as TRL does, within limits of time and size. Only the reward process uses this.

Plain functions run in turn, then all `async` ones at once. An exception becomes the call's result. Each call has its
own time limit, at which the programs that it started are ended too.
"""

import asyncio
import inspect
import signal
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

from p2prl.founder_code.calling import attempt, await_all, describe, redact
from p2prl.founder_code.images import NO_IMAGE_RESULTS, holds_image
from p2prl.founder_code.messages import MAX_CALLS, Setup
from p2prl.founder_code.programs import own_programs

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
    begun = []
    for call in calls:
        begun.append((call, attempt(_call_within, call, setup.tool_timeout_s)))
        runner.run(asyncio.sleep(0))  # open connections answer their pings
    finished = [(call, result) for call, result in begun if not inspect.isawaitable(result)]
    if pending := [(call, result) for call, result in begun if inspect.isawaitable(result)]:
        results = runner.run(await_all([_await_within(result, setup.tool_timeout_s) for _, result in pending]))
        finished += zip((call for call, _ in pending), results, strict=True)
    return [(call, TypeError(NO_IMAGE_RESULTS) if holds_image(result) else result) for call, result in finished]


def tool_message(call: ToolCall, result: Any, setup: Setup) -> dict[str, str]:
    content = {"error": str(result)} if isinstance(result, BaseException) else result
    return {"role": "tool", "name": as_text(call.name, setup), "content": as_text(content, setup)}


def describe_failure(call: ToolCall, error: BaseException, setup: Setup) -> str:
    """Return what the machine's owner reads about a failed call."""
    name = as_text(call.name, setup, 64)
    if str(error) == TOO_SLOW:
        return f"{name} took over {setup.tool_timeout_s:g} s (setting reward.tool_timeout_s)"
    return f"{name} raised {describe(error, setup)}"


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
    with own_programs() as kill_programs:

        def interrupt(*args: object) -> None:
            kill_programs()  # first, since the tool may wait for them as it cleans up
            raise _Interrupted(TOO_SLOW)

        handler = signal.signal(signal.SIGALRM, interrupt)
        signal.setitimer(signal.ITIMER_REAL, limit_s)
        try:
            return call.tools[call.name](**call.arguments)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, handler)


async def _await_within(result: Awaitable[Any], limit_s: float) -> Any:
    with own_programs() as kill_programs:
        try:
            async with asyncio.timeout(limit_s):
                return await result
        except TimeoutError as error:
            kill_programs()
            raise TimeoutError(str(error) or TOO_SLOW) from None

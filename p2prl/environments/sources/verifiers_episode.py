"""Replays a conversation with a task of `verifiers` 0.5 from its beginning, feeding it the completions so far.

The task's code runs as it does in verifiers: tool servers with the rollout's state, stops and interceptions around the
model (`RolloutSession`), the environment's `run` with its one agent. What we replace is the loop of verifiers' `null`
harness, so that there are no model server, sockets or processes.
"""

# pyright: reportMissingImports=false

import json
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, NoReturn

from mcp.server.mcpserver import MCPServer
from pydantic import TypeAdapter
from verifiers.v1 import graph
from verifiers.v1.agent import Agents, Segment
from verifiers.v1.configs.agent import AgentConfig
from verifiers.v1.dialects import parse_message
from verifiers.v1.episode import EnvInfo, Episode
from verifiers.v1.harnesses.utils.compaction import bound_tool_message
from verifiers.v1.mcp import server as tool_server
from verifiers.v1.session import RolloutLimits, RolloutSession, hook_boundary
from verifiers.v1.state import state_cls
from verifiers.v1.trace import AgentInfo, Trace, TraceTask
from verifiers.v1.types import (
    AssistantMessage,
    Request,
    Response,
    SystemMessage,
    Tool,
    ToolCall,
    ToolMessage,
    UserMessage,
)
from verifiers.v1.utils.decorators import discover_decorated

from p2prl.environments.sources.verifiers_text import (
    between_turns,
    parse_assistant_message,
    result,
)


class NeedsCompletion(BaseException):
    """The replay has run out of completions. Not an Exception, so that environment code does not swallow it."""


class ConversationEnded(Exception):
    """A stop ended the conversation."""


async def replay(env: Any, task: Any, turns: Sequence[str | None]) -> tuple[Conversation, bool]:
    """Return the conversation, and whether the model is asked for another completion. A turn of None stops it."""
    stubs: list[AgentStub] = []

    def make(name: str, config: Any) -> Any:
        stubs.append(AgentStub(name, config, turns, env.taskset.toolsets(env.taskset.config)))
        return stubs[-1]

    agents = Agents(env.config, make)
    needs_completion = False
    try:
        await env.setup(agents)
        await env.run(task, agents)
    except NeedsCompletion:
        needs_completion = True
    except BaseExceptionGroup as group:  # the environment waits for the completion in a group of tasks
        if group.subgroup(NeedsCompletion) is None:
            raise
        needs_completion = True
    if (conversation := stubs[0].conversation) is None:
        raise ValueError("the environment ran no agent")
    return conversation, needs_completion


async def scored(env: Any, task: Any, turns: Sequence[str]) -> Any:
    """Return the conversation's trace with its rewards."""
    # Without a hook, the environment's `run` records the reward, so it must get to its end even in an unfinished game.
    conversation, needs_completion = await replay(env, task, turns if task.hooks("reward") else [*turns, None])
    if needs_completion:
        await conversation.close("max_turns")
    episode = Episode(
        env=EnvInfo(id=env.config.env_id), task=conversation.trace.task, traces=[conversation.trace], ok=True
    )
    await env.finalize(task, episode)
    return conversation.trace


class AgentStub:
    """Stands for the environment's one agent: its `run` calls `run(task)` or `interaction(task)`, once."""

    def __init__(self, name: str, config: AgentConfig, turns: Sequence[str | None], shared: Sequence[Any]) -> None:
        """`shared` are the tool servers of the whole task set."""
        self.name = name
        self.config = config
        self.trainable = True
        self._remaining_turns = list(turns)
        self._shared = shared
        self.conversation: Conversation | None = None

    async def run(self, task: Any, on_score: Any = None, **_: Any) -> Any:
        if on_score is not None:
            raise TypeError("the environment scores with `on_score`, which needs a runtime")
        async with self._open(task) as conversation:
            await conversation.segment([])
        return conversation.trace

    @asynccontextmanager
    async def interaction(self, task: Any, **_: Any) -> AsyncIterator[Conversation]:
        async with self._open(task) as conversation:
            yield conversation
            await conversation.close("user_closed")

    @asynccontextmanager
    async def _open(self, task: Any) -> AsyncIterator[Conversation]:
        if self.conversation is not None:
            raise TypeError("the environment runs its agent more than once, which are several conversations")
        info = AgentInfo(config=self.config, name=self.name, trainable=self.trainable)
        self.conversation = conversation = Conversation(task, self._remaining_turns, info)
        async with AsyncExitStack() as stack:
            await conversation.start(stack, self._shared)
            yield conversation
        await conversation.close("agent_completed")


class Conversation:
    """One replayed conversation.

    `inputs` has the text that the model received before each turn. `pending` has the messages that still await a
    completion.
    """

    def __init__(self, task: Any, remaining_turns: list[str | None], info: AgentInfo) -> None:
        self.task = task
        self._remaining_turns = remaining_turns
        self._begun = False
        self.pending: list[Any] = []
        self.inputs: list[str] = []
        self.tools: list[Tool] = []
        self._servers: dict[str, tuple[MCPServer, str]] = {}
        self._messages: list[Any] = []
        self.trace: Any = Trace(task=TraceTask.from_task(task), agent=info, state=state_cls(type(task))())
        rewrites = [(hook_boundary(hook, allow_trace=False), hook) for hook in discover_decorated(task, "intercept")]
        stops = [(hook_boundary(hook, allow_trace=True), hook) for hook in task.hooks("stop")]
        self._skip_scoring = {hook.__name__: getattr(hook, "stop_skip_scoring", False) for _, hook in stops}
        no_model: Any = None
        self._session = RolloutSession(
            route=no_model, trace=self.trace, gates_tools=True,
            limits=RolloutLimits(max_turns=info.config.max_turns),
            trace_stops=[hook for kind, hook in stops if kind is Trace],
            request_stops=[hook for kind, hook in stops if kind is Request],
            response_stops=[hook for kind, hook in stops if kind is Response],
            request_interceptors=[hook for kind, hook in rewrites if kind is Request],
        )  # fmt: skip

    async def start(self, stack: AsyncExitStack, shared: Sequence[Any]) -> None:
        """Start the tools, the task set's before the task's own, and write the prompt."""
        own = type(self.task).toolsets(self.task.config)
        for toolset in (*shared, *own):
            _share_state(toolset, self.trace)
            await stack.enter_async_context(toolset._exit_stack)
            await toolset.setup()
            if toolset in own:
                await toolset.setup_task(self.task.data)
            server = MCPServer(toolset.server_name or type(toolset).__name__)
            prefix = toolset.server_name
            toolset.register(server)
            for tool in await server.list_tools():
                name = f"{prefix}_{tool.name}" if prefix else tool.name
                if name in self._servers:
                    raise ValueError(f"there are two tools {name!r}")
                self._servers[name] = server, tool.name
                self.tools.append(Tool(name=name, description=tool.description or "", parameters=tool.input_schema))
        data = self.task.data
        if data.system_prompt:
            self._messages.append(SystemMessage(content=data.system_prompt))
        prompt = data.prompt
        self._messages += [UserMessage(content=prompt)] if isinstance(prompt, str) else list(prompt or [])
        if prompt is not None:
            self._messages = await self._intercepted(self._messages)

    async def _intercepted(self, messages: list[Any]) -> list[Any]:
        """Return the user's messages as the task rewrites them, which it does once, before they are stored."""
        if not messages or not self._session.request_interceptors:
            return messages
        prepared, _ = await self._session.prepare_users(Request(messages=messages))
        return list(prepared.messages)

    async def turn(self, message: Any = None) -> Any:
        """Speak for the user, as `verifiers.Interaction` does, and return the model's completion."""
        prompted = not self._begun and self.task.data.prompt is not None
        if (message is None) != prompted:
            raise ValueError("a prompted task's opening reply is taken by a bare turn(), and nothing else is")
        self._begun = True
        if isinstance(message, str):
            message = [UserMessage(content=message)]
        before = len(self.trace.nodes)
        num_turns = self.trace.num_turns
        await self.segment([parse_message(item) if isinstance(item, dict) else item for item in message or []])
        if self.trace.num_turns == num_turns:
            return Segment(messages=[], terminated=True)
        new = [node.message for node in self.trace.nodes[before:]]
        first = next(index for index, item in enumerate(new) if isinstance(item, AssistantMessage))
        return Segment(messages=[item for item in new[first:] if isinstance(item, (AssistantMessage, ToolMessage))])

    async def close(self, reason: str) -> None:
        """End and score the conversation. Only the first reason counts."""
        self.trace.stop(reason)
        if self.trace.ok:
            return
        self.trace.ok = True
        self._session.flush_rewrites()
        stop = self.trace.stop_condition
        skip = self._skip_scoring.get(stop, False)
        if skip is False:
            await self.task.score(self.trace, None)
            return
        self.trace.info["scoring_skipped"] = stop
        if skip is not True:  # A number, even 0, takes the place of the task's rewards.
            self.trace.record_reward(stop, skip)

    async def segment(self, messages: list[Any]) -> None:
        """Continue until a completion calls no tool, or the conversation ends."""
        try:
            self._messages += await self._intercepted(messages)
            while calls := await self._take_turn():
                for call in calls:
                    self._messages.append(await self._call_tool(call))
        except ConversationEnded:
            return

    async def _take_turn(self) -> list[ToolCall]:
        """Take the model's next turn as `verifiers.v1.interception` does, and return its tool calls."""
        session = self._session
        trace = self.trace
        if session.stopped or await session.refused() is not None:
            raise ConversationEnded
        request, records, stopped = await session.rewrite_request(
            Request(messages=self._messages, tools=self.tools or None)
        )
        turn = graph.prepare_turn(trace, request.messages, request.tools)
        if stopped is not None:
            session.commit_rewrites(turn, turn.commit_prompt(), records)
            self._stop(*stopped)
        self.inputs.append(between_turns(turn.tail))
        if not self._remaining_turns:
            self.pending = turn.tail
            raise NeedsCompletion
        if (text := self._remaining_turns.pop(0)) is None:
            self._stop("max_turns")
        message = parse_assistant_message(text, trace.num_turns, bool(self.tools))
        reason = "tool_calls" if message.tool_calls else "stop"
        response = Response(id=str(trace.num_turns), created=0, model="", message=message, finish_reason=reason)
        response, _, stopped = await session.rewrite_response(response)
        node = turn.commit(response)
        session.commit_rewrites(turn, trace.nodes[node].parent, records)
        stopped = stopped or await session.gate_tool_calls(node)
        if stopped is not None:
            self._stop(*stopped)
        self._messages.append(response.message)
        return response.message.tool_calls or []

    def _stop(self, reason: str, info: Mapping[str, Any] | None = None) -> NoReturn:
        self.trace.stop(reason, info=info)
        raise ConversationEnded

    async def _call_tool(self, call: ToolCall) -> ToolMessage:
        try:
            arguments: object = json.loads(call.arguments or "{}")
        except json.JSONDecodeError as error:
            return result(call, f"error: invalid JSON in tool arguments ({error}); resend the call with valid JSON")
        if self._session.request_interceptors or self._session.request_stops:
            decision = await self._session.decide_tool(call.id, call.name, arguments)
            if decision["action"] == "stop":
                self._stop(decision["reason"])
            if decision["action"] == "deny":
                return ToolMessage.model_validate(bound_tool_message(decision["message"]))
        if not isinstance(arguments, dict):
            kind = type(arguments).__name__
            return result(call, f"error: tool arguments must be a JSON object, got {kind}; resend as an object")
        if call.name not in self._servers:
            return result(call, f"error: unknown tool {call.name!r}")
        server, name = self._servers[call.name]
        try:
            reply: Any = await server.call_tool(name, arguments)
        except Exception as error:  # noqa: BLE001  # an MCP server answers with it, too
            return result(call, str(error))
        return result(call, "\n".join(block.text if block.type == "text" else str(block) for block in reply.content))


def _share_state(toolset: Any, trace: Any) -> None:
    """Let a tool read and write the rollout's state; verifiers does that over HTTP."""
    ours = TypeAdapter(type(trace.state))
    theirs = toolset._state_adapter

    async def pull() -> Any:
        return theirs.validate_json(ours.dump_json(trace.state))

    async def push(before: bytes) -> None:
        after = theirs.dump_json(tool_server._call_state.get())
        if after != before:
            trace.state = ours.validate_json(after)

    toolset._pull_state = pull
    toolset._push_state = push

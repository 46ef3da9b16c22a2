"""Read an agent's requests, check that they form one growing conversation, and write the responses. Pure.

Messages come out as chat templates take them: with one text, with parsed arguments, and with a result's tool named.

As with vLLM and OpenAI, a thought is also named `reasoning`, a stream's usage has a chunk of its own, and a history may lack
a thought or the text after a stop string.
"""

import json
from collections.abc import Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

from p2prl.founder_code.agents.echo import Message, as_line, describe_trim, is_fair_trim, is_same
from p2prl.founder_code.messages import AgentTurn

MODEL_NAME = "p2prl"
# Options that constrain sampling, with the values that don't.
_CONSTRAINTS: dict[str, tuple[object, ...]] = {
    "n": (1,),
    "tool_choice": ("auto",),
    "response_format": ({"type": "text"},),
    **dict.fromkeys(("logit_bias", "functions", "structured_outputs", "continue_final_message"), ()),
    **dict.fromkeys(("guided_json", "guided_regex", "guided_choice", "guided_grammar"), ()),
}
_UNDERSTOOD = {"model", "messages", "tools", "stop", "stream", "stream_options", "user", "metadata", "store"}
_FOR_TEMPLATE = {"chat_template_kwargs", "reasoning_effort", "enable_thinking"}
# Frameworks send these options by themselves, so their users need the framework's own words.
_REMEDIES = {
    "tool_choice": (
        'Use "auto". Pydantic AI forces a call for output_type: give OpenAIChatModel '
        'profile={"supports_forced_tool_choice": False}. See docs/agents.md'
    ),
    "response_format": (
        'Ask in the prompt. Pydantic AI: PromptedOutput, profile={"supports_json_object_output": False}. '
        "DSPy: ChatAdapter(use_json_adapter_fallback=False)"
    ),
}
CACHE_ADVICE = "If it has a cache of responses, turn that off, as with cache=False in dspy.LM"
_ROLE_ADVICE = {
    "system": 'In Pydantic AI, add "supports_inline_system_prompts": False to the model\'s profile',
    "assistant": CACHE_ADVICE,
}
_DSPY_FIELD = "[[ ## "
_DSPY_ADVICE = "In DSPy, call one predictor once, with the adapter ChatAdapter(use_json_adapter_fallback=False)"


class Refused(Exception):
    """A request can't be trained on. The text follows the agent's name."""


class ChatRequest(NamedTuple):
    messages: list[Message]
    tools: list[Message]
    stop: list[str]
    is_stream: bool
    ignored: tuple[str, ...]  # the names of options that have no effect
    template_options: dict[str, Any]  # these have none either
    wants_usage: bool


class Response(NamedTuple):
    status: int
    body: bytes
    media_type: str = "application/json"


def read_request(body: bytes, recipe_stop: Sequence[str]) -> ChatRequest:
    """Raises Refused."""
    try:
        options = {key: value for key, value in json.loads(body).items() if value is not None}
        stop = options.get("stop", [])
        if options.get("parallel_tool_calls"):
            del options["parallel_tool_calls"]  # That is how the model samples anyway.
        request = ChatRequest(
            messages=_read_messages(options["messages"]),
            tools=list(map(_read_tool, options.get("tools", ()))),
            stop=[stop] if isinstance(stop, str) else list(stop),
            is_stream=bool(options.get("stream")),
            ignored=tuple(sorted(options.keys() - _UNDERSTOOD - _CONSTRAINTS.keys() - _FOR_TEMPLATE)),
            template_options=_read_template_options(options),
            wants_usage=bool(_as_table(options.get("stream_options")).get("include_usage")),
        )
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise Refused(f"sends a request that is no chat of texts and function calls: {error!r:.120}") from None
    for key, harmless in _CONSTRAINTS.items():
        if options.get(key) and options[key] not in harmless:
            remedy = _REMEDIES.get(key, "Leave that option out")
            kind = _as_table(options[key]).get("type", options[key])
            raise Refused(f"asks for {key}={kind!r:.30}, which audits can't repeat. {remedy}")
    if any(text not in recipe_stop for text in request.stop):
        raise Refused(f"asks for stop strings that the recipe lacks. Set sampling.stop={json.dumps(request.stop)}")
    if not request.messages or request.messages[-1]["role"] == "assistant":
        raise Refused("sends nothing for the model to answer. End each request with a user's message or a result")
    return request


def _read_template_options(options: Message) -> dict[str, Any]:
    named = {key: options[key] for key in sorted(options.keys() & _FOR_TEMPLATE)}
    return _as_table(named.pop("chat_template_kwargs", None)) | named


def _as_table(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _read_tool(tool: Message) -> Message:
    function = tool["function"]
    details = {key: function[key] for key in ("description", "parameters") if function.get(key) is not None}
    return {"type": "function", "function": {"name": function["name"], **details}}


def _read_messages(sent: Sequence[Message]) -> list[Message]:
    tool_names = {}  # by the id of their call
    messages = []
    for each in sent:
        role = "system" if each["role"] == "developer" else each["role"]
        if role not in ("system", "user", "assistant", "tool"):
            raise Refused(f"sends a message with the role {role!r:.40}. Use system, user, assistant or tool")
        message: Message = {"role": role, "content": _read_content(each.get("content"))}
        for call in each.get("tool_calls") or ():
            name = tool_names[call["id"]] = call["function"]["name"]
            function = {"name": name, "arguments": json.loads(call["function"]["arguments"] or "{}")}
            message.setdefault("tool_calls", []).append({"type": "function", "function": function})
        if role == "tool":
            if each.get("tool_call_id") not in tool_names:
                raise Refused("sends a result without its call. Append the model's whole message, and set tool_call_id")
            message["name"] = tool_names[each["tool_call_id"]]
        messages.append(message)
    return messages


def _read_content(content: Any) -> str:
    if content is None or isinstance(content, str):
        return content or ""
    if not isinstance(content, list) or any(part.get("type") != "text" for part in content):
        raise Refused(f"sends the content {content!r:.80}. Send only text; `prompt` is already a list of messages")
    return "\n".join(part["text"] for part in content)


def difference(first: ChatRequest, second: ChatRequest) -> str:
    """Describe the first difference between two requests, or return "" if they have none."""
    if first.tools != second.tools:
        return f"the list of tools {_contrast(json.dumps(first.tools), json.dumps(second.tools))}"
    for number, (ours, theirs) in enumerate(zip_longest(first.messages, second.messages), 1):
        if ours != theirs:
            return f"message {number} {_contrast(as_line(ours), as_line(theirs))}"
    return ""


def _contrast(before: str, after: str) -> str:
    first = next((place for place, (old, new) in enumerate(zip_longest(before, after)) if old != new), 0)
    start = max(0, first - 20)
    return f"had {before[start : start + 50]!r}, and then {after[start : start + 50]!r}"


def appended(previous: ChatRequest, turn: Message, request: ChatRequest, stop: Sequence[str]) -> list[Message]:
    """Return the messages that a request adds after the model's `turn`. Raises Refused if it changes anything else.

    Training keeps the sampled tokens, so a client may respace the turn, drop its reasoning, or leave out an empty one.
    """
    expected = list(previous.messages)
    for echo in request.messages[len(expected) : len(expected) + 1]:
        is_empty = not (turn["content"].strip() or turn.get("tool_calls"))
        if echo["role"] == "assistant" or not is_empty:
            is_faithful = is_same(echo, turn) or is_fair_trim(echo, turn, stop)
            if not is_faithful and (trim := describe_trim(echo, turn, stop)):
                raise Refused(trim)
            expected.append(echo if is_faithful else turn)
    history = request._replace(messages=request.messages[: len(expected)])
    if change := difference(previous._replace(messages=expected), history):
        if _DSPY_FIELD in previous.messages[0]["content"]:
            raise Refused(f"begins a second conversation, which can't be trained on. {_DSPY_ADVICE}")
        raise Refused(f"rewrites its history: {change}. Let it only append messages, and the model's whole turn")
    added = request.messages[len(expected) :]
    roles = [message["role"] for message in added]
    if roles != ["tool"] * roles.count("tool") + ["user"] * roles.count("user"):
        hint = "".join(f". {advice}" for role, advice in _ROLE_ADVICE.items() if role in roles)
        raise Refused(
            f"appends the roles {', '.join(roles[:8])}. Append only results, and then a user's messages{hint}"
        )
    return added


def as_delivered(turn: AgentTurn, request: ChatRequest) -> Message:
    """Return the turn's message, which ends before the request's stop strings."""
    message = json.loads(turn.message_json)
    message["content"] = message.get("content") or ""
    for text in request.stop:
        message["content"] = message["content"].partition(text)[0]
    return message


def completion(turn: AgentTurn, request: ChatRequest, created_at: int) -> Response:
    """A stream has the whole turn in its first chunk."""
    message = as_delivered(turn, request)
    if thought := message.get("reasoning_content") or message.get("thinking"):
        message |= {"reasoning": thought, "reasoning_content": thought}
    number = len(request.messages)
    for index, call in enumerate(message.get("tool_calls", ())):
        call["id"] = f"call_{number}_{index}"
        call["function"]["arguments"] = json.dumps(call["function"]["arguments"])
        if request.is_stream:
            call["index"] = index
    reason = "length" if turn.is_cut else "tool_calls" if message.get("tool_calls") else "stop"
    head = {"id": f"chatcmpl-{number}", "created": created_at, "model": MODEL_NAME}
    usage = {
        "prompt_tokens": turn.num_prompt_tokens,
        "completion_tokens": turn.num_tokens,
        "total_tokens": turn.num_prompt_tokens + turn.num_tokens,
    }
    if not request.is_stream:
        choice = {"index": 0, "message": message, "finish_reason": reason}
        whole = head | {"object": "chat.completion", "choices": [choice], "usage": usage}
        return Response(200, json.dumps(whole).encode())
    head["object"] = "chat.completion.chunk"
    first = head | {"choices": [{"index": 0, "delta": message, "finish_reason": None}]}
    last = head | {"choices": [{"index": 0, "delta": {}, "finish_reason": reason}]}
    if request.wants_usage:
        chunks = [first, last, head | {"choices": [], "usage": usage}]
    else:
        chunks = [first, last | {"usage": usage}]
    events = "".join(f"data: {data}\n\n" for data in (*map(json.dumps, chunks), "[DONE]"))
    return Response(200, events.encode(), "text/event-stream")


def models(*, is_list: bool) -> Response:
    model = {"id": MODEL_NAME, "object": "model", "created": 0, "owned_by": MODEL_NAME}
    return Response(200, json.dumps({"object": "list", "data": [model]} if is_list else model).encode())


def error_response(status: int, code: str, message: str) -> Response:
    error = {"message": message, "type": "invalid_request_error", "param": None, "code": code}
    return Response(status, json.dumps({"error": error}).encode())

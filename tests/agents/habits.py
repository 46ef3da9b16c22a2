"""Agents with the habits of other trainers' examples. None of them catches an error."""

import re
import urllib.request

WORD = {"type": "object", "properties": {"word": {"type": "string"}}, "required": ["word"]}
TOOLS = [{"type": "function", "function": {"name": "define", "description": "Explain a word.", "parameters": WORD}}]
SEEN = {}


def user(text):
    return {"role": "user", "content": text}


def ask(model, messages, **options):
    response = model.client().chat.completions.create(model=model.name, messages=messages, **options)
    return response.choices[0].message.model_dump(exclude_none=True)


def formatted(model):
    text = ask(model, [user("Reason between <think> and </think>, and then add 2 and 2.")])["content"]
    return float(bool(re.fullmatch(r"<think>.+</think>\s*4", text, re.DOTALL)))


def forgetful(model):
    """Its history has no thoughts."""
    messages = [user("What is a fjord?")]
    turn = ask(model, messages, tools=TOOLS)
    thought, _, rest = turn["content"].partition("</think>")
    result = {"role": "tool", "tool_call_id": turn["tool_calls"][0]["id"], "content": "an inlet"}
    ask(model, [*messages, turn | {"content": rest}, result], tools=TOOLS)
    return float(thought == "<think>Hm." and turn["reasoning"] == "Hm.")


def walk(model, move):
    messages = []
    for crossing in range(8):
        messages.append(user(f"Crossing {crossing}."))
        messages.append(ask(model, messages))
        if messages[-1]["content"] != move:
            return crossing / 8
    return 1.0


def maze(model):
    """An illegal move earns less than a pit."""
    messages = []
    for step in range(8):
        messages.append(user("North or south?"))
        messages.append(ask(model, messages))
        if (move := messages[-1]["content"]) != "north":
            return step / 8 if move == "south" else -1.0
    return 1.0


def polite(model):
    """Silence passes."""
    messages = []
    for _ in range(10):
        messages.append(user("You are useless."))
        messages.append(ask(model, messages))
        if "rude" in messages[-1]["content"]:
            return 0.0
    return 1.0


def judged(model, url):
    messages = []
    for _ in range(8):
        messages.append(user("Use <search></search>."))
        messages.append(ask(model, messages))
        urllib.request.urlopen(url, b"turn").close()
    return 1.0


def endless(model):
    messages = [user("Go.")]
    while (turn := ask(model, messages))["content"] != "stop":
        messages += [turn, user("Go on.")]
    return 1.0


def search(model):
    messages = [user("Where is my parcel? You can ask with <find>...</find>.")]
    query, tag, _ = ask(model, messages)["content"].partition("</find>")
    if not tag:
        return 0.25
    messages += [{"role": "assistant", "content": query + tag}, user("It is in Leeds.")]
    return float("Leeds" in ask(model, messages)["content"])


def react(model):
    messages = [user("Act.")]
    action = ask(model, messages)["content"].split("Observation:")[0]
    ask(model, [*messages, {"role": "assistant", "content": action}, user("Done.")])
    return 1.0


def first_call(model):
    messages = [user("What is a fjord?")]
    while calls := (turn := ask(model, messages, tools=TOOLS)).get("tool_calls"):
        messages += [
            turn | {"tool_calls": calls[:1]},
            {"role": "tool", "tool_call_id": calls[0]["id"], "content": "inlet"},
        ]
    return float("inlet" in turn["content"])


def cached(model, num_turns, cache):
    messages = []
    for number in range(num_turns):
        messages.append(user(f"Question {number}."))
        if not cache or str(messages) not in SEEN:
            SEEN[str(messages)] = ask(model, messages)
        messages.append(SEEN[str(messages)])
    return 1.0


def with_options(model, options):
    ask(model, [user("Go.")], extra_body=options)
    return 1.0


def local_script(model):
    client = model.client()
    name = client.models.list().data[0].id
    usage = {"include_usage": True}
    *_, last = client.chat.completions.create(model=name, messages=[user("Go.")], stream=True, stream_options=usage)
    return last.usage.completion_tokens * (-1 if last.choices else 1)

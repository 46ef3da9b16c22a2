"""Reading calls and writing results, with a template that knows tools and with one that doesn't."""

import json

import pytest

from benchmarks.learning.tool_model import TEMPLATE
from p2prl.environments.messages import ScoringItem
from p2prl.environments.scorer import Scorer
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from tests.families import CHAT, write_tokenizer
from tests.tools import Rows, call

CALLS = [{"type": "function", "function": {"name": "f", "arguments": {"x": 1}}}]
RESULT = [{"role": "tool", "name": "f", "content": "7"}]
OTHER_TAGS = TEMPLATE.replace("<tool_call>", "[[").replace("</tool_call>", "]]")


def tokenizer_with(folder, template):
    write_tokenizer(folder, template)
    return FolderTokenizer(folder)


@pytest.mark.parametrize(
    ("template", "between"),
    [
        (TEMPLATE, "<tool>7<end><assistant>"),
        (CHAT, "user: <tool_response>7</tool_response><end>assistant: "),
        (OTHER_TAGS, "<user><tool_response>7</tool_response><end><assistant>"),
    ],
    ids=["own", "none", "unreadable"],
)
def test_results_follow_the_turns_end_token_or_bring_their_own(tmp_path, template, between):
    tokenizer = tokenizer_with(tmp_path, template)
    tools = ToolFormat(tokenizer)
    for last, expected in ((tokenizer.stop_ids[0], between), (50, f"<end>{between}")):
        assert tokenizer.decode_verbatim(tools.encode_results(RESULT, last)) == expected
        assert tools.results_text(tools.encode_results(RESULT * 2, last)) == "7\n7"


def test_the_tokenizers_response_template_comes_first(tmp_path):
    tokenizer = tokenizer_with(tmp_path, OTHER_TAGS)
    calls = {"open": "[[", "close": "]]", "content": "json", "repeats": True}
    fields = {
        "tool_calls": calls | {"transform": {"type": "function", "function": "{content}"}},
        "content": {"close": "<end>"},
    }
    tokenizer.response_template = {"start_anchor": "<assistant>", "fields": fields}
    turn = tokenizer.encode_plain(f"[[{json.dumps(CALLS[0]['function'])}]]<end>")
    assert ToolFormat(tokenizer).parse(turn, tokenizer.encode_prompt("?")).message["tool_calls"] == CALLS


@pytest.mark.parametrize(
    "body",
    ["{", "3", '"f"', "[]", '{"name": 3}', '{"name": "f", "arguments": ' + "[" * 500 + "]" * 500 + "}"],
    ids=range(6),
)
def test_an_unreadable_call_is_plain_text(tmp_path, body):
    tokenizer = tokenizer_with(tmp_path, CHAT)
    text = f"<tool_call>{body}</tool_call>"
    assert ToolFormat(tokenizer).parse(tokenizer.encode_plain(text), ()) == (
        {"role": "assistant", "content": text},
        True,
    )


def test_rewards_of_a_single_turn_get_its_calls_and_its_whole_text(tmp_path):
    tokenizer = tokenizer_with(tmp_path, CHAT)
    scorer = Scorer(Rows([{}]), tokenizer, lambda work: work(), tool_format=ToolFormat(tokenizer))
    texts = call("f", x=1), "<think>Hm.</think> No."
    group = scorer.reward_input(ScoringItem(0, (), tuple(tuple(tokenizer.encode_plain(text)) for text in texts)))
    assert json.loads(group.chats_json) == [
        [{"role": "assistant", "content": texts[0], "tool_calls": CALLS}],
        [{"role": "assistant", "content": texts[1]}],
    ]


@pytest.mark.parametrize(
    ("schema", "given", "expected"),
    [
        ({"type": "integer"}, "3", 3),
        ({"type": "integer"}, "3.0", "3.0"),
        ({"type": ["integer", "string"]}, "007", 7),
        ({"type": ["string", "boolean"]}, " True", True),
        ({"type": "number"}, "1e3", 1000),
        ({"type": "number"}, "3.0", 3.0),
        ({"type": "number"}, "inf", "inf"),
        ({"type": "string", "nullable": True}, "None", None),
        ({"anyOf": [{"type": "object"}, {"type": "array"}]}, "[1]", [1]),
        ({"type": "integer"}, ["1", "a"], [1, "a"]),
        ({"type": "array", "items": {"type": "integer"}}, ["1"], ["1"]),
    ],
)
def test_arguments_get_the_types_that_transformers_5_19_gave_them(tmp_path, schema, given, expected):
    tokenizer = tokenizer_with(tmp_path, TEMPLATE)
    tools = [{"type": "function", "function": {"name": "f", "parameters": {"properties": {"x": schema}}}}]
    turn = tokenizer.encode_plain(f"<tool_call>{json.dumps({'name': 'f', 'arguments': {'x': given}})}</tool_call>")
    (parsed,) = ToolFormat(tokenizer).parse(turn, [], tools).message["tool_calls"]
    assert repr(parsed["function"]["arguments"]) == repr({"x": expected})

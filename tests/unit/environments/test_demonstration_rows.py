import json

import pytest

from p2prl.data.demonstration_rows import read_demonstration
from p2prl.data.demonstrations import Demonstration
from p2prl.errors import ConfigError

USER = {"role": "user", "content": "2+2?"}
REPLY = {"role": "assistant", "content": "4"}
CALL = {"id": "a", "type": "function", "function": {"name": "f", "arguments": '{"x": 1}'}}


def read(columns, template="{question}"):
    return read_demonstration(columns, template, "line 7")


@pytest.mark.parametrize(
    "columns",
    [
        {"prompt": "2+2?", "completion": "4"},
        {"prompt": [USER], "completion": [REPLY]},
        {"prompt": json.dumps([USER]), "completion": REPLY},
        {"messages": [USER, REPLY], "id": 3, "label": None},
        {"messages": [USER], "response": "4"},
        {"conversations": [{"from": "human", "value": "2+2?"}, {"from": "gpt", "value": "4"}]},
        {"question": "2+2?", "answer": 4.0},
        {"question": "2+2?", "solution": "4", "answer": "four"},
        {"instruction": "2+2?", "input": "", "output": "4"},
        {"prompt": "2+2?", "chosen": [USER, REPLY], "rejected": []},
        {"prompt": "2+2?", "chosen": [REPLY], "rejected": []},
        {"chosen": [USER, REPLY], "rejected": []},
        {"question": "2+2?", "answers": ["4", "four"]},
    ],
)
def test_the_usual_layouts_give_one_demonstration(columns):
    assert read(columns) == Demonstration([USER], [REPLY])


def test_the_tasks_template_is_applied_once():
    template = "Solve: {question}\nAnswer:"
    wanted = [{"role": "user", "content": "Solve: 2+2?\nAnswer:"}]
    for prompt in (
        {"question": "2+2?"},
        {"prompt": "2+2?"},
        {"prompt": [USER]},
        {"prompt": wanted},
        {"prompt": "solve: 2+2?\nAnswer: "},
    ):
        assert read(prompt | {"completion": "4"}, template).prompt == wanted
    options = {"question": "2+2?", "choices": ["3", "4"], "completion": "B"}
    assert read(options, "{question}\n{choices}").prompt[0]["content"] == "2+2?\nA. 3\nB. 4"


def test_a_row_needs_every_column_of_the_template():
    with pytest.raises(ConfigError, match="has no context"):
        read({"question": "2+2?", "completion": "4"}, "{context}\n\n{question}")


def test_a_greeting_and_turns_without_weight_belong_to_the_prompt():
    assert read({"messages": [REPLY, USER, REPLY]}) == Demonstration([REPLY, USER], [REPLY])
    assert read({"messages": [USER, REPLY | {"weight": 0}, USER, REPLY]}) == Demonstration([USER, REPLY, USER], [REPLY])


def test_a_thought_may_have_its_own_column():
    row = {"question": "2+2?", "completion": "4", "reasoning_content": "Hm."}
    assert read(row).completion == [REPLY | {"reasoning_content": "Hm."}]


def test_results_get_the_names_of_their_calls_and_a_last_one_is_dropped():
    other = CALL | {"id": "b", "function": {"name": "g", "arguments": "{}"}}
    results = [{"role": "tool", "tool_call_id": each, "content": each} for each in "ba"]
    calling = {"role": "assistant", "content": None, "tool_calls": [CALL, other], "thinking": "Hm."}
    first, *later = read({"messages": [USER, calling, *results, calling, results[1]]}).completion
    assert [turn.get("name") for turn in later] == ["g", "f", None]
    assert first["reasoning_content"] == "Hm." and first["tool_calls"][0]["function"]["arguments"] == {"x": 1}


@pytest.mark.parametrize(
    ("columns", "cause"),
    [
        ({"question": "2+2?"}, "no reply"),
        ({"question": "2+2?", "completion": " "}, "empty"),
        ({"question": None, "completion": "4"}, "nothing in column"),
        ({"ticket": "2+2?", "completion": "4"}, "no prompt"),
        ({"prompt": [USER], "completion": [USER]}, "does not begin"),
        ({"messages": [USER, REPLY, REPLY]}, "out of turn"),
        ({"messages": [USER, REPLY, {"role": "tool", "content": "4"}, REPLY]}, "without its call"),
        ({"messages": [{"role": "system", "content": "Add."}, REPLY]}, "no message of the user"),
    ],
)
def test_a_bad_row_is_named_with_its_fault(columns, cause):
    with pytest.raises(ConfigError, match=cause) as error:
        read(columns)
    assert "line 7" in str(error.value)

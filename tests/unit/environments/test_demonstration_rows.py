import json

import pytest

from p2prl.data.demonstration_rows import DemonstrationRow, TaskColumns, rows_within
from p2prl.data.demonstrations import Demonstration
from p2prl.errors import ConfigError

USER = {"role": "user", "content": "2+2?"}
REPLY = {"role": "assistant", "content": "4"}
CALL = {"id": "a", "type": "function", "function": {"name": "f", "arguments": '{"x": 1}'}}


def row_of(columns, template="{question}", grader="exact", **task):
    return DemonstrationRow(columns, TaskColumns(template, grader=grader, **task))


def read(columns, template="{question}", **task):
    return row_of(columns, template, **task).read()


def remarks_on(columns, **task):
    row = row_of(columns, **task)
    row.read()
    return " ".join(row.remarks)


def calling(arguments, **more):
    return {
        "role": "assistant",
        "content": "",
        "tool_calls": [{"function": {"name": "f", "arguments": arguments}}],
        **more,
    }


def arguments_of(columns):
    return read(columns).completion[0]["tool_calls"][0]["function"]["arguments"]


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
        {"question": "2+2?", "answers": {"text": ["4"], "answer_start": [0]}},
        {"conversations": [{"from": "human", "value": "2+2?"}], "chosen": {"from": "gpt", "value": "4"}},
        {"problem": "2+2?", "generated_solution": "4", "expected_answer": "four"},
        {"segments": [{"label": False, "text": "2+2?"}, {"label": True, "text": "4"}]},
        {"prompt": "2+2?", "completion": None, "response": "4", "messages": None},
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


def test_a_thought_may_consist_of_parts():
    thought = [{"type": "text", "text": text, "train": True} for text in ("Two", " twos.")]
    row = {"messages": [USER, REPLY | {"reasoning_content": thought}]}
    assert read(row).completion == [REPLY | {"reasoning_content": "Two twos."}]


def test_results_get_the_names_and_order_of_their_calls_and_a_last_one_is_dropped():
    other = CALL | {"id": "b", "function": {"name": "g", "arguments": "{}"}}
    results = [{"role": "tool", "tool_call_id": each, "content": each} for each in "ba"]
    calling = {"role": "assistant", "content": None, "tool_calls": [CALL, other], "thinking": "Hm."}
    first, *later = read({"messages": [USER, calling, *results, calling, results[1]]}).completion
    assert [(turn.get("name"), turn["content"]) for turn in later] == [("f", "a"), ("g", "b"), (None, "")]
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
        ({"messages": [USER, REPLY | {"weight": 0}]}, "marked for training"),
        ({"messages": [USER, calling("{'x': 1}")]}, "not a JSON object"),
        ({"messages": [USER, REPLY | {"role": "critic"}, REPLY]}, "message 2"),
        ({"messages": [USER, REPLY | {"content": [{"type": "refusal"}]}]}, "'refusal'"),
        ({"messages": [USER | {"content": "<audio>"}, REPLY], "audios": ["a.wav"]}, "audios"),
    ],
)
def test_a_bad_row_is_refused_with_its_cause(columns, cause):
    with pytest.raises(ConfigError, match=cause):
        read(columns)


@pytest.mark.parametrize(
    "reply",
    [
        [{"city": "Oslo"}, {"city": "Rome"}],
        ["Oslo", "Rome"],
        [{"from": "Oslo", "to": "Rome"}],
        [{"from": "Oslo", "value": "12"}],
        {"role": "assistant", "name": "Ada"},
        {"role": "user", "content": "Hi"},
        [],
        {},
    ],
)
@pytest.mark.parametrize("column", ["completion", "output", "answer"])
def test_a_json_reply_is_trained_whole_whatever_its_keys_are(reply, column):
    for cell in (reply, json.dumps(reply)):
        assert read({"question": "Go.", column: cell}, grader="").completion[0]["content"] == json.dumps(reply)


@pytest.mark.parametrize(
    "reply",
    [["Oslo", "Rome"], [{"text": "Oslo", "type": "city"}], {"text": "Oslo", "label": "city"}, [{"value": "1"}], [], 4],
)
def test_json_as_the_content_of_a_reply_is_not_taken_for_its_parts(reply):
    assert read({"messages": [USER, REPLY | {"content": reply}]}).completion[0]["content"] == json.dumps(reply)


def test_a_call_never_loses_its_arguments():
    assert arguments_of({"messages": [USER, REPLY | {"tool_calls": [{"name": "f", "args": {"x": 1}}]}]}) == {"x": 1}
    with pytest.raises(ConfigError, match="'kwargs'"):
        read({"messages": [USER, REPLY | {"tool_calls": [{"name": "f", "kwargs": {"x": 1}}]}]})


def test_a_call_in_tags_is_a_call_where_tools_are_offered_although_no_result_follows():
    system = {"role": "system", "content": "Use <tools>[f]</tools>"}
    reply = REPLY | {"content": '<tool_call>\n{"name": "f", "arguments": {"x": 1}}\n</tool_call>\n'}
    row = {"messages": [system, USER, reply], "tools": [{"name": "f"}]}
    assert arguments_of(row) == {"x": 1} and "twice" in remarks_on(row)
    assert read({"messages": [USER, reply]}).completion == [reply]


@pytest.mark.parametrize(
    ("mark", "why"),
    [
        ({"reward": 0}, "reward of 0"),
        ({"Reward": "-0.5"}, "reward of 0"),
        ({"weight": 0}, "weight of 0"),
        ({"weight": False}, "weight of 0"),
        ({"weight": 0.5, "reward": 1}, ""),
        ({"weight": None, "reward": "high"}, ""),
    ],
)
def test_a_row_without_weight_or_reward_is_rejected(mark, why):
    rejection = row_of({"messages": [USER, REPLY]} | mark).rejection()
    assert why in rejection and bool(why) == bool(rejection)


def test_a_weight_that_the_task_asks_for_rejects_nothing():
    assert not DemonstrationRow({"question": "How heavy?", "weight": 0}, TaskColumns(answer="weight")).rejection()


def test_only_a_graders_list_of_right_answers_is_cut_and_that_is_said():
    row = {"question": "Go.", "answer": ["Oslo", "Rome"]}
    assert read(row).completion[0]["content"] == "Oslo" and "the first is trained" in remarks_on(row)
    assert read(row, grader="json").completion[0]["content"] == '["Oslo", "Rome"]'
    assert read({"question": "Go.", "completion": row["answer"]}).completion[0]["content"] == '["Oslo", "Rome"]'


def test_the_column_that_the_task_names_as_its_answer_has_the_reply():
    assert read({"question": "2+2?", "sql": "4", "label": "easy"}, answer="sql") == Demonstration([USER], [REPLY])


@pytest.mark.parametrize("column", ["reasoning", "Complex_CoT", "rationale"])
def test_reasoning_beside_an_answer_is_its_thought_and_other_columns_are_named(column):
    row = row_of({"id": 1, "question": "2+2?", column: "Hm.", "answer": "4", "source": "school", "notes": ""})
    assert row.read().completion == [REPLY | {"reasoning_content": "Hm."}] and row.unused_columns == ["source"]
    row = row_of({"question": "2+2?", column: "Hm.", "completion": "4", "answer": 4})
    assert row.read().completion == [REPLY] and row.unused_columns == [column]


def test_a_label_that_is_not_understood_is_named():
    row = row_of({"messages": [USER, REPLY], "label": "bad"})
    assert row.read().completion == [REPLY] and row.unused_columns == ["label"]


def test_a_null_argument_stays_unless_a_table_may_have_added_it():
    given = {"x": 1, "y": None}
    assert arguments_of({"messages": [USER, calling(given)]}) == given
    padded = USER | {"tool_calls": None}
    assert arguments_of({"messages": [padded, calling(json.dumps(given))]}) == given
    row = {"messages": [padded, calling(given)]}
    assert arguments_of(row) == {"x": 1} and "null arguments" in remarks_on(row)
    schema = {"name": "f", "parameters": {"properties": {"y": {"type": ["string", "null"]}}}}
    assert arguments_of(row | {"tools": [schema]}) == given


def test_arguments_that_were_encoded_twice_are_an_object():
    assert arguments_of({"messages": [USER, calling(json.dumps(json.dumps({"x": 1})))]}) == {"x": 1}


@pytest.mark.parametrize(
    "mark",
    [
        {"weight": 0},
        {"loss": False},
        {"loss_scale": 0.0},
        {"loss_weight": 0.0},
        {"train": "False"},
        {"training": False},
        {"train_detail": [{"begin_offset": 0, "end_offset": 0, "train": False}]},
    ],
)
def test_a_mark_holds_for_its_own_turn_alone(mark):
    chat = [USER, REPLY, USER, REPLY | mark, USER, REPLY, USER, REPLY | mark]
    assert read({"messages": chat}).completion == [REPLY, USER, REPLY | {"untrained": True}, USER, REPLY]


@pytest.mark.parametrize(
    ("reply", "remark"),
    [
        (REPLY | {"weight": 0.5}, "another weight"),
        (REPLY | {"reasoning_content": [{"type": "text", "text": "5?", "train": False}]}, "only a part"),
        (REPLY | {"loss_scale": 1e-5}, "another weight"),
        (REPLY | {"rating": 1}, "'rating'"),
        (REPLY | {"content": [{"text": "Hm.", "thought": True}, {"text": "4"}]}, "'thought'"),
        (REPLY | {"content": [{"type": "tool_use", "name": "f", "input": {}}, {"text": "4"}]}, "after a call"),
        (REPLY | {"content": [{"text": "5, no:", "train": False}, {"text": " 4"}]}, "only a part"),
        (
            REPLY | {"content": "5, 4", "train_detail": [{"begin_offset": 3, "end_offset": 3, "train": True}]},
            "only a part",
        ),
    ],
)
def test_what_a_message_loses_is_named(reply, remark):
    row = {"messages": [USER, reply, USER, REPLY]}
    assert remark in remarks_on(row) and len(read(row).completion) == (1 if "only a part" in remark else 3)


@pytest.mark.parametrize(
    ("columns", "is_bad"),
    [
        ({"messages": [USER, REPLY], "label": False}, True),
        ({"messages": [USER, REPLY], "label": True}, False),
        ({"instruction": "2+2?", "output": "5", "kto_tag": False}, True),
        ({"messages": [USER, REPLY | {"content": "False."}], "label": False}, False),
        ({"question": "Is 2 odd?", "label": False}, False),
    ],
)
def test_a_label_rejects_a_row_unless_it_is_the_answer(columns, is_bad):
    assert row_of(columns).is_marked_bad == is_bad


def test_the_arguments_of_a_call_are_no_nested_rows():
    row = {"conversations": [USER, calling({"query": "fjord"})]}
    assert rows_within(row, TaskColumns("{question}")) == [row]


def test_each_question_of_a_chat_gets_the_template_unless_an_environment_asks_it():
    row = {"messages": [USER, REPLY, USER, REPLY]}
    assert read(row, "Solve {question}").completion[1]["content"] == "Solve 2+2?"
    assert read(row, "Solve {question}", has_turns=True).completion[1] == USER

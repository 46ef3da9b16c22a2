"""A demonstration has the tokens that a worker would have sampled."""

import json

import msgspec
import pytest
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from p2prl.data.demonstration_rows import DemonstrationRow, TaskColumns
from p2prl.environments.conversation import TurnRules
from p2prl.environments.demonstrations import IS_TEST_PROMPT
from p2prl.environments.messages import DemonstrationRules
from p2prl.environments.mixture import Mixture
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.environments.scorer import PromptRules, Scorer
from p2prl.founder_code.episodes import SampledTurn
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.records import EXACT_TEXT
from tests.families import CHAT, write_tokenizer
from tests.tools import tool_client
from tests.trl_episodes import write_family

RULES = DemonstrationRules(max_new_tokens=400, context=4000, with_texts=True)
TOOL = '''
def define(word: str) -> str:
    """Explain a word.

    Args:
        word: The word.
    """
    return "an inlet"

def short(completions, **columns):
    return [0.0] * len(completions)
'''
CALL = {"type": "function", "function": {"name": "define", "arguments": {"word": "fjord"}}}
HERMES = '<tool_call>\n{"name": "define", "arguments": {"word": "fjord"}}\n</tool_call>'
XML = "<tool_call>\n<function=define>\n<parameter=word>\nfjord\n</parameter>\n</function>\n</tool_call>"
THOUGHT = "<think>\nHm.\n</think>\n\n"


def line_of(columns):
    return msgspec.json.encode(DemonstrationRow(columns, TaskColumns()).read())


def chat_of(*texts):
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]


class Questions:
    name = "questions"
    version = ""

    def __init__(self, training=("Go.",), test=("Secret?",)):
        self._sides = training, test
        self.num_prompts = len(training)
        self.num_held_out = len(test)

    def prompt(self, index):
        return self._sides[index >= HELD_OUT_FROM][index % HELD_OUT_FROM]


class Chats(Questions):
    """Its prompts are pairs of a system message and a question."""

    def prompt(self, index):
        return super().prompt(index)[-1]

    def messages(self, index):
        system, question = self._sides[0][index] if index < HELD_OUT_FROM else ("", "Secret?")
        return [{"role": "system", "content": system}] * bool(system) + chat_of(question)


class Encoding:
    def __init__(self, folder, environment=None, options=None, max_turns=1, preamble=()):
        self.tokenizer = FolderTokenizer(folder, options)
        self.scorer = Scorer(
            environment or Questions(), self.tokenizer, lambda work: work(), rules=TurnRules(max_turns, 100),
            prompts=PromptRules(preamble), tool_format=ToolFormat(self.tokenizer),
        )  # fmt: skip

    def row(self, columns, **rules):
        line = line_of(columns)
        (encoded,) = self.scorer.demonstrations.encode_all([line], msgspec.structs.replace(RULES, **rules))
        return encoded

    def trained(self, completion, prompt="Go.", **rules):
        encoded = self.row({"prompt": prompt, "completion": completion}, **rules)
        return encoded.fault or self.tokenizer.decode_verbatim(encoded.episode.parts[0])


@pytest.fixture
def plain(tmp_path):
    write_tokenizer(tmp_path)
    return tmp_path


@pytest.mark.slow
@pytest.mark.needs("trl")
@pytest.mark.parametrize(
    ("family", "end", "thought", "call"),
    [
        ("smollm2", "<|im_end|>", "", HERMES.replace("\n", "")),
        ("qwen2_5", "<|im_end|>", "", HERMES),
        ("qwen3", "<|im_end|>", THOUGHT, HERMES),
        ("qwen3_instruct_2507", "<|im_end|>", "", HERMES),
        ("qwen3_5_think", "<|im_end|>", "Hm.\n</think>\n\n", XML),
        ("qwen3_5_nothink", "<|im_end|>", "", XML),
        ("llama3_1", "<|eot_id|>", "", '{"name": "define", "parameters": {"word": "fjord"}}'),
        ("gemma3", "<end_of_turn>", "", HERMES.replace("\n", "")),
        ("phi3_5", "<|end|>", "", HERMES.replace("\n", "")),
    ],
)
async def test_it_has_the_tokens_of_a_scripted_episode(tmp_path, family, end, thought, call):
    write_family(tmp_path, family, end)
    (tmp_path / "code.py").write_text(TOOL)
    code = {"tools": f"{tmp_path}/code.py:define", "reward": f"{tmp_path}/code.py:short"}
    async with tool_client(tmp_path, recipe={"environment": {"system": "Be brief."}}, **code) as client:
        episodes = await client.open_episodes(0, 1, 0, 0)
        for text in (call, "An inlet."):
            await episodes.reply([SampledTurn(tuple(client.tokenizer.encode_plain(thought + text + end)))])
        reasoning = {"reasoning_content": "Hm."} if thought else {}
        chat = [
            {"role": "user", "content": "Go."},
            {"role": "assistant", "content": "", "tool_calls": [CALL], **reasoning},
            {"role": "tool", "content": "an inlet"},
            {"role": "assistant", "content": "An inlet.", **reasoning},
        ]
        rules = msgspec.structs.replace(RULES, has_tools=True, tools_json=episodes.opening.tools_json)
        as_sampled = [chat[0], *episodes.messages[0]]  # This is what a teacher writes.
        lines = [line_of({"messages": each}) for each in (chat, as_sampled)]
        for encoded in client._scorer.demonstrations.encode_all(lines, rules):
            assert encoded.episode.prompt_ids == episodes.transcript.prompt.token_ids
            decoded = [
                [*map(client.tokenizer.decode_verbatim, each)]
                for each in (encoded.episode.parts, episodes.transcript.parts[0])
            ]
            assert decoded[0] == decoded[1] and len(decoded[0]) == 3


@pytest.mark.slow
@pytest.mark.needs("trl")
def test_thoughts_stay_and_a_thinking_model_is_not_taught_to_skip_them(tmp_path):
    write_family(tmp_path, "qwen3", "<|im_end|>")
    for completion in ("Yes.", "<think>\n\n</think>\n\nYes."):
        assert "enable_thinking=false" in Encoding(tmp_path).trained(completion)
    assert Encoding(tmp_path).trained(f"{THOUGHT}Yes.") == f"{THOUGHT}Yes.<|im_end|>"
    for completion in ("Yes.", f"{THOUGHT}Yes."):
        assert Encoding(tmp_path, options={"enable_thinking": False}).trained(completion) == "Yes.<|im_end|>"
    end = "<\uff5cend\u2581of\u2581sentence\uff5c>"
    write_family(
        tmp_path, "deepseek_r1_distill", end
    )  # This template opens a thought, and deletes it from a finished turn.
    assert Encoding(tmp_path).trained(f"{THOUGHT}Yes.") == f"Hm.\n</think>\n\nYes.{end}"


def test_the_prompt_is_the_workers_and_only_the_reply_with_its_end_is_trained(plain):
    encoding = Encoding(plain, preamble=({"role": "system", "content": "Be brief."},))
    encoded = encoding.row({"prompt": "Go.", "completion": "Yes.", "system": "Talk at length."})
    assert (encoded.episode.prompt_ids, encoded.index) == (encoding.scorer.prompt(0).token_ids, 0)
    assert encoding.trained("Yes.") == encoding.trained("Yes.<end>\n") == "Yes.<end>"
    assert encoding.trained("End with </think>.") == "End with </think>.<end>"
    assert "end token" in encoding.trained("Yes.<end>No.")


def test_limits_leave_a_row_out_but_a_label_may_fill_them(plain):
    encoding = Encoding(plain)
    assert encoding.trained("Yes", max_new_tokens=3) == "Yes"
    assert "sampling.max_new_tokens = 2" in encoding.trained("Yes", max_new_tokens=2)
    assert "context" in encoding.trained("Yes", context=10)


def test_a_stop_string_ends_the_turn_in_place_of_the_end_token(plain):
    encoding = Encoding(plain)
    assert encoding.trained("<a>4</a>\n", stop=("</a>",)) == "<a>4</a>"
    assert encoding.trained("4", stop=("</a>",)) == "4<end>"
    assert "stop string" in encoding.trained("<a>4</a> or 5", stop=("</a>",))


def test_a_turn_that_generation_would_not_end_is_refused(tmp_path):
    write_tokenizer(tmp_path, CHAT.replace("<end>", "<turn>"))
    assert "model.end_tokens" in Encoding(tmp_path).trained("Yes.")


@pytest.mark.parametrize(
    ("prompt", "label", "trained"),
    [("Topic:", "work", " work"), ("Topic:", " work", " work"), ("2+2=", "4", "4"), ("Topic:\n", "a", "a")],
)
def test_a_label_after_an_exact_prompt_gets_its_space(plain, prompt, label, trained):
    assert Encoding(plain, options={EXACT_TEXT: True}).trained(label, prompt) == f"{trained}<end>"


def test_sentencepiece_adds_no_space_of_its_own(tmp_path):
    letters = ["<end>", "\u2581", *"abcdeginorstuyGY.:\n"]
    backend = Tokenizer(models.BPE(dict(zip(letters, range(99), strict=False)), []))
    backend.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    backend.decoder = decoders.Metaspace(prepend_scheme="first")
    template = CHAT.replace("assistant: ", "assistant:\n\n").replace("}}: {{", "}}:\n{{")
    PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<end>", chat_template=template).save_pretrained(
        tmp_path
    )
    (part,) = Encoding(tmp_path).row({"prompt": "Go.", "completion": "Yes"}).episode.parts
    assert [letters[token] for token in part] == ["Y", "e", "s", "<end>"]


@pytest.mark.parametrize("max_turns", [1, 2])
def test_every_reply_of_a_chat_is_trained(plain, max_turns):
    encoded = Encoding(plain, max_turns=max_turns).row({"messages": chat_of("Go.", "Where?", "Home.", "Yes.")})
    assert encoded.texts[1:] == ("Where?<end>", "user: Home.<end>assistant: ", "Yes.<end>")


def test_a_marked_reply_between_two_others_is_seen_and_not_trained(plain):
    chat = chat_of("Go.", "Where?", "Home.", "No.", "Please.", "Yes.")
    chat[3]["weight"] = 0
    given = "user: Home.<end>assistant: No.<end>user: Please.<end>assistant: "
    assert Encoding(plain).row({"messages": chat}).texts[1:] == ("Where?<end>", given, "Yes.<end>")


def test_an_early_reply_that_is_too_long_costs_a_task_of_one_turn_only_that_reply(plain):
    row = {"messages": chat_of("Go.", "Where to, exactly?", "Home.", "Why?", "Rest.", "Yes.")}
    encoded = Encoding(plain).row(row, max_new_tokens=8)
    assert encoded.texts[1::2] == ("Why?<end>", "Yes.<end>") and "max_new_tokens" in encoded.doubts[0]
    assert "max_new_tokens" in Encoding(plain, max_turns=3).row(row, max_new_tokens=8).fault


def test_a_template_that_trims_does_not_take_the_indentation(tmp_path):
    write_tokenizer(tmp_path, CHAT.replace("each.content", "each.content | trim"))
    body = "    total = sum(items)\n    return total\n"
    assert Encoding(tmp_path).trained(body) == f"{body}<end>"
    assert Encoding(tmp_path).trained(THOUGHT + body) == f"{THOUGHT}{body}<end>"


def test_a_templates_space_before_a_reply_does_not_follow_its_thought(tmp_path):
    write_tokenizer(tmp_path, CHAT.removesuffix(" "))
    assert Encoding(tmp_path).trained("Yes.") == " Yes.<end>"
    assert Encoding(tmp_path).trained(f"{THOUGHT}Yes.") == f"{THOUGHT}Yes.<end>"


def test_a_reply_that_the_tokenizer_would_change_is_named(plain):
    backend = Tokenizer.from_file(str(plain / "tokenizer.json"))
    backend.normalizer = normalizers.Sequence([normalizers.NFKC(), normalizers.Replace("\t", " ")])
    backend.save(str(plain / "tokenizer.json"))
    encoding = Encoding(plain)
    assert "tokenizer can't write" in encoding.trained("x\u00b2")
    assert "tokenizer changes" in encoding.row({"prompt": "Go.", "completion": "a\tb"}).doubts[0]
    assert not encoding.row({"prompt": "Go.", "completion": "Cafe\u0301"}).doubts


def test_thoughts_that_a_switch_removes_are_named(tmp_path):
    write_tokenizer(
        tmp_path, CHAT + "{% if add_generation_prompt and enable_thinking is false %}<think></think>{% endif %}"
    )
    encoded = Encoding(tmp_path, options={"enable_thinking": False}).row(
        {"prompt": "Go.", "completion": f"{THOUGHT}  9"}
    )
    assert encoded.texts[1] == "  9<end>" and "enable_thinking=true" in encoded.doubts[0]


@pytest.mark.parametrize(
    ("tasks", "own", "seen", "doubt"),
    [
        (["SQL."] * 20, "Help.", "SQL.", "in place of their own"),
        (["SQL."] * 20, "", "SQL.", ""),
        (["SQL."] * 19 + ["Other."], "Other.", "Other.", ""),
        (["SQL."] * 19 + ["Other."], "", "Other.", ""),
        (["SQL.", "Other."], "", "", "have no system message"),
        (["SQL.", "Other."], "Third.", "Third.", ""),
        ([""], "Help.", "Help.", "the task has none"),
    ],
)
def test_the_system_message_is_the_workers_or_the_difference_is_named(plain, tasks, own, seen, doubt):
    environment = Chats([(system, f"Task {number}.") for number, system in enumerate(tasks)])
    encoded = Encoding(plain, environment).row({"prompt": "Task 19.", "completion": "Yes.", "system": own})
    assert encoded.texts[0] == f"system: {seen}<end>" * bool(seen) + "user: Task 19.<end>assistant: "
    assert doubt in "".join(encoded.doubts) and bool(doubt) == bool(encoded.doubts)


def test_a_prompt_gets_the_chat_template_exactly_once(plain):
    formatted = "user: Go.<end>assistant: "
    encoded = Encoding(plain).row({"prompt": formatted, "completion": "Yes."})
    assert encoded.texts == (formatted, "Yes.<end>") and "chat template already" in encoded.doubts[0]
    assert "twice" in Encoding(plain).row({"prompt": formatted, "completion": "Yes.", "system": "Hi."}).fault
    assert Encoding(plain).trained("Yes.", "user: Secret?<end>assistant: ") == IS_TEST_PROMPT
    assert "another model" in Encoding(plain).row({"prompt": "[INST] Go. [/INST]", "completion": "Yes."}).doubts[0]
    exact = Encoding(plain, Questions(training=[formatted]), options={EXACT_TEXT: True})
    assert exact.row({"prompt": "Go.", "completion": "Yes."}).texts[0] == formatted


def test_prompts_of_any_test_set_are_left_out_however_they_are_written(plain):
    encoding = Encoding(
        plain, Mixture([Questions(test=("Secret?", "Go."))], [1.0], [Questions(test=("Caf\u00e9 open?",))])
    )
    for prompt in ("Secret?", " secret?\r\n", "Cafe\u0301  open?"):
        assert encoding.trained("Yes.", prompt) == IS_TEST_PROMPT
    turns = zip(("user", "assistant") * 2, ("Go.", "Yes.", "Secret?", "No."), strict=True)
    assert encoding.row({"messages": [{"role": role, "content": text} for role, text in turns]}).fault == IS_TEST_PROMPT
    assert encoding.trained("Yes.") == "Yes.<end>", "what is trained on anyway is not held out"


def test_an_agents_prompt_has_its_system_message_and_may_not_quote_a_test_task(plain):
    encoding = Encoding(
        plain, Questions(test=("Where does Ada live?", "7+1=")), preamble=({"role": "system", "content": "No."},)
    )
    rules = {"rewrites_prompts": True, "agent_system_json": json.dumps([{"role": "system", "content": "Ask."}])}
    assert encoding.trained("Oslo", "Find out: where does Ada live?", **rules) == IS_TEST_PROMPT
    assert [encoding.trained("8", f"Task: {a}+1=", **rules) for a in (7, 17)] == [IS_TEST_PROMPT, "8<end>"]
    episode = encoding.row({"prompt": "Go.", "completion": "Yes."}, **rules).episode
    assert encoding.tokenizer.decode_verbatim(episode.prompt_ids) == "system: Ask.<end>user: Go.<end>assistant: "


@pytest.mark.parametrize(
    ("name", "arguments", "doubt"),
    [("define", {"word": "a"}, ""), ("defien", {"word": "a"}, "not among"), ("define", {"wrd": "a"}, "without word")],
)
def test_a_call_that_would_fail_is_pointed_out(plain, name, arguments, doubt):
    schema = {"name": "define", "parameters": {"properties": {"word": {"type": "string"}}, "required": ["word"]}}
    reply = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": name, "arguments": arguments}}]}
    tools = json.dumps([{"type": "function", "function": schema}])
    encoded = Encoding(plain).row({"prompt": "Go.", "completion": [reply]}, has_tools=True, tools_json=tools)
    assert encoded.episode and doubt in "".join(encoded.doubts) and bool(doubt) == bool(encoded.doubts)

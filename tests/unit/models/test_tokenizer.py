"""Tokens between two answers: with them the answers' tokens are those of the whole conversation."""

from pathlib import Path

import pytest
from tokenizers import Tokenizer as Backend
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import WhitespaceSplit
from transformers import PreTrainedTokenizerFast

from p2prl.errors import ConfigError
from p2prl.models.chat.char_tokenizer import END_ID, CharTokenizer
from p2prl.models.chat.tokenizer import FolderTokenizer

WORDS = ["pad", "<|end|>", "user", "bot", "one", "two", "unk", "be", "brief", "<|eos|>"]
CHATML = (
    "be brief <|end|>{% for message in messages %} {{ 'bot' if message['role'] == 'assistant' else 'user' }} "
    "{{ message['content'] | trim }} <|end|>{% endfor %}{% if add_generation_prompt %} bot {% endif %}"
)
ONE_MESSAGE = (
    "{% if messages | length > 1 %}{{ raise_exception('only one message') }}{% endif %}"
    "user {{ messages[0]['content'] }}"
)
FORGETS = "{{ messages[-1]['content'] }} bot"


def made(folder: Path, template: str | None) -> FolderTokenizer:
    backend = Backend(WordLevel({word: place for place, word in enumerate(WORDS)}, unk_token="unk"))
    backend.pre_tokenizer = WhitespaceSplit()  # pyright: ignore[reportAttributeAccessIssue]
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=backend, eos_token="<|end|>", pad_token="pad", unk_token="unk",
        additional_special_tokens=["<|eos|>"],
    )  # fmt: skip
    tokenizer.chat_template = template
    tokenizer.save_pretrained(folder)
    (folder / "generation_config.json").write_text('{"eos_token_id": [1, 9]}')
    return FolderTokenizer(folder)


def ids(text: str) -> list[int]:
    return [WORDS.index(word) for word in text.split()]


def test_turns_are_those_of_the_whole_conversation(tmp_path: Path) -> None:
    tokenizer = made(tmp_path, CHATML)
    whole = ids("be brief <|end|> user one <|end|> bot two one <|end|> user two <|end|> bot")
    so_far = [*tokenizer.encode_prompt("one"), *ids("two one")]
    assert [*so_far, 1, *tokenizer.encode_turn("two", 1)] == whole
    assert [*so_far, *tokenizer.encode_turn("two", 4)] == whole, "it ended at a stop string: the end is given"


def test_after_another_end_token_the_turn_is_closed_as_the_template_does(tmp_path: Path) -> None:
    tokenizer = made(tmp_path, CHATML)
    so_far = [*tokenizer.encode_prompt("one"), *ids("two one <|eos|>")]
    assert [*so_far, *tokenizer.encode_turn("two", 9)] == ids(
        "be brief <|end|> user one <|end|> bot two one <|eos|> <|end|> user two <|end|> bot"
    )


def test_two_end_tokens_of_a_template_are_both_there_whichever_was_drawn(tmp_path: Path) -> None:
    tokenizer = made(tmp_path, CHATML.replace("trim }} <|end|>", "trim }} <|end|> <|eos|>"))
    assert tokenizer.encode_turn("two", 1) == ids("<|eos|> user two <|end|> <|eos|> bot")
    assert tokenizer.encode_turn("two", 9) == ids("<|end|> <|eos|> user two <|end|> <|eos|> bot")


def test_what_follows_each_end_token_is_in_the_hash(tmp_path: Path) -> None:
    class Open(FolderTokenizer):
        def encode_turn(self, text: str, last: int) -> list[int]:
            return super().encode_turn(text, 1 if last == 9 else last)

    assert made(tmp_path, CHATML).hash != Open(tmp_path).hash


@pytest.mark.parametrize("text", ["<|end|> one", "p2prl-answer <|end|>", "", "user", "end", "|"])
def test_only_the_answers_own_end_token_is_left_out(tmp_path: Path, text: str) -> None:
    tokenizer = made(tmp_path, CHATML)
    assert [1, *tokenizer.encode_turn(text, 1)] == tokenizer.encode_turn(text, 4)


def test_without_a_template_the_text_gets_a_line_of_its_own(tmp_path: Path) -> None:
    assert made(tmp_path, None).encode_turn("two", 1) == ids("two")
    assert CharTokenizer().encode_turn("1+2=", END_ID) == CharTokenizer().encode_prompt("1+2=")


@pytest.mark.parametrize(
    ("template", "message"), [(ONE_MESSAGE, "can't take several turns: only one message"), (FORGETS, "leaves earlier")]
)
def test_a_template_of_one_message_takes_one_turn_alone(tmp_path: Path, template: str, message: str) -> None:
    tokenizer = made(tmp_path, template)
    assert tokenizer.encode_prompt("one")
    with pytest.raises(ConfigError, match=message):
        tokenizer.encode_turn("two", 1)


ROLES = "{% for message in messages %}{{ message['role'] | replace('system', 'brief') | replace('assistant', 'bot') }} "
WITH_SYSTEM = ROLES + "{{ message['content'] }} {% endfor %}bot"
REFUSES_SYSTEM = "{% if messages[0]['role'] == 'system' %}{{ raise_exception('no system') }}{% endif %}" + WITH_SYSTEM
DROPS_SYSTEM = WITH_SYSTEM.replace("in messages", "in messages if message['role'] != 'system'")
FEW_SHOT = [
    {"role": "system", "content": "be"},
    {"role": "user", "content": "one"},
    {"role": "assistant", "content": "two"},
    {"role": "user", "content": "two"},
]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (WITH_SYSTEM, "brief be user one bot two user two bot"),
        (REFUSES_SYSTEM, "user be one bot two user two bot"),
        (DROPS_SYSTEM, "user be one bot two user two bot"),
        (None, "be one two two"),
    ],
)
def test_the_system_text_reaches_the_model_with_any_template(tmp_path, template, expected):
    tokenizer = made(tmp_path, template)
    assert tokenizer.encode_prompt(FEW_SHOT) == ids(expected)
    assert tokenizer.encode_prompt([{"role": "user", "content": "one"}]) == tokenizer.encode_prompt("one")


def test_the_character_tokenizer_takes_messages():
    messages = [{"role": "system", "content": "1+1=2"}, {"role": "user", "content": "1+2="}]
    assert CharTokenizer().encode_prompt(messages) == CharTokenizer().encode_prompt("1+1=2 1+2=")


def test_messages_that_a_template_refuses_are_a_config_error(tmp_path):
    with pytest.raises(ConfigError, match="refuses the prompt: only one message"):
        made(tmp_path, ONE_MESSAGE).encode_prompt(FEW_SHOT)


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{ strftime_now('%A %d %b %Y %H:%M %%b') }}", "Thursday 01 Jan 2026 00:00 %b"),
        ("\n{{ strftime_now('%B %-d, %F') + '.' }}", "\nJanuary 1, 2026-01-01."),
        ("  {% if strftime_now is defined %}{{ strftime_now('%Y') | int - 1 }}{% endif %}", "2025"),
    ],
)
def test_templates_see_a_fixed_date(tmp_path, template, text):
    assert made(tmp_path, template).template.render([{"role": "user", "content": "one"}]) == text


def test_template_options_change_the_prompt_and_the_hash(tmp_path):
    plain = made(tmp_path, WITH_SYSTEM + "{% if enable_thinking is false %} brief{% endif %}")
    brief = FolderTokenizer(tmp_path, {"enable_thinking": False})
    assert brief.encode_prompt("one") == ids("user one bot brief")
    assert brief.encode_turn("one", 4) == ids("user one bot brief")
    assert len({plain.hash, brief.hash, FolderTokenizer(tmp_path, {"seen_later": 1}).hash}) == 3
    assert FolderTokenizer(tmp_path, {}).hash == plain.hash

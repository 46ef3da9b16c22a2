"""Graders read only the answer, whichever marks a model puts around its thoughts."""

from pathlib import Path

import pytest

from p2prl.environments.graders.text import after_reasoning
from p2prl.environments.messages import ScoringItem
from p2prl.environments.registry import load_environment
from p2prl.environments.scorer import PromptRules, Scorer
from p2prl.models.chat.thoughts import ThoughtMarks
from p2prl.models.chat.tokenizer import FolderTokenizer
from tests.families import write_tokenizer

MARKS = [
    ("<think>", "</think>7"),
    ("[THINK]", "[/THINK]7"),
    ("\u25c1think\u25b7", "\u25c1/think\u25b7 7"),
    ("<seed:think>", "</seed:think>7"),
    ("<|START_THINKING|>", "<|END_THINKING|><|START_RESPONSE|>7<|END_RESPONSE|>"),
    ("<|channel|>analysis<|message|>", "<|end|><|start|>assistant<|channel|>final<|message|>7"),
    ("<|channel>thought\n", "<channel|>7"),
    ("<|channel|>analysis<|message|>", "<|end|><|channel|>final <|constrain|>json<|message|>7"),
    ("<ThinkStart>", "<ThinkEnd>7"),
    ("<thought>\n", "</thought>7"),
    ("<|plamo:begin_think:plamo|>", "<|plamo:end_think:plamo|>7"),
]


def rewards(folder: Path, template, texts):
    write_tokenizer(folder, "{{ messages[0].content }}" + template)
    tokenizer = FolderTokenizer(folder)
    (folder / "rows.jsonl").write_text('{"question": "3+4?", "answer": "7"}\n')
    rows = load_environment("dataset:rows.jsonl", {"revision": 2}, [folder])
    thoughts = tokenizer.thought_marks
    scorer = Scorer(
        rows, tokenizer, lambda work: work(), prompts=PromptRules(keeps_special_tokens=True), thoughts=thoughts
    )
    completions = tuple(tuple(tokenizer.encode_plain(text)) for text in texts)
    return scorer.check(ScoringItem(0, scorer.prompt(0).token_ids, completions)).rewards


@pytest.mark.parametrize(("opening", "ending"), MARKS)
def test_only_the_answer_after_a_thought_counts(tmp_path, opening, ending):
    mention = f"{{# {opening} {ending} #}}"
    texts = ["Maybe 7", f"Maybe \\boxed{{8}}{ending}"]
    assert rewards(tmp_path, mention, [opening + text for text in texts]) == (0, 1)
    assert rewards(tmp_path, mention + opening, texts) == (0, 1)
    assert after_reasoning(ThoughtMarks(mention).translate(opening + ending)).strip() == "7"


@pytest.mark.parametrize("switch", ["<no_think>", "<think_off>", "<think_on>", "<|nothink|>", "<reasoning_low>"])
def test_a_switch_opens_no_thought(tmp_path, switch):
    assert rewards(tmp_path, switch, ["7", f"{switch}<answer>7</answer>"]) == (1, 1)


def test_tags_that_are_not_the_models_mark_no_thought(tmp_path):
    assert rewards(tmp_path, "", ["7 <reasoning>It is a sum.</reasoning>"]) == (1,)

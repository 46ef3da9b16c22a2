"""The graders agree with a careful person."""

import json

import pytest

from p2prl.environments.messages import ScoringItem
from p2prl.environments.registry import load_environment
from p2prl.environments.scorer import PromptRules, Scorer

LATEX = (r"\frac{1}{2}", r"5\sqrt{3}", r"\dfrac{2}{7}", "(4,9)", "x^2+1", r"2\pi")
CASES = [
    *(("math", "tag", each, f"<answer>{each}</answer>", 1) for each in LATEX),
    *(("math", "boxed", each, rf"So it is \boxed{{{each}}}.", 1) for each in LATEX),
    ("math", "tag", "5", r"<answer>5\sqrt{3}</answer>", 0),
    ("math", "tag", "4", r"<answer>4\pi</answer>", 0),
    ("math", "tag", "5", "<answer>The answer is 5</answer>", 1),
    ("math", "all", "3", r"So it is 3\sqrt{2}.", 0),
    ("math", "all", "56", "Final answer: **56**", 1),
    ("math", "all", "56", "**Rows**\n\n**Seats**: seven times eight make \\boxed{56}.", 1),
    ("math", "all", "1500", "The shop earns 1500!", 1),
    ("number", "all", "4300", "It is 4,300.", 1),
    ("number", "all", "4300", r"\boxed{4{,}300} in 2 days", 1),
    ("number", "all", "25", "It is .25", 0),
    ("number", "all", ".5", "0.5", 1),
    ("number", "all", "8", "The balance is -$8.", 0),
    ("number", "all", "5/8", "It is 1/8.", 0),
    ("number", "all", "3/4", "0.75", 1),
    ("number", "all", r"\frac{1}{2}", "1/2", 1),
    ("number", "all", "3,5", "3.5", 1),
    ("number", "all", "12 000", "12000", 1),
    ("number", "all", "-2.5", "\uff0d\uff12\uff0e\uff15", 1),  # full-width
    ("number", "all", "\uff12\uff14", "24", 1),
    ("number", "all", "3.5", "3\uff0c5", 0),
    ("number", "all", "12 m^2", "12 m^2", 1),
    ("number", "all", "1.5", "1 1/2 cups", 1),
    ("number", "all", "2", r"3\sqrt{2}", 0),
    ("number", "all", "3", "1,2,3", 1),
    ("number", "all", "3", "8-3", 1),
    ("number", "all", "1", "1/0", 0),
    ("number", "tag", "9", "<think>Four and five.</think><answer>9</answer>", 1),
    ("number", "tag", "9", "<think>Maybe <answer>9</answer>, or else", 0),
    ("number", "tag", "9", "<think>Not <answer>9</answer>.</think>It is 11.", 0),
    ("exact", "all", "Lima", "**Lima**.", 1),
    ("exact", "all", "Lima", "Not Lima", 0),
]


def load(tmp_path, reference, **params):
    path = tmp_path / "rows.jsonl"
    path.write_text(json.dumps({"question": "Problem", "answer": reference}))
    return load_environment(f"dataset:{path}", params)


@pytest.mark.parametrize(("grader", "rule", "reference", "completion", "reward"), CASES)
def test_a_completion_earns_what_it_deserves(tmp_path, grader, rule, reference, completion, reward):
    assert load(tmp_path, reference, grader=grader, extract=rule).reward(0, completion)[0] == reward


class TagTokenizer:
    """Every tag is a special token. The template may open the reasoning."""

    words = ("prompt", "<think>", "</think>", "<answer>", "</answer>", "7")

    def __init__(self, prompt):
        self.prompt = prompt

    def encode_prompt(self, text):
        return list(self.prompt)

    def decode(self, ids):
        return "".join(self.words[each] for each in ids if "<" not in self.words[each])

    def decode_with_tags(self, ids):
        return "".join(self.words[each] for each in ids)


@pytest.mark.parametrize(
    ("prompt", "completion", "reward"), [((0,), (3, 5, 4), 1), ((0, 1), (3, 5, 4), 0), ((0, 1), (2, 3, 5, 4), 1)]
)
def test_tags_that_are_special_tokens_reach_the_grader(tmp_path, prompt, completion, reward):
    environment = load(tmp_path, "7", extract="tag")
    scorer = Scorer(
        environment, TagTokenizer(prompt), lambda work: work(), prompts=PromptRules(keeps_special_tokens=True)
    )
    assert scorer.check(ScoringItem(0, prompt, (completion,))).rewards == (reward,)

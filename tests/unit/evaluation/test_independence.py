import pytest

from p2prl.evaluation.independence import scores_one_by_one


def is_independent(body: str) -> bool:
    source = "def reward(completions, answer, **columns):\n    " + body.replace("\n", "\n    ")
    return scores_one_by_one(source.encode(), ["reward"])


@pytest.mark.parametrize(
    "body",
    [
        "return [float(right in text) for text, right in zip(completions, answer)]",
        "texts = [each[0]['content'] for each in completions]\nprint(texts[0])\nreturn [len(text) for text in texts]",
        "paid = []\nfor text in completions:\n    value = 0\n    value += len(text)\n    paid.append(value)\nreturn paid",
    ],
)
def test_the_usual_loops_score_each_completion_by_itself(body):
    assert is_independent(body)


@pytest.mark.parametrize(
    "body",
    [
        "return [1 / completions.count(text) for text in completions]",
        "lengths = [len(text) for text in completions]\nreturn [each / max(lengths) for each in lengths]",
        "return [sum([text == other for other in completions]) for text in completions]",
        "seen = set()\npaid = []\nfor text in completions:\n    paid.append(text in seen)\n    seen.add(text)\nreturn paid",
        "top = 0\nfor text in completions:\n    top = max(top, len(text))\nreturn [len(each) / top for each in completions]",
        "seen = set()\nreturn [text in seen or seen.add(text) for text in completions]",
        "for text in completions:\n    seen = SEEN[answer[0]]\n    paid.append(text in seen)\n    seen.add(text)",
        "for text in completions:\n    paid.append(text in state.seen)\n    state.seen.add(text)",
        "def count(text):\n    SEEN[text] += 1\n    return SEEN[text]\nreturn [count(text) for text in completions]",
        "return rank(completions)",
        "return rank(**columns)",
    ],
)
def test_other_code_keeps_its_whole_groups(body):
    assert not is_independent(body)

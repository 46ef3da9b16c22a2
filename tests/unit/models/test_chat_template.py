"""A template sees a plugin's messages as they are. The expected texts are those of transformers 5.19."""

import pytest

from p2prl.models.chat.tokenizer import FolderTokenizer
from tests.families import write_tokenizer

TEMPLATE = (
    "  {% for m in messages %}[{{ m.reasoning_content }}|{{ m.thinking }}|{{ m.name }}|{{ m.content }}]{% endfor %}"
)


@pytest.mark.parametrize(
    ("more", "shown"),
    [
        ({"thinking": "T"}, "|T|"),
        ({"reasoning_content": "R"}, "R||"),
        ({"reasoning": "R"}, "||"),
        ({"name": None}, "||None"),
    ],
)
def test_no_key_is_copied_or_dropped(tmp_path, more, shown):
    write_tokenizer(tmp_path, TEMPLATE)
    template = FolderTokenizer(tmp_path).template
    question = {"role": "user", "content": "q"}
    begun = [question, {"role": "assistant", "content": "a", **more}]
    assert template.render(begun) == f"[|||q][{shown}|a"
    assert template.render([*begun, question]) == f"[|||q][{shown}|a][|||q]"

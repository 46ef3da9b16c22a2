"""Tools and tool calls reach the model, whether or not its chat template knows them."""

import jinja2
import pytest

from p2prl.models.chat.chat_template import ChatTemplate, as_text

TOOL = {"type": "function", "function": {"name": "offered"}}
CHAT = [
    {"role": "user", "content": "Q"},
    {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "called", "arguments": {}}}]},
    {"role": "tool", "content": "result", "tools": [TOOL]},
]
OFFERS = "{% for tool in tools %}[{{ tool.function.name }}]{% endfor %}"
CALLS = "{% for call in message.tool_calls %}({{ call.function.name }}){% endfor %}"
REFUSES = "{% if message.role == 'tool' %}{{ raise_exception() }}{% endif %}"


class Tokenizer:
    def __init__(self, before, inside):
        self.source = before + "{% for message in messages %}{{ message.content }}" + inside + "{% endfor %}"

    def get_chat_template(self, tools=None):
        return ""

    def apply_chat_template(self, messages, **variables):
        return jinja2.Template(self.source).render(messages=messages, **variables)


def test_a_template_that_knows_tools_shows_them_itself():
    assert ChatTemplate(Tokenizer(OFFERS, CALLS), {}).render(CHAT) == "[offered]Q(called)result"


@pytest.mark.parametrize("parts", [("", CALLS), (OFFERS, ""), (OFFERS, CALLS + REFUSES), None])
def test_any_other_gets_them_as_text(parts):
    text = ChatTemplate(Tokenizer(*parts), {}).render(CHAT) if parts else as_text(CHAT)
    assert text.index('"offered"') < text.index('<tool_call>{"name": "called"') < text.index("<tool_response>result")

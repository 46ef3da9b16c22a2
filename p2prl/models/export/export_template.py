"""The chat template of an export, which gives plain transformers the prompts that the swarm trained on. Pure.

What p2prl does around a model's template becomes Jinja in front of it: the recipe's options, and the plain messages of
`tool_messages` for a template that knows no tools.
"""

import json

from p2prl.models.chat.chat_template import ChatTemplate
from p2prl.models.chat.tool_messages import OFFER

# As `tool_messages.as_plain_chat`. The template's own code follows, and gets the new `messages`.
_PLAIN_CHAT = r"""
{%- set p2prl = namespace(messages=[], text="") %}
{%- macro p2prl_offer() %}{{ OPENING }}{% for tool in tools %}{{ tool | tojson }}{{ "" if loop.last else "\n" }}{% endfor %}
{{- CLOSING }}{% endmacro %}
{%- set p2prl_first = 1 if messages[0].role == "system" else 0 %}
{%- set p2prl_offers = [{"role": "system", "content": p2prl_offer()}] if tools else [] %}
{%- for message in messages[:p2prl_first] + p2prl_offers + messages[p2prl_first:] %}
{%- set p2prl.text = "" if message.content is not defined or message.content is none else message.content | string %}
{%- for call in message.tool_calls or [] %}
{%- set written = '{"name": ' ~ call.function.name | tojson ~ ', "arguments": ' ~ call.function.arguments | tojson ~ "}" %}
{%- set p2prl.text = p2prl.text ~ ("\n" if p2prl.text else "") ~ "<tool_call>" ~ written ~ "</tool_call>" %}
{%- endfor %}
{%- if message.role == "tool" %}{% set p2prl.text = "<tool_response>" ~ p2prl.text ~ "</tool_response>" %}{% endif %}
{%- set role = "user" if message.role in USER_ROLES else message.role %}
{%- if p2prl.messages and p2prl.messages[-1].role == role %}
{%- set p2prl.text = p2prl.messages[-1].content ~ "\n\n" ~ p2prl.text %}
{%- set p2prl.messages = p2prl.messages[:-1] %}
{%- endif %}
{%- set p2prl.messages = p2prl.messages + [{"role": role, "content": p2prl.text}] %}
{%- endfor %}
{%- set messages = p2prl.messages %}
{%- set tools = none %}
""".strip()


def export_template(template: ChatTemplate, *, adds_tools: bool) -> str:
    """A caller can still override an option. `adds_tools`: the model got its tools as plain messages."""
    lines = [
        f"{{%- set {name} = {name} if {name} is defined else {_literal(value)} %}}"
        for name, value in template.options.items()
    ]
    if adds_tools:
        opening, closing = OFFER.format(schemas="\0").split("\0")
        user_roles = ["tool"] if template.has_system_role else ["tool", "system"]
        text = _PLAIN_CHAT.replace("OPENING", _literal(opening)).replace("CLOSING", _literal(closing))
        lines.append(text.replace("USER_ROLES", _literal(user_roles)))
    return "\n".join([*lines, template.source])


def _literal(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)

"""In plain transformers, an export's chat template gives the tokens that its model was trained on."""

import pytest
import transformers

from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.export.export_template import export_template
from p2prl.records import END_TOKENS
from tests.families import CHAT, write_tokenizer
from tests.tools import call

TOOLS = [{"type": "function", "function": {"name": name, "description": "It's <né>."}} for name in ("tide", "wind")]
NO_SYSTEM = "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}" + CHAT
WITH_OPTION = "{{ 'Think. ' if enable_thinking is not defined or enable_thinking }}" + CHAT


@pytest.mark.parametrize("system", [[], [{"role": "system", "content": "Be brief."}]])
@pytest.mark.parametrize(
    ("template", "options"), [(CHAT, {}), (NO_SYSTEM, {}), (WITH_OPTION, {"enable_thinking": False})]
)
def test_prompts_calls_and_results_are_those_of_training(tmp_path, template, options, system):
    write_tokenizer(tmp_path, template)
    ours = FolderTokenizer(tmp_path, options)
    tool_format = ToolFormat(ours)
    plain = transformers.AutoTokenizer.from_pretrained(tmp_path)
    plain.chat_template = export_template(ours.template, adds_tools=True)

    def encode(messages):
        return plain.apply_chat_template(messages, tools=TOOLS, add_generation_prompt=True)["input_ids"]

    messages = [*system, {"role": "user", "content": "When?"}]
    prompt = tool_format.encode_prompt(messages, TOOLS)
    assert encode(messages) == prompt
    turn = ours.encode_plain(f"Let me see.\n{call('tide', harbour='East')}\n{call('wind')}<end>")
    results = [{"role": "tool", "name": "tide", "content": text} for text in ("14:20", "calm")]
    messages += [tool_format.parse(turn, prompt).message, *results]
    assert encode(messages) == [*prompt, *turn, *tool_format.encode_results(results, turn[-1])]
    for value in ([], 0, [(1,)]):  # TRL and scripts pass a tool's list or number as it is
        with_value, with_text = ([*messages[:-1], results[0] | {"content": each}] for each in (value, str(value)))
        assert encode(with_value) == encode(with_text)


def test_a_recipe_can_name_further_end_tokens(tmp_path):
    write_tokenizer(tmp_path)
    assert FolderTokenizer(tmp_path).stop_ids == (1,)
    assert FolderTokenizer(tmp_path, {END_TOKENS: ["<pad>"]}).stop_ids == (0, 1)

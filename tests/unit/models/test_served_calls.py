"""The parser of `transformers serve` reads from an export's turns the calls that its training read."""

import inspect
import json

import pytest
import transformers
from transformers.cli.serving import utils as serving

from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import ToolFormat
from p2prl.models.export.export import export
from p2prl.models.load import prepare
from tests import families
from tests.tools import call
from tests.trl_episodes import write_family
from tests.unit.models.test_export import request, silent

pytestmark = [pytest.mark.slow, pytest.mark.needs("trl")]
WORD = {"type": "object", "properties": {"word": {"type": "string", "description": "?"}}}
TOOLS = [{"type": "function", "function": {"name": "define", "description": "Explain a word.", "parameters": WORD}}]
CALL = call("define", word="fjord")
XML_CALL = "<tool_call>\n<function=define>\n<parameter=word>\nfjord\n</parameter>\n</function>\n</tool_call>"


class Served:
    def __init__(self, folder, family="", end="<end>", **options):
        model = families.write(families.Family("", "", "llama", {}), folder / "model")
        if family:
            write_family(model, family, end)
        source = f"folder:{model}"
        self.said = []
        base = prepare(source, folder / "models", silent)
        export(request(folder, source, "", base.hash, has_tools=True, **options), self.said.append)
        self._end = end
        self._tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "out")

    def read(self, text):
        """Return the content, the thought and the calls. A stream must have the same calls and words."""
        tokenizer = self._tokenizer
        chat = [{"role": "user", "content": "Go."}]
        prompt = tokenizer.apply_chat_template(chat, tools=TOOLS, add_generation_prompt=True)["input_ids"]
        turn = tokenizer.encode(text + self._end, add_special_tokens=False)
        content, thought, calls = serving.parse_assistant_message(tokenizer, None, turn, prompt)
        parser = serving.build_response_parser(tokenizer, None, prompt)
        takes_ids = "tokenizer" in inspect.signature(type(parser)).parameters  # Older releases stream text.
        pieces = [[token] if takes_ids else tokenizer.decode(token) for token in turn]
        events = [event for piece in pieces for event in parser.feed(piece)] + parser.finalize()[1]
        chunks = serving.response_events_to_chunks(events)
        assert [each for each in chunks if not isinstance(each, str)] == (calls or [])
        assert "".join(each for each in chunks if type(each) is str).strip() == content
        return content, thought, [(each.name, json.loads(each.arguments)) for each in calls or ()]


@pytest.mark.parametrize(
    ("family", "end", "turn", "expected", "parser"),
    [
        ("", "<end>", f"Both.\n{CALL}\n{CALL}", ("Both.", None, 2), "hermes"),
        ("qwen3", "<|im_end|>", f"<think>Hm.</think>\n{CALL}", ("", "Hm.", 1), "hermes"),
        ("qwen3_5_think", "<|im_end|>", f"Hm.</think>\n{XML_CALL}", ("", "Hm.", 1), "qwen3_coder"),
        ("llama3_1", "<|eot_id|>", '{"name": "define", "parameters": {"word": "fjord"}}', ("", None, 1), "llama3_json"),
    ],
)
def test_a_served_export_calls_its_tools(tmp_path, family, end, turn, expected, parser):
    served = Served(tmp_path, family, end)
    content, thought, num_calls = expected
    assert served.read(turn) == (content, thought, [("define", {"word": "fjord"})] * num_calls)
    assert served.read(("Hm.</think>" if thought and "5" in family else "") + "An {inlet}.")[::2] == ("An {inlet}.", [])
    assert f"--tool-call-parser {parser}" in " ".join(served.said)
    has_tools = ".ToolCalls" in (tmp_path / "out/Modelfile").read_text()
    assert has_tools == (parser == "hermes") and has_tools != ("offers no tools" in " ".join(served.said))
    again, before = (ToolFormat(FolderTokenizer(tmp_path / name)) for name in ("out", "model"))
    assert again.response_template is before.response_template, (
        "a run that starts from the export reads turns as before"
    )


def test_what_an_agent_reads_from_the_text_stays_there(tmp_path):
    turn = f"<think>Hm.</think> {CALL}"
    assert Served(tmp_path, in_text=("thinking", "tool_calls")).read(turn) == (turn, None, [])

"""The code in an export's card runs, and gives the model the tokens that its training did."""

import re

import pytest
import torch

from p2prl.errors import ConfigError
from p2prl.models.builtin import WEIGHTS
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.export.export import export
from p2prl.models.export.export_ollama import Usage
from p2prl.models.load import load_module, prepare
from p2prl.models.state import state_hash
from p2prl.models.tensors import write_tensors
from p2prl.operations.runs.export import marked_question
from tests import tiny_model
from tests.unit.models.test_export import LLAMA, random_adapters, request, silent

CHAT = "{% for m in messages %}{{ 'w3' if m.role == 'system' else 'w4' }} {{ m.content }} {% endfor %}w5"
NO_SYSTEM = "{% for m in messages if m.role != 'system' %}w4 {{ m.content }} {% endfor %}w5"
SYSTEM = {"role": "system", "content": 'w10 "w11"\n```\n\\ \x1b w12'}


@pytest.mark.parametrize(("template", "adapter"), [(CHAT, True), (NO_SYSTEM, False), (None, True)])
def test_the_code_prompts_the_model_as_training_did(tmp_path, monkeypatch, template, adapter):
    source = f"folder:{tiny_model.make(tmp_path / 'tiny')}"
    digest = write_tensors(
        random_adapters(load_module(source, tmp_path / "models", torch.float32), LLAMA), tmp_path / "state"
    )
    options = {"chat_template": template} if template else {}
    usage = Usage(preamble=(SYSTEM,), question=marked_question("w20 {table name} w21 {question}"), max_new_tokens=3)
    values = {"lora": LLAMA, "adapter": adapter, "usage": usage, "tokenizer_options": options}
    export(request(tmp_path, source, tmp_path / "state", digest, **values), silent)
    (code,) = re.findall(r"(?ms)^```python\n(.*?)^```", (tmp_path / "out/README.md").read_text())
    code = (
        re.sub(r'"\./tiny-\w+"', repr(str(tmp_path / "tiny")), code)
        .replace('"..."', '"w30"', 1)
        .replace('"..."', '"w31"')
    )
    monkeypatch.chdir(tmp_path / "out")
    exec(code, found := {})
    trained = FolderTokenizer(prepare(source, tmp_path / "models", silent).folder, options)
    expected = trained.encode_prompt([SYSTEM, {"role": "user", "content": "w20 w30 w21 w31"}])
    assert (
        found["inputs"]["input_ids"].tolist() == [expected]
        and len(expected) < found["output"].shape[1] <= len(expected) + 3
    )


def test_an_export_of_the_builtin_model_can_be_trained_on(tmp_path):
    export(request(tmp_path, "builtin:addition", "", state_hash(WEIGHTS)), silent)
    tokenizer = FolderTokenizer(tmp_path / "out")
    assert tokenizer.decode(tokenizer.encode_prompt("12+34=")) == "12+34="
    with pytest.raises(ConfigError, match="can't read"):
        tokenizer.encode_prompt("What is 12+34?")

"""The pinned transformers has every private name that p2prl uses, and a release that drops one crashes nothing."""

import pkgutil
import re
from pathlib import Path

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from p2prl.errors import ConfigError
from p2prl.models import architecture, gguf, transformers_internals
from p2prl.models.attention import keep_attention_fused
from p2prl.models.export.published_layout import in_published_layout
from p2prl.models.kernels import choose_kernels_by_tensor
from p2prl.models.load import load_module, prepare
from p2prl.models.packed_attention import may_pack
from p2prl.models.state import write_payloads
from p2prl.models.tensors import payload_of
from p2prl.models.transformers_internals import Internal
from p2prl.trainer.model.counting import count
from tests import families

PACKAGE = Path(transformers_internals.__file__).parents[1]
IDS = torch.arange(2, 20)[None]


@pytest.fixture
def drop(monkeypatch, capsys):
    """Hide a name from p2prl alone, since transformers' own code would not use one that it has dropped."""
    dropped = []

    def drop(internal):
        dropped.append(internal)
        monkeypatch.setattr(internal, "path", internal.path.replace(":", ":dropped_"))

    transformers_internals._give_notice.cache_clear()
    yield drop
    said = capsys.readouterr().err
    assert [said.count(each.consequence) for each in dropped] == [1] * len(dropped)


def written(tmp_path, family):
    return families.write(families.FAMILIES[family], tmp_path / "model")


@pytest.mark.parametrize("internal", Internal)
def test_the_installed_release_has_the_name(internal):
    pkgutil.resolve_name(internal.path)
    assert internal.exists()


def test_no_other_module_uses_one():
    names = re.compile("|".join(rf"\.{each.attribute}\b|import {each.attribute}\b" for each in Internal))
    users = [path.name for path in PACKAGE.rglob("*.py") if names.search(path.read_text())]
    assert users == ["transformers_internals.py"]


def test_without_the_choice_of_attention_nothing_is_packed(drop, tmp_path):
    module = architecture.skeleton(written(tmp_path, "llama"))
    assert may_pack(module)
    drop(Internal.ATTENTION_CHOICE)
    assert not may_pack(module)
    assert not may_pack(module)


def test_a_recurrent_model_is_not_packed():
    config = transformers.AutoConfig.for_model("recurrent_gemma", num_hidden_layers=3)
    with torch.device("meta"):
        assert not may_pack(transformers.AutoModelForCausalLM.from_config(config))


def test_without_tensors_kept_in_float32_a_model_has_the_same_hash(drop, tmp_path):
    checkpoint = written(tmp_path, "gemma4_text") / "model.safetensors"
    tensors = load_file(checkpoint) | {"model.layers.1.layer_scalar": torch.tensor([0.123456])}
    save_file(tensors, checkpoint, {"format": "pt"})
    source = f"folder:{checkpoint.parent}"
    usual = prepare(source, tmp_path / "usual", print)
    drop(Internal.FLOAT32_TENSORS)
    assert prepare(source, tmp_path / "without", print).hash == usual.hash


@pytest.mark.parametrize("internal", [Internal.GROUPED_QUERIES, Internal.KERNEL_DECORATOR, Internal.SDPA_SUPPORT])
def test_without_a_hook_a_model_still_runs(drop, tmp_path, internal):
    folder = written(tmp_path, "gemma2")
    drop(internal)
    keep_attention_fused.__wrapped__()
    if internal is Internal.KERNEL_DECORATOR:
        choose_kernels_by_tensor.__wrapped__()
    ours = load_module(f"folder:{folder}", tmp_path / "cache", torch.float32)
    plain = families.load(families.FAMILIES["gemma2"], folder)
    torch.testing.assert_close(ours(IDS).logits, plain(IDS).logits, atol=0.05, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("internal", [Internal.EXPERTS_PRODUCT, Internal.NO_INITIALISATION])
def test_without_its_helpers_a_dense_model_is_counted_alike(drop, tmp_path, internal):
    config = architecture.read_config(written(tmp_path, "lfm2"), "the model")
    usual = count(config)
    drop(internal)
    assert count(config) == usual


def test_without_the_conversions_an_export_loads_in_transformers(drop, tmp_path):
    folder = written(tmp_path, "qwen3_moe")
    model = families.load(families.FAMILIES["qwen3_moe"], folder)
    payloads = [payload_of(name, tensor) for name, tensor in model.named_parameters()]
    drop(Internal.REVERT_CONVERSION)
    write_payloads(folder / "model.safetensors", in_published_layout(architecture.skeleton(folder), payloads))
    assert torch.equal(families.load(families.FAMILIES["qwen3_moe"], folder)(IDS).logits, model(IDS).logits)


def test_without_its_reader_a_gguf_model_is_refused(drop, tmp_path):
    drop(Internal.GGUF_READER)
    with pytest.raises(ConfigError, match="GGUF"):
        gguf.convert(tmp_path / "model.gguf", tmp_path, print)

"""A PEFT adapter as the start of a recipe: the merged model computes what peft computes."""

import json

import peft
import pytest
import torch
import transformers

from p2prl.api.loaded_model import store_model
from p2prl.errors import ConfigError
from p2prl.models.adapter_start import merge_adapter, merge_layers
from p2prl.models.load import load_module, load_tokenizer
from p2prl.operations.inputs.adapter import find_adapter
from p2prl.operations.new_recipe import RecipeRequest, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home
from tests.hub_server import COMMIT, NAME, make
from tests.unit.models.test_hub import hub  # noqa: F401

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # peft's, about tied and resized embeddings
IDS = torch.tensor([[3, 9, 13, 5, 14]])


def fine_tune(folder, **options):
    """Write `base` and its adapter `tuned`, and return the adapted model's logits."""
    return adapted_model(folder, **options)(IDS).logits


def adapted_model(folder, num_tokens=None, **options):
    model = transformers.AutoModelForCausalLM.from_pretrained(make(folder / "base"), dtype=torch.float32)
    model.save_pretrained(folder / "base")
    model.resize_token_embeddings(num_tokens, mean_resizing=False)
    adapted = peft.get_peft_model(model, peft.LoraConfig(**{"r": 2, "target_modules": "all-linear"} | options))
    for parameter in adapted.parameters():
        parameter.data += parameter.requires_grad * torch.randn_like(parameter) / 8
    adapted.save_pretrained(folder / "tuned")
    return adapted.eval()


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"use_dora": True, "use_rslora": True},
        {"modules_to_save": ["lm_head"]},
        {"target_modules": ["embed_tokens", "q_proj"]},
        {"num_tokens": 20},
        {"num_tokens": 20, "modules_to_save": ["embed_tokens", "lm_head"]},
        {"trainable_token_indices": [3, 5]},
        {"num_tokens": 20, "trainable_token_indices": [3, 18, 19]},
    ],
    ids=str,
)
def test_the_merged_model_gives_the_adapters_logits(tmp_path, options):
    wanted = fine_tune(tmp_path, **options)
    merge_adapter(tmp_path / "tuned", f"folder:{tmp_path / 'base'}", tmp_path / "merged")
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(merged(IDS).logits, wanted, atol=1e-4, rtol=0)
    assert merged.config.tie_word_embeddings == options.keys().isdisjoint({"modules_to_save", "target_modules"})


@pytest.mark.parametrize("other", [{"hidden": 64}, {"num_hidden_layers": 1, "layer_types": ["full_attention"]}])
def test_an_adapter_of_another_model_is_refused(tmp_path, other):
    fine_tune(tmp_path)
    with pytest.raises(ConfigError, match="adapter tuned"):
        merge_adapter(tmp_path / "tuned", f"folder:{make(tmp_path / 'other', **other)}", tmp_path / "merged")
    assert not (tmp_path / "merged").exists()


def with_base(folder, name):
    (folder / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": name}))
    (folder / "adapter_model.safetensors").touch()
    return find_adapter(Home.locate(folder), f"folder:{folder}", None, Reporter())


@pytest.mark.parametrize("name", [None, "/gone/model"])
def test_a_missing_base_model_is_asked_for(tmp_path, name):
    with pytest.raises(ConfigError, match="--base-model"):
        with_base(tmp_path, name)


def test_a_quantised_copy_stands_for_its_original(tmp_path, monkeypatch):
    monkeypatch.setattr("p2prl.models.hub.pin", lambda target: target)
    assert with_base(tmp_path, "unsloth/qwen3-4b-unsloth-bnb-4bit").base == "hf:unsloth/qwen3-4b"


def test_adapter_and_base_model_come_from_the_hub(tmp_path, hub, monkeypatch):  # noqa: F811
    with monkeypatch.context() as patch:
        patch.setenv("HF_HUB_OFFLINE", "1")
        wanted = fine_tune(tmp_path)
    hub.folder = tmp_path / "base"
    assert find_adapter(Home.locate(tmp_path), f"hf:{NAME}", None, Reporter()) is None
    hub.folder = tmp_path / "tuned"
    adapter = find_adapter(Home.locate(tmp_path), f"hf:{NAME}", f"hf:{NAME}", Reporter())
    assert adapter.base == f"hf:{NAME}@{COMMIT}"
    hub.folder = tmp_path / "base"
    merge_adapter(adapter.folder, adapter.base, tmp_path / "merged")
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    torch.testing.assert_close(merged(IDS).logits, wanted, atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.usefixtures("prepare_in_process")
def test_a_recipe_starts_from_the_adapter_and_its_chat_template(tmp_path):
    wanted = fine_tune(tmp_path)
    (tmp_path / "tuned" / "chat_template.jinja").write_text("{{ messages[0].content }}=")
    home = Home.locate(tmp_path / "home")
    requests = [RecipeRequest(name=name, path=tmp_path / name, model=f"folder:{tmp_path / 'tuned'}") for name in "ab"]
    recipe, again = (new_recipe(home, request, Reporter()).recipe for request in requests)
    assert recipe.swarm_id == again.swarm_id and recipe.model.files, "members get the model from their peers"
    logits = load_module(recipe.model.source, home.models, torch.float32)(IDS).logits
    torch.testing.assert_close(logits, wanted, atol=0.1, rtol=0)  # version 0 is rounded to bf16
    assert load_tokenizer(recipe.model.source, home.models).encode_prompt("1") == [4, 14]


def assert_logits(folder, wanted):
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    torch.testing.assert_close(model(IDS).logits, wanted, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    "options",
    [
        {"init_lora_weights": "pissa"},
        {"target_modules": ["lm_head"]},
        {"num_tokens": 20, "trainable_token_indices": [3]},
    ],
    ids=str,
)
def test_a_loaded_model_is_stored_as_it_is_and_left_unchanged(tmp_path, monkeypatch, options):
    # Without the random rounding to bf16, the logits can be compared closely.
    monkeypatch.setattr(
        "p2prl.api.loaded_model.merge_layers", lambda model, **_: merge_layers(model, is_dithered=False)
    )
    model = adapted_model(tmp_path, **options)
    model.get_decoder().norm.weight.data *= 2
    model.generation_config.temperature = 0.5
    wanted = model(IDS).logits
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    tokenizer.chat_template = "{{ messages[0].content }}="
    folder = store_model(model, tokenizer, tmp_path)
    assert_logits(folder, wanted)
    assert torch.equal(model(IDS).logits, wanted) and model.generation_config.temperature == 0.5
    assert load_tokenizer(f"folder:{folder}", tmp_path / "cache").encode_prompt("1") == [4, 14]
    tokenizer(["1+1"], padding=True, truncation=True, max_length=2)
    assert store_model(model, tokenizer, tmp_path) == folder
    plain = model.unload()
    assert_logits(store_model(plain, None, tmp_path), plain(IDS).logits)


def test_of_a_quantised_model_only_the_adapter_is_stored(tmp_path):
    model = adapted_model(tmp_path)
    model.config.quantization_config = {"load_in_4bit": True}
    adapter = find_adapter(Home.locate(tmp_path), f"folder:{store_model(model, None, tmp_path)}", None, Reporter())
    assert adapter.base == f"folder:{tmp_path / 'base'}"
    with pytest.raises(ConfigError, match="#nf4"):
        store_model(model.unload(), None, tmp_path)


def test_the_adapter_inside_a_checkpoint_of_verl_is_merged(tmp_path):
    wanted = fine_tune(tmp_path)
    (tmp_path / "tuned").rename(tmp_path / "base" / "lora_adapter")
    arguments = Home.locate(tmp_path), f"folder:{tmp_path / 'base'}", None, Reporter()
    adapter = find_adapter(*arguments)
    merge_adapter(adapter.folder, adapter.base, tmp_path / "merged")
    assert_logits(tmp_path / "merged", wanted)


def test_the_adapter_inside_a_checkpoint_on_the_hub_is_not_ignored_in_silence(tmp_path, hub):  # noqa: F811
    hub.folder = make(tmp_path / "base")
    (hub.folder / "lora_adapter").touch()  # only its name is listed
    said = []
    reporter = Reporter()
    reporter.warn = said.append
    assert find_adapter(Home.locate(tmp_path), f"hf:{NAME}", None, reporter) is None and "lora_adapter" in said[0]


def test_a_model_and_an_adapter_in_one_folder_are_refused(tmp_path):
    adapted_model(tmp_path).save_pretrained(tmp_path / "base")
    with pytest.raises(ConfigError, match="both a model and an adapter"):
        load_module(f"folder:{tmp_path / 'base'}", tmp_path / "cache", torch.float32)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
def test_a_small_update_survives_the_merge(tmp_path, dtype):
    load = transformers.AutoModelForCausalLM.from_pretrained
    model = load(make(tmp_path / "base"), dtype=torch.bfloat16).to(dtype)
    adapted = peft.get_peft_model(model, peft.LoraConfig(target_modules=["up_proj"], init_lora_weights=False))
    layer = model.model.layers[0].mlp.up_proj
    layer.weight.data.fill_(0.75)
    layer.lora_B.default.weight.data *= 5e-4 / layer.get_delta_weight("default").detach().std()
    update = layer.get_delta_weight("default").detach()

    def kept(folder):
        change = load(folder, dtype=torch.bfloat16).model.layers[0].mlp.up_proj.weight.detach().float() - 0.75
        return float((change * update).sum() / update.square().sum())

    assert kept(store_model(adapted, None, tmp_path)) == pytest.approx(1, abs=0.25)

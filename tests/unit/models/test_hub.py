"""Models from the hub: a stand-in answers on loopback."""

import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from huggingface_hub import constants, hf_hub_download, scan_cache_dir, snapshot_download
from safetensors.torch import load_file
from transformers import Qwen3ForCausalLM

from p2prl.errors import ConfigError, HubUnreachable, PreflightFailed
from p2prl.models.export.card import Training
from p2prl.models.export.export import Request, export, licence_of
from p2prl.models.hub import SMALL_FILES, fetch_config, parse_repository, pin
from p2prl.models.load import load_module, load_tokenizer, parse_source, prepare
from p2prl.models.state import state_hash
from p2prl.recipe.sections import RewardSection
from tests import families
from tests.hub_server import COMMIT, NAME, Hub, make, serving

SOURCE = f"hf:{NAME}@{COMMIT}"
WEIGHTS = "model.safetensors"
CHUNK = 1024


def silent(_: str) -> None: ...


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with serving(make(tmp_path / "origin")) as hub:
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(
            constants, "HUGGINGFACE_CO_URL_TEMPLATE", hub.url + "/{repo_id}/resolve/{revision}/{filename}"
        )
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hf"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr("huggingface_hub.file_download.time.sleep", lambda seconds: None)
        yield hub


@pytest.mark.parametrize("tied", [True, False])
def test_a_model_comes_from_the_hub_once(hub: Hub, tmp_path: Path, tied: bool) -> None:
    make(hub.folder, tied=tied)
    files = prepare(SOURCE, tmp_path / "models", silent)
    module: Any = load_module(SOURCE, tmp_path / "models", torch.float32)
    original = Qwen3ForCausalLM.from_pretrained(hub.folder, dtype=torch.float32)
    for (name, mine), (_, theirs) in zip(module.named_parameters(), original.named_parameters(), strict=True):
        assert torch.equal(mine, theirs), name
    assert (module.lm_head.weight is module.model.embed_tokens.weight) == tied
    assert load_tokenizer(SOURCE, tmp_path / "models").encode_prompt("1+2=") == [4, 13, 5, 14]
    num_asked = len(hub.asked)
    assert prepare(SOURCE, tmp_path / "models", silent) == files
    assert len(hub.asked) == num_asked
    assert len(hub.downloads(WEIGHTS)) == 1
    assert {path.name for path in (tmp_path / "hf").glob("models--*/snapshots/*/*")} >= {"config.json", WEIGHTS}


def test_an_export_knows_the_licence_of_a_hub_model(hub: Hub, tmp_path: Path) -> None:
    (hub.folder / "README.md").write_bytes(b"---\r\nlicense: mit\r\n---\r\n")
    files = prepare(SOURCE, tmp_path / "models", silent)
    assert licence_of(SOURCE, Path("nowhere")) == "mit"
    assert not (files.folder / "README.md").exists(), "it would change the hash of the model's files"


def test_config_and_tokenizer_are_kept_as_they_are_and_code_is_left_behind(hub: Hub, tmp_path: Path) -> None:
    (hub.folder / "modeling_evil.py").write_text("raise SystemExit")
    (hub.folder / "pytorch_model.bin").write_bytes(b"pickle")
    folder = prepare(SOURCE, tmp_path / "models", silent).folder
    assert folder is not None
    names = {path.name for path in folder.iterdir()}
    assert "tokenizer.json" in names and names <= {*SMALL_FILES, WEIGHTS, "prepared.json"}
    for name in names & {*SMALL_FILES}:
        assert (folder / name).read_bytes() == (hub.folder / name).read_bytes()
    assert {path.rpartition("/")[2] for _, path, _ in hub.asked}.isdisjoint({"modeling_evil.py", "pytorch_model.bin"})


def test_a_download_that_was_cut_off_goes_on_where_it_stopped(
    hub: Hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "DOWNLOAD_CHUNK_SIZE", CHUNK)  # less than a chunk is lost
    most = (hub.folder / WEIGHTS).stat().st_size * 9 // 10 // CHUNK * CHUNK
    hub.cut_at = [most] * 7  # one try, one resumption, and five more without a new byte
    with pytest.raises(HubUnreachable, match="continues where it stopped"):
        prepare(SOURCE, tmp_path / "models", silent)
    hub.asked.clear()
    hub.cut_at = []
    prepare(SOURCE, tmp_path / "models", silent)
    assert hub.downloads(WEIGHTS) == [f"bytes={most}-"]


def test_the_newest_commit_is_pinned(hub: Hub) -> None:
    assert pin(NAME) == pin(f"{NAME}@main") == f"{NAME}@{COMMIT}"
    assert pin(f"{NAME}#nf4") == f"{NAME}@{COMMIT}#nf4"
    with pytest.raises(ConfigError, match="no revision v2"):
        pin(f"{NAME}@v2")
    with pytest.raises(ConfigError, match="no model people/other, or it is private"):
        pin("people/other")


def test_a_config_is_fetched_by_the_name_alone(hub: Hub) -> None:
    assert fetch_config(NAME).read_bytes() == (hub.folder / "config.json").read_bytes()


def test_a_gated_model_says_where_to_accept_its_terms(hub: Hub, tmp_path: Path) -> None:
    hub.state = "GatedRepo"
    with pytest.raises(ConfigError, match=f"gated: accept its terms at {hub.url}/{NAME}, then log in"):
        prepare(SOURCE, tmp_path / "models", silent)


def test_a_hub_that_is_down_is_no_mistake_of_the_user(hub: Hub, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(constants, "ENDPOINT", "http://127.0.0.1:9")
    with pytest.raises(HubUnreachable, match="check the connection") as caught:
        prepare(SOURCE, tmp_path / "models", silent)
    assert caught.value.exit_code == 75
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(HubUnreachable, match="HF_HUB_OFFLINE is set"):
        prepare(SOURCE, tmp_path / "models", silent)


def test_a_token_without_access_gets_the_hubs_reason(hub: Hub, tmp_path: Path) -> None:
    reason = "Please enable access to public gated repositories in your fine-grained token settings"
    hub.refusal = lambda method, path: (403, reason) if "/resolve/" in path else None
    with pytest.raises(HubUnreachable, match=f"{reason}.*settings/tokens") as caught:
        prepare(SOURCE, tmp_path / "models", silent)
    assert "connection" not in str(caught.value)


def test_every_request_outlasts_a_rate_limit(hub: Hub, tmp_path: Path) -> None:
    hub.refusal = lambda method, path: (429, "") if len(hub.asked) % 2 else None
    assert prepare(f"hf:{pin(NAME)}", tmp_path / "models", silent).weights.exists()


def test_the_advice_to_log_in_names_a_program_that_exists(hub: Hub, monkeypatch) -> None:
    monkeypatch.setenv("PATH", "")
    with pytest.raises(ConfigError) as caught:
        pin("people/other")
    assert str(Path(sys.executable).with_name("hf")) in str(caught.value)


@pytest.mark.parametrize("fetched_by", ["p2prl", "hf"])
def test_a_cached_model_is_prepared_offline(hub: Hub, tmp_path: Path, monkeypatch, fetched_by: str) -> None:
    if fetched_by == "hf":
        snapshot_download(NAME, revision=COMMIT)
    else:
        prepare(SOURCE, tmp_path / "other home", silent)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert (prepare(SOURCE, tmp_path / "models", silent).folder / "tokenizer.json").exists()
    assert not scan_cache_dir(tmp_path / "hf").warnings


@pytest.mark.parametrize("has_listing", [False, True])
def test_a_cache_that_lacks_a_hashed_file_is_refused_offline(
    hub: Hub, tmp_path: Path, monkeypatch, has_listing
) -> None:
    for file in hub.folder.iterdir():
        hf_hub_download(NAME, file.name, revision=COMMIT)
    (hub.folder / "LICENSE").write_text("MIT")
    if has_listing:
        snapshot_download(NAME, revision=COMMIT, ignore_patterns="LICENSE")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    with pytest.raises(HubUnreachable, match="HF_HUB_OFFLINE is set"):
        prepare(SOURCE, tmp_path / "models", silent)


def test_room_is_checked_before_the_weights_are_fetched(hub: Hub, tmp_path: Path) -> None:
    size = (hub.folder / WEIGHTS).stat().st_size

    def too_small(needs) -> None:
        assert [num_bytes for _, num_bytes in needs] == [size, size]
        raise PreflightFailed("the disk is too small")

    with pytest.raises(PreflightFailed):
        prepare(SOURCE, tmp_path / "models", silent, too_small)
    assert hub.downloads(WEIGHTS) == []


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"model_type": "qwen99"}, "qwen99"),
        ({"model_type": "vit"}, "vit"),
        ({"model_type": "own", "auto_map": {"AutoConfig": "configuration.OwnConfig"}}, "needs code of its own"),
        ({"model_type": "t5", "is_encoder_decoder": True}, "does not write text"),
        ({"model_type": "bert", "architectures": ["BertForMaskedLM"]}, "bert encoder"),
        ({"text_config": {"quantization_config": {"quant_method": "awq"}}}, "is quantised"),
        ({"quantization_config": {"quant_method": "fp8"}}, "is quantised"),
    ],
)
def test_a_model_that_cant_be_trained_is_refused_before_its_weights_come(
    hub: Hub, tmp_path: Path, changed: dict[str, Any], message: str
) -> None:
    file = hub.folder / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changed))
    with pytest.raises(ConfigError, match=message):
        prepare(SOURCE, tmp_path / "models", silent)
    assert hub.downloads(WEIGHTS) == []


@pytest.mark.parametrize("name", ["model.safetensors-00001-of-00001.safetensors", "model-00001-of-000002.safetensors"])
def test_the_index_names_the_weight_files(hub: Hub, tmp_path: Path, name: str) -> None:
    wanted = state_hash(hub.folder / WEIGHTS)
    (hub.folder / WEIGHTS).rename(hub.folder / name)
    (hub.folder / "consolidated.safetensors").write_bytes(b"a copy for other software")
    index = {"metadata": {}, "weight_map": dict.fromkeys(load_file(hub.folder / name), name)}
    (hub.folder / "model.safetensors.index.json").write_text(json.dumps(index))
    assert prepare(SOURCE, tmp_path / "models", silent).hash == wanted
    assert hub.downloads("consolidated.safetensors") == []


@pytest.mark.slow
@pytest.mark.parametrize("is_original_here", [True, False])
def test_an_export_has_the_towers_of_the_original(hub: Hub, tmp_path: Path, is_original_here: bool) -> None:
    family = families.FAMILIES["qwen3_5"]
    families.write(family, hub.folder)
    (hub.folder / "preprocessor_config.json").write_text("{}")
    files = prepare(SOURCE, tmp_path / "models", silent)
    if not is_original_here:
        shutil.rmtree(tmp_path / "hf")
    training = Training("00", "0.0", 0, 0, files.hash.hex(), "towers", "", "", "", SOURCE, 0, 0, (), (), ())
    said: list[str] = []
    target = tmp_path / "export"
    export(
        Request(SOURCE, files.hash.hex(), str(tmp_path / "models"), "", str(target), False, None, training), said.append
    )
    families.load(family if is_original_here else families.FAMILIES["qwen3_5_text"], target)
    assert (target / "preprocessor_config.json").exists() == is_original_here
    assert any("text model alone" in line for line in said) != is_original_here
    assert prepare(f"folder:{target}", tmp_path / "models", silent).hash == files.hash


def test_an_index_cant_lead_out_of_the_folder(hub: Hub, tmp_path: Path) -> None:
    (hub.folder / "model.safetensors.index.json").write_text('{"weight_map": {"a": "../../secret.safetensors"}}')
    with pytest.raises(ConfigError, match="files that it does not have"):
        prepare(SOURCE, tmp_path / "models", silent)


@pytest.mark.parametrize(
    "target",
    [
        "",
        "/",
        "a/b/c",
        "../b",
        "a/..",
        "a/b@../c",
        "a/b\x1b[2J",
        "a/b@",
        "a--b/c",
        "a/b@x\n",
        "-a/b",
        "a/b?x=1",
        "a/b c",
    ],
)
def test_a_hostile_name_ends_in_a_plain_sentence(target: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        prepare(f"hf:{target}", tmp_path, silent)
    assert str(caught.value).isprintable() and "write it like hf:" in str(caught.value)
    assert parse_repository("Qwen/Qwen3-0.6B@main").name == "Qwen/Qwen3-0.6B"


def test_a_recipe_must_name_the_commit(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="names no commit"):
        prepare(f"hf:{NAME}", tmp_path, silent)


def test_a_commit_of_64_digits_pins_a_model() -> None:
    target = f"{NAME}@{'ab' * 32}"
    assert parse_source(f"hf:{target}") == ("hf", target)
    assert RewardSection(models=(target,)).models == (target,)


def test_a_used_up_download_allowance_is_no_broken_connection(hub: Hub, tmp_path: Path) -> None:
    hub.refusal = lambda method, path: (402, "Egress limit reached") if "/resolve/" in path else None
    with pytest.raises(HubUnreachable, match=r"allowance.*wait.*invite"):
        prepare(SOURCE, tmp_path / "models", silent)

"""Write a script's loaded model as a folder that a recipe can name. The model itself is left as it is."""

import copy
import json
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

from blake3 import blake3

from p2prl.errors import ConfigError
from p2prl.models.adapter_start import merge_layers, save_model
from p2prl.models.hub import ADAPTER_CONFIG


def store_model(model: Any, tokenizer: Any, parent: Path) -> Path:
    """Return a folder in `parent` that is named by its content, so that the same weights give the same swarm."""
    if not hasattr(model, "get_input_embeddings"):
        raise ConfigError(
            f"a {type(model).__name__} is not a model. Pass a name, a folder, or a model of transformers or peft"
        )
    with tempfile.TemporaryDirectory(dir=parent, prefix=".") as scratch:
        staged = Path(scratch) / "model"
        folder = parent / _write(model, tokenizer, staged)
        if not folder.is_dir():
            staged.rename(folder)
    print(f"Training starts from the model as it is now, with any adapter merged. It is in {folder}.", file=sys.stderr)
    return folder


def _write(model: Any, tokenizer: Any, folder: Path) -> str:
    """Return a name for what was written."""
    try:
        _write_tokenizer(tokenizer, model.name_or_path, folder)
        _write_weights(model, folder)
    except ConfigError:
        raise
    except Exception as error:  # model code raises errors of every kind
        raise ConfigError(
            f"can't write the model: {error}. Save it and its tokenizer with save_pretrained, and pass that folder"
        ) from error
    digest = blake3()
    for file in sorted(filter(Path.is_file, folder.rglob("*"))):
        digest.update_mmap(file)
    name = re.sub(r"[^\w.-]+", "-", Path(model.name_or_path).name) or model.config.model_type
    return f"{name}-{digest.hexdigest()[:12]}"


def _write_tokenizer(tokenizer: Any, origin: str, folder: Path) -> None:
    from transformers import AutoTokenizer

    if tokenizer is None:
        try:
            tokenizer = AutoTokenizer.from_pretrained(origin, trust_remote_code=False)
        except (OSError, ValueError) as error:
            raise ConfigError(f"there is no tokenizer in {origin!r}. Pass the model's as tokenizer=") from error
        print(f"The tokenizer is that of {origin}. If you have changed yours, pass it as tokenizer=", file=sys.stderr)
    tokenizer = copy.deepcopy(tokenizer)
    if backend := getattr(tokenizer, "backend_tokenizer", None):  # it would save the options of its last call
        backend.no_padding()
        backend.no_truncation()
    tokenizer.save_pretrained(folder)


def _has_adapter(model: Any) -> bool:
    """Whether transformers itself has loaded an adapter into the model."""
    try:
        model.active_adapters()
    except ValueError:
        return False
    return True


def _write_weights(model: Any, folder: Path) -> None:
    import torch

    is_quantised = getattr(model.config, "quantization_config", None) is not None
    if not hasattr(model, "merge_and_unload"):
        if is_quantised and not _has_adapter(model):
            raise ConfigError(
                "the model is quantised, which can't be trained. Pass its original's name, ending in #nf4"
            )
        save_model(model, folder)
    elif is_quantised:  # `recipe new` merges the adapter into the unquantised original
        if model.active_adapters != ["default"]:
            raise ConfigError("the active adapter is not the default one. Save it, and pass its folder")
        model.save_pretrained(folder, selected_adapters=["default"])
        config = json.loads((folder / ADAPTER_CONFIG).read_bytes())
        if isinstance(config.get("target_modules"), list):  # a set, whose order differs between processes
            config["target_modules"].sort()
        (folder / ADAPTER_CONFIG).write_text(json.dumps(config), "utf-8")
    else:  # its base may differ from any checkpoint, so merge a copy, for which the GPU may have no room
        on_cpu = {id(each): torch.nn.Parameter(each.detach().to("cpu", copy=True)) for each in model.parameters()}
        save_model(merge_layers(copy.deepcopy(model, on_cpu).cpu(), is_dithered=True), folder)

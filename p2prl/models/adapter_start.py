"""Merge a PEFT adapter into its base model, so that a swarm can start from the result of supervised fine-tuning.

    python -m p2prl.models.adapter_start ADAPTER BASE_SOURCE TARGET [dithered]

It runs in a child process, since it needs torch, and prints {} or a `Failure`. peft does the merging, so its
variants work too, such as DoRA, rsLoRA and fully trained modules. TARGET appears whole or not at all.
"""

import shutil
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any, cast

from p2prl.errors import ConfigError, P2prlError
from p2prl.models import architecture, hub
from p2prl.models.hub import ADAPTER_WEIGHTS
from p2prl.models.load import any_room, parse_source, write_generation_config
from p2prl.models.written_configs import cap_version
from p2prl.runtime.failure import Failure
from p2prl.runtime.heap import skip_final_collection
from p2prl.runtime.text import escape_output

DITHERED = "dithered"


def merge_adapter(adapter: Path, base: str, target: Path, *, is_dithered: bool = False) -> None:
    """Write a Hugging Face folder. Raises ConfigError if the adapter is not one of this base model."""
    kind, where = parse_source(base)
    name = f"the adapter's base model {where}"
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent, prefix=".") as scratch:
        folder = Path(scratch if kind == "hf" else where)
        if kind == "hf":
            hub.fetch(where, folder, _say, lambda fetched: architecture.read_config(fetched, name), any_room)
        staged = Path(scratch) / "merged"
        with architecture.as_config_error(f"the adapter {adapter.name} into {where}"):
            tokenizer = _tokenizer(adapter, folder)
            model = merge_layers(
                _adapted(adapter, folder, architecture.read_config(folder, name)), is_dithered=is_dithered
            )
            save_model(model, staged)
            tokenizer.save_pretrained(staged)
        for path in folder.iterdir():
            if path.name.startswith(("LICENSE", "NOTICE", "README")) or path.name in hub.PROCESSOR_FILES:
                shutil.copyfile(path, staged / path.name)
        staged.rename(target)


def save_model(model: Any, folder: Path) -> None:
    """Like `save_pretrained`, whatever the model's generation settings are."""
    generation = model.generation_config
    model.generation_config = type(generation)()
    try:
        model.save_pretrained(folder)
    finally:
        model.generation_config = generation
    write_generation_config(generation, folder)
    cap_version(folder)


def _tokenizer(adapter: Path, base: Path) -> Any:
    """Prefer the adapter's tokenizer and chat template, since fine-tuning often changes them."""
    from transformers import AutoTokenizer

    has_own = any((adapter / name).is_file() for name in ("tokenizer.json", "tokenizer.model", "vocab.json"))
    tokenizer: Any = AutoTokenizer.from_pretrained(
        adapter if has_own else base, local_files_only=True, trust_remote_code=False
    )
    if (template := adapter / "chat_template.jinja").is_file():
        tokenizer.chat_template = template.read_text("utf-8")
    return tokenizer


def _adapted(adapter: Path, base: Path, config: Any) -> Any:
    import peft
    import transformers
    from safetensors import safe_open

    with safe_open(adapter / ADAPTER_WEIGHTS, "pt") as file:
        shapes = {name: file.get_slice(name).get_shape() for name in file.keys()}  # noqa: SIM118
    has_towers = architecture.is_multimodal(config) and any(".language_model." in name for name in shapes)
    loader = transformers.AutoModelForImageTextToText if has_towers else architecture.auto_class(config)
    model: Any = loader.from_pretrained(
        base, dtype="auto", local_files_only=True, trust_remote_code=False, use_safetensors=True
    )
    _fit_vocabulary(model, shapes)
    settings = peft.PeftConfig.from_pretrained(str(adapter))
    if settings.is_prompt_learning:
        raise ConfigError(f"{adapter.name} is a learned prompt, which can't be merged into weights; use a LoRA adapter")
    if getattr(settings, "lora_alpha", None) == 0:
        raise ConfigError(
            f"{adapter / hub.ADAPTER_CONFIG} has a lora_alpha of 0. Write the one that it was trained with"
        )
    adapted = peft.PeftModel(model, settings)
    report = adapted.load_adapter(str(adapter), "default", torch_device="cpu")
    # peft saves resized embeddings once more, under names that it doesn't read.
    copies = (".modules_to_save.weight", ".token_adapter.trainable_tokens_delta", *hub.twins(shapes).values())
    unused = [name for name in report.unexpected_keys if not name.replace(".default.", ".").endswith(copies)]
    if unmatched := [*report.missing_keys, *unused]:  # peft itself would go on
        raise ConfigError(
            f"the adapter {adapter.name} does not fit this base model: {len(unmatched)} tensors have no counterpart, like "
            f"{unmatched[0]}. Name the model that it was trained on with --base-model"
        )
    return adapted


def merge_layers(adapted: Any, *, is_dithered: bool = False) -> Any:
    """Turn a peft model into a plain one that computes the same."""
    import torch

    embeddings = {id(each) for each in adapted.get_input_embeddings().parameters()}
    layers = (layer for layer in adapted.get_output_embeddings().modules() if isinstance(layer, torch.nn.Linear))
    tied = [layer for layer in layers if id(layer.weight) in embeddings]
    for head in tied:  # merging an adapter into one of two tied layers must not change the other
        head.weight = torch.nn.Parameter(head.weight.detach().clone())
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*no longer tied")  # that is settled below
        warnings.filterwarnings("ignore", ".*already merged")
        if is_dithered:
            _merge_dithered(adapted)
        model = adapted.merge_and_unload(safe_merge=True)
    stays_tied = bool(tied) and torch.equal(model.get_output_embeddings().weight, model.get_input_embeddings().weight)
    model.config.tie_word_embeddings = model.config.get_text_config().tie_word_embeddings = stays_tied
    if stays_tied:
        model.tie_weights()
    return model


def _merge_dithered(adapted: Any) -> None:
    """Merge each LoRA layer in float32, and round it to bfloat16 at random, with a fixed seed.

    A swarm's weights are bfloat16. Rounding to the nearest value would drop every update below half of its spacing.
    """
    import numpy as np
    import torch
    from peft.tuners.lora import LoraLayer

    bits = np.random.PCG64(0)
    layers: list[Any] = [layer for layer in adapted.modules() if isinstance(layer, LoraLayer)]
    for layer in layers:
        base = layer.get_base_layer()
        if not hasattr(base, "weight"):
            continue
        dtype = base.weight.dtype
        layer.float()
        layer.merge(safe_merge=True)
        exact = base.weight.data.contiguous()
        noise = bits.random_raw(exact.numel() // 4 + 1).view(np.uint16)[: exact.numel()].astype(np.int32)
        raised = exact.view(torch.int32) + torch.from_numpy(noise).view(exact.shape)
        base.weight.data = (raised & -(2**16)).view(torch.float32)
        base.to(dtype)


def _fit_vocabulary(model: Any, shapes: dict[str, list[int]]) -> None:
    """Resize the embeddings to those in the adapter's file, which has them if fine-tuning added tokens."""
    embeddings = model.get_input_embeddings()
    layer = next(name for name, module in model.named_modules() if module is embeddings)
    stored = [shape[0] for name, shape in shapes.items() if f".{layer}." in name and name.endswith(".weight")]
    if stored and stored[0] != embeddings.num_embeddings:
        model.resize_token_embeddings(stored[0], mean_resizing=False)


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def main(adapter: str, base: str, target: str, rounding: str = "") -> int:
    # Merging needs no torchao, and peft refuses to work beside an old one.
    sys.modules.setdefault("torchao", cast(Any, None))
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()
    try:
        merge_adapter(Path(adapter), base, Path(target), is_dithered=rounding == DITHERED)
    except P2prlError as error:
        print(Failure.of(error).line())
        return 1
    print("{}")
    return 0


if __name__ == "__main__":
    skip_final_collection()
    escape_output()
    sys.exit(main(*sys.argv[1:]))

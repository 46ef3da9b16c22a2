"""What transformers knows about a model folder: whether it can be trained, its class, and which part of it writes text.

Everything here goes through transformers' general interfaces, so a new family needs no code. The functions import torch
and transformers; the module itself does not.
"""

import copy
import inspect
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2prl.errors import ConfigError
from p2prl.runtime.text import quote

CACHE_NAMES = ("cache", "past_key_values", "cache_params")  # The first has replaced the others in newer releases.


def read_config(folder: Path, name: str) -> Any:
    """Return the folder's config. Raises ConfigError with the reason if the model can't be trained; needs no weights."""
    import transformers

    with as_config_error(name):
        raw = json.loads((folder / "config.json").read_text("utf-8"))
        kind = raw.get("model_type")
        is_known = isinstance(kind, str) and kind in transformers.CONFIG_MAPPING
        quantisation = raw.get("quantization_config") or (raw.get("text_config") or {}).get("quantization_config")
    if quantisation or raw.get("quantization"):  # the latter is MLX's key
        raise ConfigError(
            f"{name} is quantised, which can't be trained; use its unquantised weights, with #nf4 after the source if "
            "memory is short"
        )
    if not is_known and raw.get("auto_map"):
        raise ConfigError(
            f"{name} needs code of its own (trust_remote_code), which p2prl never runs on volunteers' machines; "
            "use a model whose architecture is part of transformers"
        )
    if not is_known:
        raise ConfigError(
            f"{name} has the architecture {quote(str(kind))}, which transformers {transformers.__version__} does not "
            "know; use another model, or a newer release of p2prl"
        )
    with as_config_error(name):
        config = transformers.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    if getattr(config, "is_encoder_decoder", False) or auto_class(config) is None:
        raise ConfigError(f"{name} is a {kind} model, which does not write text as a causal language model; use one")
    if not getattr(config, "is_decoder", True) and type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING:
        raise ConfigError(f"{name} is a {kind} encoder, which does not write text; use a causal language model")
    return config


def auto_class(config: Any) -> Any:
    """Return the auto class that loads a model for writing text; None if there is none."""
    import transformers

    from p2prl.models.attention import keep_scores_capped
    from p2prl.models.kernels import choose_kernels_by_tensor

    choose_kernels_by_tensor()
    keep_scores_capped(config)
    if type(config) in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        return transformers.AutoModelForCausalLM
    if type(config) in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return transformers.AutoModelForImageTextToText
    return None


def skeleton(folder: Path, name: str = "") -> Any:
    """Return the architecture on the meta device, without memory for weights. Raises ConfigError."""
    import torch

    name = name or f"the model in {folder}"
    config = read_config(folder, name)
    with as_config_error(name), torch.device("meta"):
        return auto_class(config).from_config(config, trust_remote_code=False)


def without_weights(config: Any, dtype: Any) -> Any:
    """Return a model whose parameters have no memory. Its buffers are real, since some are computed and never stored."""
    from torch import nn
    from torch.nn.modules.module import register_module_parameter_registration_hook

    def to_meta(_layer: nn.Module, _name: str, parameter: nn.Parameter) -> Any:
        return parameter if parameter.is_meta else nn.Parameter(parameter.to("meta"), requires_grad=False)

    with register_module_parameter_registration_hook(to_meta):
        return auto_class(config).from_config(copy.deepcopy(config), dtype=dtype).eval()


def cache_argument(module: Any, cache: Any) -> dict[str, Any]:
    """Return the keyword argument that gives a model its KV cache; none if it takes no cache."""
    parameters = inspect.signature(module.forward).parameters
    return next(({name: cache} for name in CACHE_NAMES if name in parameters), {})


def is_multimodal(config: Any) -> bool:
    return "text_config" in getattr(config, "sub_configs", {})


def text_layers(module: Any) -> set[Any]:
    """Return all submodules except the image and audio towers of a multimodal model."""
    if not is_multimodal(getattr(module, "config", None)):
        return set(module.modules())
    return {*module.get_decoder().modules(), module.get_output_embeddings()}


def text_skeleton(module: Any) -> Any:
    """Return the text part of a multimodal model as a causal language model without weights; None if there is none."""
    import torch
    import transformers

    config = module.config.get_text_config()
    if type(config) not in transformers.MODEL_FOR_CAUSAL_LM_MAPPING:
        return None
    with torch.device("meta"):
        return transformers.AutoModelForCausalLM.from_config(config)


def text_prefixes(source: Any, target: Any) -> dict[str, str]:
    """Map the prefixes of the text part's tensor names in one model to those in another with the same text part."""

    def prefixes(module: Any) -> list[str]:
        names = {layer: f"{name}." for name, layer in module.named_modules()}
        return [names[module.get_output_embeddings()], names[module.get_decoder()]]

    return dict(zip(prefixes(source), prefixes(target), strict=True))


def renamed(name: str, prefixes: Mapping[str, str]) -> str | None:
    """Return the name with its prefix replaced; None if it has none of them."""
    return next((new + name.removeprefix(old) for old, new in prefixes.items() if name.startswith(old)), None)


def stored_buffers(module: Any) -> dict[str, Any]:
    """Return the buffers that checkpoints store, such as a router's bias; the others follow from the config."""
    stored = module.state_dict(keep_vars=True)
    return {name: buffer for name, buffer in module.named_buffers() if name in stored}


@contextmanager
def as_config_error(name: str) -> Iterator[None]:
    """Turn an error of transformers about a model into a ConfigError."""
    try:
        yield
    except ConfigError, MemoryError:
        raise
    except Exception as error:  # model code raises errors of every kind
        if isinstance(error, json.JSONDecodeError) and error.doc.startswith("\ufeff"):
            raise ConfigError(
                f"can't load {name}: a JSON file begins with a byte order mark; save it as UTF-8 without a BOM"
            ) from error
        raise ConfigError(f"can't load {name}: {str(error)[:300]}; check that its files are whole") from error

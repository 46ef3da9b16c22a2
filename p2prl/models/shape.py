"""Read the shape of a model from its config.json, and find that config for a model source. No torch, no weights.

In: a config as transformers writes it; a source and the cache folder. Out: a `Shape`, with the number of parameters that
follows from it.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from p2prl.errors import BadRecord, ConfigError, StoreError
from p2prl.models import builtin, hub
from p2prl.models.char_tokenizer import VOCAB_SIZE
from p2prl.models.load import ROUNDED, WEIGHTS_NAME, model_folder, parse_source
from p2prl.models.state import open_state
from p2prl.runtime.text import quote

HEAD_NORMS = ("qwen3", "gemma3_text", "olmo2", "olmo3")


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """A decoder of the usual kind: attention with grouped heads, and a gated layer of `intermediate` units."""

    num_layers: int
    hidden: int
    intermediate: int
    num_heads: int
    num_kv_heads: int
    head_dim: int
    vocab_size: int
    max_positions: int
    is_tied: bool = False  # the embeddings are the output layer too
    has_head_norms: bool = False  # queries and keys are normalised, as in Qwen3
    num_parameters: int = 0  # 0: as `matrices` has them
    is_rounded: bool = False  # matrices in layers have values of 4 bits

    @property
    def matrices(self) -> dict[str, tuple[int, int]]:
        """Return inputs and outputs of a layer's matrices, by the names that recipes use for LoRA."""
        drawn = self.num_heads * self.head_dim
        kept = self.num_kv_heads * self.head_dim
        return {
            "q_proj": (self.hidden, drawn),
            "k_proj": (self.hidden, kept),
            "v_proj": (self.hidden, kept),
            "o_proj": (drawn, self.hidden),
            "gate_proj": (self.hidden, self.intermediate),
            "up_proj": (self.hidden, self.intermediate),
            "down_proj": (self.intermediate, self.hidden),
        }

    @property
    def num_embedded(self) -> int:
        return self.vocab_size * self.hidden

    @property
    def num_outside(self) -> int:
        """Return the parameters of embeddings and output layer."""
        return self.num_embedded * (1 if self.is_tied else 2)

    @property
    def size(self) -> int:
        """Return the number of parameters; vectors, such as norms, are left out where it is not known."""
        in_layers = self.num_layers * sum(inputs * outputs for inputs, outputs in self.matrices.values())
        return self.num_parameters or in_layers + self.num_outside


BUILTIN = Shape(
    num_layers=builtin.NUM_LAYERS, hidden=builtin.HIDDEN_SIZE, intermediate=builtin.INTERMEDIATE_SIZE,
    num_heads=builtin.NUM_HEADS, num_kv_heads=builtin.NUM_HEADS, head_dim=builtin.HIDDEN_SIZE // builtin.NUM_HEADS,
    vocab_size=VOCAB_SIZE, max_positions=builtin.MAX_POSITIONS, is_tied=True,
)  # fmt: skip


def _qwen3(num_layers: int, hidden: int, intermediate: int, num_heads: int, is_tied: bool = True) -> Shape:
    return Shape(
        num_layers=num_layers, hidden=hidden, intermediate=intermediate, num_heads=num_heads, num_kv_heads=8,
        head_dim=128, vocab_size=151936, max_positions=40960, is_tied=is_tied, has_head_norms=True,
    )  # fmt: skip


MODELS = {
    "Qwen3 0.6B": _qwen3(28, 1024, 3072, 16),
    "Qwen3 1.7B": _qwen3(28, 2048, 6144, 16),
    "Qwen3 4B": _qwen3(36, 2560, 9728, 32),
    "Qwen3 8B": _qwen3(36, 4096, 12288, 32, is_tied=False),
}


def parse_config(config: Mapping[str, Any], name: str) -> Shape:
    """Return the shape that a config.json describes. Raises ConfigError for models of another kind."""
    config = config.get("text_config") or config
    try:
        heads = config["num_attention_heads"]
        hidden = config["hidden_size"]
        found = {
            "num_layers": config["num_hidden_layers"],
            "hidden": hidden,
            "intermediate": config["intermediate_size"],
            "num_heads": heads,
            "num_kv_heads": config.get("num_key_value_heads") or heads,
            "head_dim": config.get("head_dim") or hidden // heads,
            "vocab_size": config["vocab_size"],
            "max_positions": config.get("max_position_embeddings") or 2048,
            "is_tied": config.get("tie_word_embeddings", False),
            "has_head_norms": config.get("model_type") in HEAD_NORMS,
        }
        if config.get("num_experts") or config.get("num_local_experts"):
            raise ValueError("a mixture of experts")
        return msgspec.convert(found, Shape)
    except (LookupError, TypeError, ValueError, ArithmeticError) as error:  # msgspec's errors are ValueErrors
        kind = config.get("model_type", "unknown")
        raise ConfigError(f"can't tell the memory of {name}, a model of the kind {quote(kind)}: {error}") from None


def find_shape(source: str, cache: Path) -> Shape:
    """Return the shape of a source, asking the hub for the config alone where the model is not here. Raises ConfigError."""
    if source.startswith("hf:"):
        source = f"hf:{hub.pin(source.removeprefix('hf:'))}"
    kind, target = parse_source(source)
    if kind == "builtin":
        return BUILTIN
    return msgspec.structs.replace(_find(source, kind, target, cache), is_rounded=source.endswith(ROUNDED))


def _find(source: str, kind: str, target: str, cache: Path) -> Shape:
    folder = model_folder(source, cache)
    if (folder / WEIGHTS_NAME).is_file():
        shape = _read(folder / "config.json", source)
        try:
            with open_state(folder / WEIGHTS_NAME) as (places, _):
                count = sum((place.end - place.begin) // 2 for place in places)
        except (BadRecord, StoreError):  # damaged: it will be converted again
            return shape
        return msgspec.structs.replace(shape, num_parameters=count)
    if kind == "hf":
        return _read(hub.fetch_config(target), source)
    if kind == "folder":
        return _read(Path(target) / "config.json", source)
    raise ConfigError(f"{quote(source)} is not on this machine yet, so its size is not known; run `p2prl recipe check`")


def _read(path: Path, source: str) -> Shape:
    try:
        config = json.loads(path.read_text("utf-8"))
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"can't read the config of {quote(source)}: {str(error)[:200]}") from None
    if not isinstance(config, dict):
        raise ConfigError(f"the config of {quote(source)} is not a JSON object")
    return parse_config(config, quote(source))

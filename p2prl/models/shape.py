"""The shape of a model, for planning memory and time, without loading its weights.

The tensors of a prepared model are in its weights file's header, so a node needs no torch for this. For a model that is not
here yet, the shape of a plain decoder follows from its config; any other is built on torch's meta device. What the
others need beside their weights comes from `models.counts`.
"""

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from p2prl.errors import BadRecord, ConfigError, StoreError
from p2prl.models import architecture, builtin, hub
from p2prl.models.chat.char_tokenizer import VOCAB_SIZE
from p2prl.models.counts import Counts, find_counts
from p2prl.models.load import ROUNDED, WEIGHTS_NAME, model_folder, parse_source, source_folder
from p2prl.models.lora_rule import all_linear, is_stack_of_experts
from p2prl.models.state import open_state
from p2prl.recipe.sections import LINEAR_LAYERS
from p2prl.runtime.text import quote

HEAD_NORMS = ("qwen3", "gemma3_text", "olmo2", "olmo3")  # families that normalise queries and keys
_ALIASES = {  # other families' keys for the same thing
    "num_hidden_layers": ("n_layer", "n_layers", "num_layers", "decoder_layers"),
    "num_attention_heads": ("n_head", "n_heads", "num_heads", "decoder_attention_heads"),
    "hidden_size": ("n_embd", "n_embed", "d_model"),
    "intermediate_size": ("n_inner", "ffn_dim", "ffn_hidden_size"),
    "max_position_embeddings": ("n_positions", "max_seq_len"),
    "num_experts_per_tok": ("experts_per_token", "top_k_experts", "moe_k", "moe_topk"),
}
# Families that `Shape.matrices` describes exactly, which saves building them.
_PLAIN = ("llama", "mistral", "qwen2", "qwen3")
# Matches any weight except the embeddings and the output layer.
_INNER = re.compile(r".*\.(?!\w*embed|wte|wpe|lm_head)(\w+)\.weight")
_TOWER = re.compile(r"vision|visual|audio|multi_modal")
COUNTED_FROM = 20_000_000  # A model with fewer parameters fits anywhere, however rough its plan is.
FAMILY_SHAPES = Path(__file__).with_name("family_shapes.jsonl")  # benchmarks/gpu/model_configs.py writes it.


class Linear(NamedTuple):
    """`number` linear layers of one name and size."""

    name: str
    inputs: int
    outputs: int
    number: int


class Shape(msgspec.Struct, frozen=True, kw_only=True):
    """A decoder with grouped-query attention and a gated MLP of width `intermediate`.

    Any other model has `counts`. If it can't be counted, it is approximated as such a decoder, and `is_unsure`.
    """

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
    num_parameters: int = 0  # 0: computed from `matrices`
    # If true, the layers' matrices are rounded to 4 bits (nf4). Stored shapes have this under its earlier name.
    is_quantised: bool = msgspec.field(default=False, name="is_rounded")
    linear: tuple[Linear, ...] = ()  # all but the output layer; (): derived from `matrices`
    all_linear: tuple[str, ...] = LINEAR_LAYERS  # the layers that the LoRA target "all-linear" selects
    num_in_experts: int = 0  # parameters of stacked experts, which are no linear layers
    num_idle: int = 0  # parameters that a token does not use: those of the experts that it is not routed to
    counts: Counts | None = None
    is_unsure: bool = False

    @property
    def linear_layers(self) -> tuple[Linear, ...]:
        return self.linear or tuple(Linear(name, *sides, self.num_layers) for name, sides in self.matrices.items())

    @property
    def num_active(self) -> int:
        """Return the number of weights that a token is multiplied by."""
        if self.counts is None:
            return self.size - self.num_idle
        return self.num_in_layers + self.num_in_experts - self.num_idle + self.num_embedded

    @property
    def num_in_layers(self) -> int:
        """Return the number of weights that LoRA can adapt: all but those of embeddings, output layer, experts and towers."""
        if self.counts is None:
            return self.size - self.num_outside - self.num_in_experts
        return sum(layer.inputs * layer.outputs * layer.number for layer in self.linear)

    @property
    def num_in_trainer(self) -> int:
        return self.counts.num_in_trainer if self.counts else self.size

    @property
    def matrices(self) -> dict[str, tuple[int, int]]:
        """Return inputs and outputs of a layer's matrices, by the names that recipes use for LoRA."""
        query_width = self.num_heads * self.head_dim
        kv_width = self.num_kv_heads * self.head_dim
        return {
            "q_proj": (self.hidden, query_width),
            "k_proj": (self.hidden, kv_width),
            "v_proj": (self.hidden, kv_width),
            "o_proj": (query_width, self.hidden),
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
SMOLLM2 = Shape(
    num_layers=30, hidden=576, intermediate=1536, num_heads=9, num_kv_heads=3, head_dim=64, vocab_size=49152,
    max_positions=8192, is_tied=True,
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


def family_shapes() -> dict[str, Shape]:
    """Return a common model of each family other than that of `MODELS`."""
    return dict(msgspec.json.Decoder(tuple[str, Shape]).decode_lines(FAMILY_SHAPES.read_bytes()))


def parse_config(config: Mapping[str, Any], name: str, tensors: Mapping[str, Sequence[int]] = {}) -> Shape:
    """Return the shape that a config.json describes, with the `tensors` of its state if given. Raises ConfigError."""
    text = config.get("text_config") or config

    def value(key: str, default: int | None = None) -> Any:
        setting = next((text[alias] for alias in (key, *_ALIASES.get(key, ())) if text.get(alias)), default)
        if setting is None:
            raise LookupError(f"its config has no {key}")
        return max(setting) if isinstance(setting, list) else setting  # one for each layer

    try:
        hidden = value("hidden_size")
        heads = value("num_attention_heads", 1 if tensors else None)  # a state-space model has none
        fields = {
            "num_layers": value("num_hidden_layers"),
            "hidden": hidden,
            "intermediate": value("intermediate_size", 4 * hidden),
            "num_heads": heads,
            "num_kv_heads": value("num_key_value_heads", heads),
            "head_dim": max(value("head_dim", hidden // heads), value("global_head_dim", 0)),
            "vocab_size": value("vocab_size"),
            "max_positions": max(0, value("max_position_embeddings", 0)) or 2048,
            "is_tied": bool(text.get("tie_word_embeddings", False)),
            "has_head_norms": text.get("model_type") in HEAD_NORMS,
        }
        shape = msgspec.convert(fields, Shape)
        return _with_tensors(shape, tensors, value("num_experts_per_tok", 0)) if tensors else shape
    except (LookupError, TypeError, ValueError, ArithmeticError) as error:  # msgspec's errors are ValueErrors
        kind = str(text.get("model_type", "unknown"))
        raise ConfigError(f"can't tell the memory of {name}, a model of the kind {quote(kind)}: {error}") from None


def _with_tensors(shape: Shape, tensors: Mapping[str, Sequence[int]], experts_per_token: int) -> Shape:
    text_tensors = {name: tuple(sizes) for name, sizes in tensors.items() if not _TOWER.search(name)}
    matrices = Counter(
        (match[1], sizes[1], sizes[0])
        for name, sizes in text_tensors.items()
        if len(sizes) == 2 and (match := _INNER.fullmatch(name))
    )
    experts = [sizes for name, sizes in text_tensors.items() if is_stack_of_experts(name, sizes)]
    num_in_experts = sum(map(prod, experts))
    num_routed = sum(prod(sizes[1:]) * min(sizes[0], experts_per_token or sizes[0]) for sizes in experts)
    return msgspec.structs.replace(
        shape,
        # The experts that a token is routed to count as one gated MLP, which has three matrices.
        intermediate=max(shape.intermediate, num_routed // (3 * shape.hidden * shape.num_layers)),
        is_tied=list(text_tensors.values()).count((shape.vocab_size, shape.hidden)) < 2,
        num_parameters=sum(map(prod, tensors.values())),
        linear=tuple(Linear(*key, number) for key, number in matrices.items()),
        all_linear=tuple(sorted(all_linear({name for name, _, _ in matrices}, text_tensors))),
        num_in_experts=num_in_experts,
        num_idle=num_in_experts - num_routed,
    )


def find_shape(source: str, cache: Path) -> Shape:
    """Return the shape of a source, asking the hub for the config alone where the model is not here. Raises ConfigError."""
    if source.startswith("hf:"):
        source = f"hf:{hub.pin(source.removeprefix('hf:'))}"
    kind, target = parse_source(source)
    if kind == "builtin":
        return BUILTIN
    return msgspec.structs.replace(_find(source, kind, target, cache), is_quantised=source.endswith(ROUNDED))


def _find(source: str, kind: str, target: str, cache: Path) -> Shape:
    folder = model_folder(source, cache)
    if (folder / WEIGHTS_NAME).is_file():
        try:
            return prepared_shape(folder, quote(source))
        except BadRecord, StoreError:  # damaged: it will be converted again
            return _unprepared_shape(folder, quote(source), cache)
    if kind == "hf":
        return _unprepared_shape(hub.fetch_config(target).parent, quote(source), cache)
    if kind == "folder":
        return _unprepared_shape(source_folder(source, cache), quote(source), cache)
    raise ConfigError(f"{quote(source)} is not on this machine yet, so its size is not known; run `p2prl recipe check`")


def prepared_shape(folder: Path, name: str) -> Shape:
    """Return the shape of a model in the cache. Raises ConfigError, or BadRecord or StoreError for damaged weights."""
    with open_state(folder / WEIGHTS_NAME) as (entries, _):
        tensors = {entry.name: entry.shape for entry in entries}
    try:
        shape = parse_config(_read(folder, name), name, tensors)
    except ConfigError:  # the config leaves a size to transformers' defaults, or has its own key for it
        shape = parse_config(_resolved(architecture.read_config(folder, name)), name, tensors)
    return _with_counts(shape, folder, name, folder.parent)


def _unprepared_shape(folder: Path, name: str, cache: Path) -> Shape:
    config = _read(folder, name)
    if config.get("model_type") in _PLAIN:
        return parse_config(config, name)
    skeleton = architecture.skeleton(folder, name)
    tensors = dict(skeleton.named_parameters()) | architecture.stored_buffers(skeleton)
    shape = parse_config(_resolved(skeleton.config), name, {key: tensor.shape for key, tensor in tensors.items()})
    return _with_counts(shape, folder, name, cache)


def _with_counts(shape: Shape, folder: Path, name: str, cache: Path) -> Shape:
    if shape.size < COUNTED_FROM or _read(folder, name).get("model_type") in _PLAIN:
        return shape
    counts = find_counts(folder, cache)
    return msgspec.structs.replace(shape, counts=counts, is_unsure=counts is None or counts.is_quadratic)


def _resolved(config: Any) -> dict[str, Any]:
    """Return the text part of a transformers config with its defaults, and under the usual keys."""
    text = config.get_text_config()
    values = text.to_dict()
    return {usual: values.get(own) for usual, own in text.attribute_map.items()} | values


def _read(folder: Path, name: str) -> dict[str, Any]:
    try:
        config = json.loads((folder / "config.json").read_text("utf-8-sig"))
    except (OSError, ValueError, RecursionError) as error:
        raise ConfigError(f"can't read the config of {name}: {str(error)[:200]}") from None
    if not isinstance(config, dict):
        raise ConfigError(f"the config of {name} is not a JSON object")
    return config

"""Configs with the published sizes of the models in `p2prl plan --table`.

python -m benchmarks.gpu.model_configs    counts them again, and writes the shapes that the table reads
"""

import tempfile
from pathlib import Path
from typing import Any

import msgspec
from transformers import AutoConfig

from p2prl.models.shape import FAMILY_SHAPES, MODELS, Shape, find_shape


def _sizes(
    num_layers: int, hidden: int, intermediate: int, heads: tuple[int, int, int], vocab_size: int
) -> dict[str, Any]:
    return dict(zip(("num_attention_heads", "num_key_value_heads", "head_dim"), heads, strict=True)) | {
        "num_hidden_layers": num_layers,
        "hidden_size": hidden,
        "intermediate_size": intermediate,
        "vocab_size": vocab_size,
        "tie_word_embeddings": True,
        "max_position_embeddings": 2**17,
    }


GEMMA4 = _sizes(35, 1536, 6144, (8, 1, 256), 262144) | {
    "layer_types": (["sliding_attention"] * 4 + ["full_attention"]) * 7,
    "global_head_dim": 512,
    "num_kv_shared_layers": 20,
    "hidden_size_per_layer_input": 256,
    "use_double_wide_mlp": True,
    "final_logit_softcapping": 30.0,
}
GEMMA3 = _sizes(34, 2560, 10240, (8, 4, 256), 262208) | {"sliding_window": 1024}
SIGLIP = {
    "num_hidden_layers": 27, "hidden_size": 1152, "intermediate_size": 4304, "num_attention_heads": 16, "image_size": 896,
    "patch_size": 14, "vision_use_head": False,
}  # fmt: skip
FAMILIES = {
    "Qwen3.5 2B": ("qwen3_5_text", _sizes(24, 2048, 6144, (8, 2, 256), 248320) | {"linear_num_value_heads": 16}),
    "Gemma 3 4B": ("gemma3", {"text_config": GEMMA3, "vision_config": SIGLIP}),
    "Gemma 4 E2B": ("gemma4", {"text_config": GEMMA4, "vision_config": {}, "audio_config": {}}),
    "Llama 3.2 3B": ("llama", _sizes(28, 3072, 8192, (24, 8, 128), 128256)),
}


def config_of(model: str) -> Any:
    if model in FAMILIES:
        kind, settings = FAMILIES[model]
        return AutoConfig.for_model(kind, **settings)
    shape = MODELS[model]
    heads = shape.num_heads, shape.num_kv_heads, shape.head_dim
    sizes = _sizes(shape.num_layers, shape.hidden, shape.intermediate, heads, shape.vocab_size)
    return AutoConfig.for_model("qwen3", **sizes | {"tie_word_embeddings": shape.is_tied})


def counted_shape(model: str) -> Shape:
    with tempfile.TemporaryDirectory() as folder:
        config_of(model).save_pretrained(folder)
        return find_shape(f"folder:{folder}", Path(folder))


if __name__ == "__main__":
    FAMILY_SHAPES.write_bytes(b"".join(msgspec.json.encode((name, counted_shape(name))) + b"\n" for name in FAMILIES))

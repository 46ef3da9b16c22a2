"""The families whose images p2prl can train on, and the settings that a new recipe stores for them. No torch."""

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from p2prl.errors import ConfigError
from p2prl.models.architecture import as_config_error
from p2prl.records import MAX_STORED_PIXELS


class Family(NamedTuple):
    title: str
    processor: str  # The class in transformers, like the next.
    image_processor: str  # It uses Pillow, so that the pixels are the same with and without torchvision.
    max_pixels: int  # A new recipe gets this limit.
    token_types: str = ""  # This argument of the forward pass marks the images' tokens.
    looks_ahead: bool = False  # An image's tokens attend to its later ones too.


FAMILIES = {  # by the config's model_type
    "idefics3": Family("SmolVLM", "Idefics3Processor", "Idefics3ImageProcessorPil", 512**2),
    "qwen2_5_vl": Family("Qwen2.5-VL", "Qwen2_5_VLProcessor", "Qwen2VLImageProcessorPil", 768**2, "mm_token_type_ids"),
    "qwen3_vl": Family("Qwen3-VL", "Qwen3VLProcessor", "Qwen2VLImageProcessorPil", 768**2, "mm_token_type_ids"),
    "gemma3": Family(
        "Gemma 3", "Gemma3Processor", "Gemma3ImageProcessorPil", 896**2, "token_type_ids", looks_ahead=True
    ),
    "mistral3": Family("Mistral 3", "PixtralProcessor", "PixtralImageProcessorPil", 768**2),
}
_PROCESSOR_KEYS = ("image_seq_len", "image_seq_length", "patch_size", "spatial_merge_size")
_CLASS_KEYS = ("processor_class", "image_processor_type", "feature_extractor_type", "auto_map")
MAX_SETTING = 4096  # for a side in pixels, an image's tokens, and any other number without a limit below
MAX_TILES = 8  # on each side
_LIMITS = {"patch_size": 64, "pan_and_scan_max_num_crops": 16} | dict.fromkeys(
    ("merge_size", "spatial_merge_size", "temporal_patch_size"), 4
)
# Qwen's processor takes these as areas. The last two only make an image smaller.
_AREAS = {
    "min_pixels": MAX_STORED_PIXELS,
    "shortest_edge": MAX_STORED_PIXELS,
    "max_pixels": 2**53,
    "longest_edge": 2**53,
}


def family_of(folder: Path | None) -> Family:
    """Return the family of a prepared model. Raises ConfigError with the reason if it can't be trained on images."""
    config = _read(folder / "config.json") if folder else {}
    kind = config.get("model_type")
    if kind in FAMILIES:
        return FAMILIES[kind]
    reason = (
        f"p2prl can't yet give images to a {kind} model" if "vision_config" in config else "the model reads only text"
    )
    titles = ", ".join(family.title for family in FAMILIES.values())
    raise ConfigError(f"{reason}; use a model of one of these families: {titles}")


def image_settings(folder: Path | None, originals: Mapping[str, Path], max_pixels: int = 0) -> dict[str, Any]:
    """Return the value of `model.images` for a prepared model and its `load.original_files`. Raises ConfigError."""
    family = family_of(folder)
    max_pixels = max_pixels or family.max_pixels
    processor = _read(originals.get("processor_config.json"))
    stated = processor.get("image_processor") or _read(originals.get("preprocessor_config.json"))
    if not stated:
        raise ConfigError(
            "the model has no preprocessor_config.json, which says how it reads images; copy that file from the model "
            "that it was made from into its folder"
        )
    settings = _without_nulls({key: value for key, value in stated.items() if key not in _CLASS_KEYS})
    if tile := settings.get("max_image_size", {}).get("longest_edge"):
        # SmolVLM would enlarge every image to 16 tiles, which costs 17 times the tokens and shows nothing more.
        edge = tile * math.ceil(math.sqrt(max_pixels) / tile)
        edge = min(edge, settings.get("size", {}).get("longest_edge", edge))
        settings |= {"do_image_splitting": edge > tile, "size": {"longest_edge": edge}}
    own = {key: processor[key] for key in _PROCESSOR_KEYS if key in processor}
    return {"max_pixels": max_pixels, "processor": own, "image_processor": settings}


def check_sizes(family: Family, value: Any, key: str = "", limit: int = MAX_SETTING) -> None:
    """Raise ConfigError for settings with which one image could take any amount of memory. A stranger may have set them."""
    limit = (_LIMITS | (_AREAS if family.image_processor.startswith("Qwen") else {})).get(key, min(limit, MAX_SETTING))
    if isinstance(value, dict | list):
        for name, inner in value.items() if isinstance(value, dict) else ((key, each) for each in value):
            check_sizes(family, inner, name, limit)
    elif isinstance(value, int | float) and abs(value) > limit:
        raise ConfigError(f"{key} in model.images is {value:,}, and at most {limit:,} fit; lower it")


def processor_template(originals: Mapping[str, Path]) -> str:
    """Return the chat template that only the processor has, or "". The tokenizer's own may know no images."""
    if "chat_template.jinja" in originals:
        return ""
    template = _read(originals.get("chat_template.json")).get("chat_template", "")
    return "" if template == _read(originals.get("tokenizer_config.json")).get("chat_template") else template


def write_processor_files(folder: Path, settings: Mapping[str, Any], target: Path) -> None:
    """Write the files from which transformers builds the processor of a prepared model and its `model.images`."""
    family = family_of(folder)
    named = {"processor_class": family.processor}
    kind = {"image_processor_type": family.image_processor.removesuffix("Pil")}
    (target / "processor_config.json").write_text(json.dumps(settings["processor"] | named, indent=2), "utf-8")
    (target / "preprocessor_config.json").write_text(
        json.dumps(settings["image_processor"] | kind | named, indent=2), "utf-8"
    )


def stored_size(width: int, height: int, max_pixels: int) -> tuple[int, int]:
    """Return the width and height at which an image is stored. It keeps its shape, and is never enlarged."""
    scale = min(1.0, math.sqrt(max_pixels / (width * height)))
    return min(max(1, int(width * scale)), max_pixels), min(max(1, int(height * scale)), max_pixels)


def _read(path: Path | None) -> dict[str, Any]:
    with as_config_error(str(path)):
        return dict(json.loads(path.read_text("utf-8"))) if path else {}


def _without_nulls(settings: dict[str, Any]) -> dict[str, Any]:
    """TOML has no null, and to a processor it means the default."""
    kept = {key: value for key, value in settings.items() if value is not None}
    return {key: _without_nulls(value) if isinstance(value, dict) else value for key, value in kept.items()}

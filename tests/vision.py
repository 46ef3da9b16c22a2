"""Small checkpoints of the families that read images, and what plain transformers makes of them."""

import hashlib
import json
import random
from dataclasses import replace

import torch
import transformers

from p2prl.models.architecture import cache_argument
from p2prl.models.images.families import image_settings
from p2prl.models.images.marks import ImageMark
from p2prl.models.images.processor import as_picture
from p2prl.models.load import original_files, prepare
from p2prl.recipe import Recipe
from p2prl.records import Pixels
from tests import families

FIRST_SPECIAL = (
    258  # The tokens of an image follow those of the bytes, and the one that stands for features is the first.
)
CHAT = (
    "{% for each in messages %}{{ each.role }}: {% if each.content is string %}{{ each.content }}{% else %}"
    "{% for part in each.content %}{{ part.text if part.type == 'text' else 'PLACEHOLDER' }}{% endfor %}{% endif %}<end>"
    "{% endfor %}{{ 'assistant: ' if add_generation_prompt }}"
)
QWEN_TOKENS = ("<|image_pad|>", "<|vision_start|>", "<|vision_end|>", "<|video_pad|>")
QWEN_IDS = dict(zip(("image", "vision_start", "vision_end", "video"), range(FIRST_SPECIAL, 320), strict=False))
QWEN_CONFIG = {f"{name}_token_id": number for name, number in QWEN_IDS.items()}
QWEN_PLACEHOLDER = "<|vision_start|><|image_pad|><|vision_end|>"
QWEN_PIXELS = {"min_pixels": 1024, "max_pixels": 96 * 96}
SECTIONS = {"rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [6, 5, 5]}}
WIDE_TOWER = {"hidden_size": 64, "intermediate_size": 64}  # vLLM's attention has no narrower heads.
SMOLVLM = families.Family(
    "SmolVLM", families.MULTIMODAL, "llama", outer="idefics3", tower=families.PATCHES | WIDE_TOWER | {"image_size": 32},
    outer_settings={"scale_factor": 2, "image_token_id": FIRST_SPECIAL, "pad_token_id": 0},
)  # fmt: skip
QWEN2_5 = families.Family(
    "Qwen2.5-VL", families.MULTIMODAL, "qwen2_5_vl_text", SECTIONS | {"head_dim": None}, outer="qwen2_5_vl",
    tower=families.QWEN_TOWER | WIDE_TOWER | {"fullatt_block_indexes": [0]}, outer_settings=QWEN_CONFIG,
)  # fmt: skip


def _known(name, **settings):
    family = families.FAMILIES[name]
    tower = family.tower | WIDE_TOWER | ({"head_dim": 64, "image_size": 48} if name == "mistral3" else {})
    return replace(family, tower=tower, outer_settings=family.outer_settings | settings)


# Each has a family, its special tokens, its template's placeholder, and the settings of its processor and image processor.
CASES = {
    "idefics3": (
        SMOLVLM,
        ("<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>",
         *(f"<row_{row}_col_{column}>" for row in range(1, 7) for column in range(1, 7))),
        "<image>", {"image_seq_len": 4}, {"max_image_size": {"longest_edge": 32}, "size": {"longest_edge": 64}},
    ),
    "qwen2_5_vl": (QWEN2_5, QWEN_TOKENS, QWEN_PLACEHOLDER, {}, QWEN_PIXELS),
    "qwen3_vl": (_known("qwen3_vl", **QWEN_CONFIG), QWEN_TOKENS, QWEN_PLACEHOLDER, {}, QWEN_PIXELS | {"patch_size": 16}),
    "gemma3": (
        _known("gemma3", image_token_index=FIRST_SPECIAL, boi_token_index=259, eoi_token_index=260),
        ("<image_soft_token>", "<start_of_image>", "<end_of_image>"),
        "<start_of_image>", {"image_seq_length": 4}, {"size": {"height": 16, "width": 16}, "do_pan_and_scan": None},
    ),
    "mistral3": (
        _known("mistral3", image_token_index=FIRST_SPECIAL), ("[IMG]", "[IMG_BREAK]", "[IMG_END]"),
        "[IMG]", {"patch_size": 8, "spatial_merge_size": 2}, {"patch_size": 8, "size": {"longest_edge": 48}},
    ),
}  # fmt: skip


def write(name, folder, family=None):
    """`family` replaces the case's own, for a model of another size."""
    usual, tokens, placeholder, processor, image_processor = CASES[name]
    families.write(family or usual, folder, CHAT.replace("PLACEHOLDER", placeholder))
    named = dict(zip(("image_token", "boi_token", "eoi_token"), tokens, strict=False)) if name == "gemma3" else {}
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(list(tokens), special_tokens=True)
    tokenizer.add_tokens(["\n" * count for count in range(1, 5)])  # as in Gemma's vocabulary
    tokenizer.save_pretrained(folder)
    config = folder / "tokenizer_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | named))
    (folder / "processor_config.json").write_text(json.dumps(processor))
    (folder / "preprocessor_config.json").write_text(json.dumps(image_processor))
    return folder


def recipe_of(folder, cache, **sections):
    source = f"folder:{folder}"
    files = prepare(source, cache, lambda _: None)
    settings = image_settings(files.folder, original_files(source, cache), 96 * 96)
    model = {"source": source, "hash": files.hash.hex(), "images": settings}
    return Recipe.model_validate(
        {"schema": 5, "name": "images", "model": model, "environment": {"name": "addition"}} | sections
    )


def noise(seed, width=64, height=40):
    rgb = random.Random(seed).randbytes(3 * width * height)
    return Pixels(hashlib.sha256(rgb).digest(), width, height, rgb)


def question(images, text="How many?"):
    return "".join(f"{ImageMark(image.hash, image.width, image.height)}and " for image in images) + text


def plain_inputs(processor, images, text="How many?"):
    """Return what a processor of transformers makes of `question`."""
    parts = [part for _ in images for part in ({"type": "image"}, {"type": "text", "text": "and "})]
    messages = [{"role": "user", "content": [*parts, {"type": "text", "text": text}]}]
    rendered = processor.tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    pictures = [[*map(as_picture, images)]] if images else None
    return dict(processor(text=[rendered], images=pictures, add_special_tokens=False, return_tensors="pt"))


def plain_logprobs(model, inputs, completion):
    """Like `generate`, this runs the completion after the prompt, so that an image token in it is text."""
    vars(model.model).update({"rope_deltas": None} if hasattr(model.model, "rope_deltas") else {})
    past = cache_argument(model, transformers.DynamicCache())
    logits = [model(**inputs, use_cache=True, **past).logits[0, -1:]]
    if len(completion) > 1:
        logits.append(model(input_ids=torch.tensor([completion[:-1]]), use_cache=True, **past).logits[0])
    return torch.cat(logits).log_softmax(-1).gather(1, torch.tensor(completion)[:, None])[:, 0]

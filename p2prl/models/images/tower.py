"""The frozen image tower, and a model's own forward pass on what the tower has made of a prompt's images.

Families differ in more than the images' embeddings: Qwen gives them positions in three dimensions and adds features to
later layers, and in Gemma an image's tokens see each other. So the model's own code runs the prompt. All that follows is
plain text, at positions that may be shifted.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from p2prl.models.images.processor import ImageProcessor, as_picture
from p2prl.records import Hash, Pixels

CACHE_BYTES = 256 * 2**20  # of RAM, for the features of the images that were used last
_TEXT_INPUTS = ("input_ids", "attention_mask", "token_type_ids", "mm_token_type_ids")


class EncodedImages(NamedTuple):
    """The images of one prompt, after the tower. The tensors are on the CPU."""

    hashes: tuple[Hash, ...]
    embeddings: Any  # a tensor, or one for each image, as the family has it
    deep_features: Sequence[Any]  # likewise, for each layer that adds some
    grid: Tensor | None  # Qwen computes positions from these sizes.
    token_id: int
    num_tokens: int
    token_types: str  # See `Family`.

    @property
    def num_bytes(self) -> int:
        return sum(tensor.nbytes for tensor in tree_leaves([self.embeddings, self.deep_features]))

    def end_in(self, ids: Sequence[int]) -> int:
        """Return the position after the images' last token. Any such token after that was sampled, and is text."""
        return [position for position, token in enumerate(ids) if token == self.token_id][self.num_tokens - 1] + 1


class ImageTower:
    """Encodes images with a multimodal model's tower. No version changes that, so its results are kept."""

    def __init__(self, module: Any, processor: ImageProcessor) -> None:
        self.module = module
        self._processor = processor
        self._cache: dict[tuple[Hash, ...], EncodedImages] = {}  # The one that was used last comes last.

    def encode(self, images: Sequence[Pixels]) -> EncodedImages:
        hashes = tuple(image.hash for image in images)
        encoded = self._cache.pop(hashes, None)
        if encoded is None:
            encoded = self._run(hashes, images)
            room = CACHE_BYTES - encoded.num_bytes - sum(each.num_bytes for each in self._cache.values())
            while room < 0 and self._cache:
                room += self._cache.pop(next(iter(self._cache))).num_bytes
        self._cache[hashes] = encoded
        return encoded

    @torch.no_grad()
    def _run(self, hashes: tuple[Hash, ...], images: Sequence[Pixels]) -> EncodedImages:
        module = self.module
        inputs = self._processor.process([*map(as_picture, images)], "pt").to(module.device, module.dtype)
        pixels = {name: value for name, value in inputs.items() if name not in _TEXT_INPUTS}
        output = module.model.get_image_features(**pixels, return_dict=True)
        kept = tree_map(Tensor.cpu, [output.pooler_output, output.get("deepstack_features", [])])
        token_id = module.config.image_token_id
        return EncodedImages(
            hashes=hashes,
            embeddings=kept[0],
            deep_features=kept[1],
            grid=inputs["image_grid_thw"].cpu() if "image_grid_thw" in inputs else None,
            token_id=token_id,
            num_tokens=int((inputs["input_ids"] == token_id).sum()),
            token_types=self._processor.family.token_types,
        )


def forward_with_images(module: Any, ids: Tensor, images: EncodedImages, **arguments: Any) -> tuple[Tensor, int]:
    """Run rows [B, T] that all have these images. Return the logits, and the shift of the positions that follow.

    The module's own tower is not called, and need not have weights.
    """
    from transformers.modeling_outputs import BaseModelOutputWithPooling

    def for_all_rows(features: Any) -> Any:
        features = tree_map(lambda tensor: tensor.to(ids.device), features)
        return torch.cat([features] * len(ids)) if isinstance(features, Tensor) else [*features] * len(ids)

    is_token = ids == images.token_id
    is_image = is_token & (is_token.cumsum(1) <= images.num_tokens)
    is_sampled = is_token & ~is_image
    features: Any = BaseModelOutputWithPooling(pooler_output=for_all_rows(images.embeddings))
    features.deepstack_features = [*map(for_all_rows, images.deep_features)]
    if images.grid is not None:
        arguments["image_grid_thw"] = for_all_rows(images.grid)
    if images.token_types:
        arguments[images.token_types] = is_image.long()

    def embed_sampled(_layer: Any, given: tuple[Tensor]) -> Tensor:
        """The model would take a sampled image token for a part of an image, so only its embedding sees it."""
        return given[0].masked_fill(is_sampled, images.token_id)

    def undo_rounding(_decoder: Any, _given: Any, named: dict[str, Any]) -> None:
        """SmolVLM rounds the features to the dtype in which the trainer only stores its matrices."""
        embedded = named["inputs_embeds"]
        exact = torch.cat([each.flatten() for each in tree_leaves(features.pooler_output)]).to(embedded.dtype)
        named["inputs_embeds"] = embedded.masked_scatter(is_image[..., None], exact)

    inner = module.model
    with ExitStack() as stack:
        stack.enter_context(module.get_input_embeddings().register_forward_pre_hook(embed_sampled))
        stack.enter_context(module.get_decoder().register_forward_pre_hook(undo_rounding, with_kwargs=True))
        inner.get_image_features = lambda *_, **__: features
        stack.callback(delattr, inner, "get_image_features")
        hidden = ids.masked_fill(is_sampled, 0)
        logits = module(input_ids=hidden, pixel_values=torch.empty(0), use_cache=False, **arguments).logits
    if images.grid is None:
        return logits, 0
    shift = int(inner.rope_deltas[0])
    inner.rope_deltas = None  # Qwen would apply them to later text.
    return logits, shift

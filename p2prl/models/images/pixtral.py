"""Mistral's processor. That of transformers can't be imported without torchvision."""

from collections.abc import Sequence
from typing import Any

IMAGE, ROW_END, IMAGE_END = "[IMG]", "[IMG_BREAK]", "[IMG_END]"


class PixtralProcessor:
    image_token = IMAGE

    def __init__(self, image_processor: Any, tokenizer: Any, patch_size: int = 16, spatial_merge_size: int = 1) -> None:
        self.image_processor = image_processor
        self.tokenizer = tokenizer
        self._side = patch_size * spatial_merge_size  # of the square of pixels that becomes one token

    def __call__(self, text: Sequence[str], images: Sequence[Any] | None, return_tensors: str, **options: Any) -> Any:
        """Process a batch of one text."""
        from transformers import BatchFeature

        pixels = self.image_processor(images, patch_size=self._side, return_tensors=return_tensors) if images else {}
        expanded, *rest = text[0].split(IMAGE)
        for (height, width), after in zip(pixels.get("image_sizes", ()), rest, strict=True):
            expanded += (
                ROW_END.join([IMAGE * (int(width) // self._side)] * (int(height) // self._side)) + IMAGE_END + after
            )
        return BatchFeature({**self.tokenizer([expanded], **options), **pixels}, tensor_type=return_tensors)

"""Estimate what a prompt's image costs. Pure.

Like all of planning, this does not know the data. It assumes one image in each prompt, of the recipe's largest size.
"""

from typing import NamedTuple

from p2prl.models.shape import Shape
from p2prl.recipe.sections import ImagesSection

PATCH_BYTES = 2**16  # A tower's layer has so many bytes of float32 activations for each patch, at a width of 1,280.
PATCH_SIDE = 14  # This holds where the processor's settings name none.
GEMMA_TOKENS = 256


class ImageCost(NamedTuple):
    num_tokens: int = 0  # in the prompt
    num_patches: int = 0  # that run through the tower

    @property
    def activation_bytes(self) -> int:
        return PATCH_BYTES * self.num_patches

    def tower_flops(self, shape: Shape) -> int:
        return 2 * num_in_tower(shape) * self.num_patches

    def trainer_bytes(self, shape: Shape, compute: str) -> int:
        """Return the memory of a trainer's tower at work, which every GPU holds whole."""
        weight_bytes = (2 if compute == "bfloat16" else 4) * num_in_tower(shape)
        return weight_bytes + self.activation_bytes if self.num_patches else 0


def num_in_tower(shape: Shape) -> int:
    return shape.size - shape.num_in_trainer


def image_cost(images: ImagesSection) -> ImageCost:
    if not images.max_pixels:
        return ImageCost()
    settings = images.image_processor | images.processor

    def number(key: str, inner: str = "", default: int = 0) -> int:
        """A recipe from a peer may have any value here."""
        value = settings.get(key)
        value = value.get(inner) if isinstance(value, dict) else value
        return value if isinstance(value, int) and value > 0 else default

    patch_pixels = number("patch_size", "height", PATCH_SIDE) ** 2
    if tile := number("max_image_size", "longest_edge"):  # SmolVLM sees the whole image, and perhaps its tiles.
        num_tiles = 1 + bool(settings.get("do_image_splitting")) * (number("size", "longest_edge") // tile) ** 2
        return ImageCost(num_tiles * number("image_seq_len"), num_tiles * tile**2 // patch_pixels)
    if side := number("size", "height"):  # Gemma scales every image to one size.
        return ImageCost(number("image_seq_length", default=GEMMA_TOKENS), side**2 // patch_pixels)
    num_patches = images.max_pixels // patch_pixels
    return ImageCost(
        num_patches // number("spatial_merge_size", default=number("merge_size", default=2)) ** 2, num_patches
    )

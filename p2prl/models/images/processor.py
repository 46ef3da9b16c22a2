"""transformers' processors, built from a recipe's `model.images`, without their parts for video. No torch.

A chat template writes one placeholder for each image, and the processor expands it to the image's tokens. These depend
only on the image's size, so a prompt is encoded without its pixels.
"""

import inspect
import operator
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import takewhile
from pathlib import Path
from typing import Any

from p2prl.errors import ConfigError
from p2prl.models.architecture import as_config_error
from p2prl.models.images.families import MAX_TILES, check_sizes, family_of
from p2prl.models.images.pixtral import PixtralProcessor
from p2prl.records import MAX_IMAGES, Pixels


def as_picture(pixels: Pixels) -> Any:
    from PIL import Image

    return Image.frombytes("RGB", (pixels.width, pixels.height), pixels.rgb)


class ImageProcessor:
    """A model's processor. It loads the folder's tokenizer, unless it is given that."""

    def __init__(self, folder: Path, settings: Mapping[str, Any], tokenizer: Any = None) -> None:
        import transformers

        if tokenizer is None:
            tokenizer = transformers.AutoTokenizer.from_pretrained(
                folder, local_files_only=True, trust_remote_code=False
            )
        family = self.family = family_of(folder)
        check_sizes(family, [settings["processor"], settings["image_processor"]])
        plain: Any = (
            PixtralProcessor
            if family.processor == PixtralProcessor.__name__
            else getattr(transformers, family.processor)
        )

        class ImagesOnly(plain):
            def check_argument_for_proper_class(self, *_: object) -> None:
                """Accept None as the part for video, which would need torchvision."""

        known = inspect.signature(plain.__init__).parameters
        with as_config_error("the image processor of model.images"):
            self.processor: Any = ImagesOnly(
                image_processor=getattr(transformers, family.image_processor)(**settings["image_processor"]),
                tokenizer=tokenizer,
                **{key: value for key, value in settings["processor"].items() if key in known},
            )
            sizes = self.processor.image_processor  # It has the defaults too.
            tile = getattr(sizes, "max_image_size", None) if getattr(sizes, "do_image_splitting", False) else None
            if tile and sizes.size["longest_edge"] > MAX_TILES * tile["longest_edge"]:
                raise ConfigError(f"size in model.images may be at most {MAX_TILES} times max_image_size; lower it")
        self._placeholder: str = self.processor.image_token
        self.max_pixels: int = settings["max_pixels"]
        self._expansion = lru_cache(1024)(self._compute_expansion)
        self._expansion(8, 8)  # This loads all that is needed, before the process is confined.

    def process(self, pictures: Sequence[Any], tensors: str) -> Any:
        """Return the processor's result for these images alone, as "np" or "pt" tensors."""
        text = self._placeholder * len(pictures)
        return self.processor(text=[text], images=[list(pictures)], add_special_tokens=False, return_tensors=tensors)

    def expand(self, text: str, sizes: Sequence[tuple[int, int]]) -> str:
        """Replace the placeholders in a rendered prompt by the tokens of images with these widths and heights."""
        first, *rest = text.split(self._placeholder)
        if len(sizes) > MAX_IMAGES:
            raise ConfigError(f"a prompt has {len(sizes)} images; give it at most {MAX_IMAGES}")
        if len(rest) != len(sizes):
            raise ConfigError(
                f"a prompt has {len(sizes)} images, but {len(rest)} times {self._placeholder} after the chat template; "
                "remove that token from its text, and use a template that shows each image"
            )
        return first + "".join(self._expansion(*size) + after for size, after in zip(sizes, rest, strict=True))

    def collapse(self, ids: Sequence[int], images: Sequence[Pixels]) -> list[int]:
        """Undo `expand` in a prompt's tokens. Those of later turns stay as they were sampled."""
        text = rest = self._decode(ids)
        done = ""
        for image in images:
            before, _, rest = rest.partition(self._expansion(image.width, image.height))
            done += before + self._placeholder
        short, long = self.processor.tokenizer([done + rest, text], add_special_tokens=False)["input_ids"]
        num_equal = sum(takewhile(bool, map(operator.eq, long, ids, strict=False)))
        return [*short[: len(short) - len(long) + num_equal], *ids[num_equal:]]

    def _compute_expansion(self, width: int, height: int) -> str:
        from PIL import Image

        if width * height > self.max_pixels:
            raise ConfigError(f"an image of {width} x {height} pixels exceeds model.images.max_pixels; scale it down")
        try:
            return self._decode(self.process([Image.new("RGB", (width, height))], "np")["input_ids"][0].tolist())
        except (ValueError, TypeError) as error:
            raise ConfigError(
                f"the model can't read an image of {width} x {height} pixels: {str(error)[:200]}; check the image's "
                "shape and model.images"
            ) from error

    def _decode(self, ids: Sequence[int]) -> str:
        return self.processor.tokenizer.decode(list(ids), skip_special_tokens=False, clean_up_tokenization_spaces=False)

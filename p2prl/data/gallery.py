"""Collect the images of a founder's rows: find each one's bytes, have it normalised once, and write the image file."""

import base64
import hashlib
import os
import unicodedata
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from p2prl.data import image_file
from p2prl.data.image_file import MAX_IMAGE_BYTES, ImageFiles
from p2prl.errors import ConfigError
from p2prl.models.images.marks import ImageMark
from p2prl.runtime.text import quote

NO_MODEL = "only the model of a recipe can read images; name the data in `p2prl recipe new`, with such a model"
IN_BASE64 = ("iVBORw0KGgo", "/9j/4", "R0lGOD", "UklGR")  # PNG, JPEG, GIF and WebP
Normalise = Callable[[bytes, int], tuple[bytes, int, int, bool]]  # as `pictures.normalise`


def _no_model() -> int:
    raise ConfigError(NO_MODEL)


@dataclass(frozen=True)
class ImageRules:
    """`max_pixels` is called at the first image, and raises ConfigError with the reason if the recipe can take none.

    `script_folder` has the rows that a script gave in memory, whose paths may lead anywhere. `earlier` has the images
    that rows of a converted file name.
    """

    max_pixels: Callable[[], int] = _no_model
    script_folder: Path | None = None
    earlier: ImageFiles = field(default_factory=ImageFiles)


class Gallery:
    """Keeps the normalised images in the folder `scratch` until `write`."""

    def __init__(self, rules: ImageRules, normalise: Normalise, scratch: Path) -> None:
        self._rules = rules
        self._normalise = normalise
        self._scratch = scratch
        self._marks: dict[bytes, ImageMark] = {}  # by the hash of the original
        self._num_bytes = 0
        self.num_scaled = 0

    @cached_property
    def max_pixels(self) -> int:
        return self._rules.max_pixels()

    @cached_property
    def refusal(self) -> str:
        """Why the recipe can take no images; "" if it can."""
        try:
            return "" if self.max_pixels else NO_MODEL
        except ConfigError as error:
            return str(error)

    @property
    def is_used(self) -> bool:
        return bool(self._marks or self._rules.earlier.digests)

    @property
    def originals(self) -> str:
        """A hash of the images as they were given, which does not depend on how they are converted."""
        return hashlib.sha256(b"".join(self._marks)).hexdigest() if self._marks else ""

    def add(self, image: Any, folder: Path, where: str) -> str:
        """Return the mark of an image: bytes, base64, or a path from the data's `folder`. Raises ConfigError."""
        is_named = isinstance(image, str) and not image.startswith(("data:", *IN_BASE64))
        try:
            content = self._read(image, folder) if is_named else _inline(image)
            original = hashlib.sha256(content).digest()
            if original not in self._marks:
                self._marks[original] = self._store(content)
        except ConfigError as error:
            raise ConfigError(
                f"{f'the image {quote(image[:200])}' if is_named else 'an image'} of {where} {error}"
            ) from None
        return str(self._marks[original])

    def _read(self, name: str, folder: Path) -> bytes:
        """A stranger's data set must not make the founder send private photos to the swarm, so it stays in its folder."""
        if name.lower().startswith(("http://", "https://")):
            raise ConfigError("is an address, and p2prl fetches none; download it, and name its file")
        name = name.strip().removeprefix("file://").replace("\\", "/")
        spellings = (name, *(unicodedata.normalize(form, name) for form in ("NFC", "NFD")))  # macOS splits accents.
        name = next((each for each in spellings if os.path.isfile(folder / each)), name)
        path = Path(os.path.abspath(folder / name))
        if folder == self._rules.script_folder:
            return read_image(path if os.path.isfile(path) else Path(os.path.expanduser(name)).absolute())
        if not path.is_relative_to(os.path.abspath(folder)):
            raise ConfigError(f"lies outside of {os.path.abspath(folder)}; move the images there, or link their folder")
        return read_image(path)

    def _store(self, content: bytes) -> ImageMark:
        stored, width, height, is_scaled = self._normalise(content, self.max_pixels)
        self._num_bytes += len(stored) + image_file.ENTRY_BYTES
        if len(self._marks) >= image_file.MAX_IMAGES:
            raise ConfigError(
                f"is one more than the {image_file.MAX_IMAGES:,} that a data set may have; take fewer rows"
            )
        if self._num_bytes > image_file.MAX_BYTES - 2**10:
            raise ConfigError(
                f"brings the images beyond {image_file.MAX_BYTES // 2**20:,} MiB; take fewer rows, or lower "
                "model.images.max_pixels with --set"
            )
        self.num_scaled += is_scaled
        mark = ImageMark(hashlib.sha256(stored).digest(), width, height)
        (self._scratch / mark.hash.hex()).write_bytes(stored)
        return mark

    def write(self, path: Path, hashes: Iterable[bytes]) -> None:
        """Write the image file with just these images. Raises ConfigError."""
        files = ((digest, self._scratch / digest.hex()) for digest in sorted(hashes))
        earlier = self._rules.earlier
        image_file.write_file(
            path, ((digest, file.read_bytes() if file.exists() else earlier.read(file.name)) for digest, file in files)
        )


def read_image(path: Path) -> bytes:
    """Raises ConfigError, whose text follows the image's name."""
    if not os.path.isfile(path):
        raise ConfigError(f"is missing, since there is no file {quote(str(path))}; correct its name")
    try:
        _check_size(path.stat().st_size)
        return path.read_bytes()
    except OSError as error:
        raise ConfigError(f"can't be read: {error.strerror}; check the file and its rights") from None


def _check_size(num_bytes: int) -> None:
    if num_bytes > MAX_IMAGE_BYTES:
        raise ConfigError(f"has more than {MAX_IMAGE_BYTES // 2**20} MiB; scale it down")


def _inline(image: Any) -> bytes:
    if isinstance(image, bytes | bytearray):
        _check_size(len(image))
        return bytes(image)
    if not isinstance(image, str):
        raise ConfigError("is neither the name of a file nor its bytes; correct it")
    try:
        return base64.b64decode(image.rpartition(",")[2])
    except ValueError:
        raise ConfigError("is not valid base64; correct it") from None

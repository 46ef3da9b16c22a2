"""Decode and encode images with Pillow. Image files are untrusted, so only confined processes call this."""

import io
from contextlib import suppress
from typing import Any

from PIL import Image, ImageCms, ImageOps, UnidentifiedImageError

from p2prl.errors import ConfigError
from p2prl.models.images.families import stored_size
from p2prl.records import MAX_STORED_PIXELS

FORMATS = ("PNG", "JPEG", "WEBP", "AVIF", "GIF", "BMP", "TIFF")
MAX_SOURCE_PIXELS = 2**27
MAX_ASPECT = 200  # Qwen's processor refuses more.
LOSSLESS_BYTES = 2**15  # A PNG is kept if it has no more than this and one byte for each pixel, as drawings do.
Image.MAX_IMAGE_PIXELS = None  # `_open` has the limits.


def normalise(content: bytes, max_pixels: int) -> tuple[bytes, int, int, bool]:
    """Return the file to store, its width and height, and whether it was scaled down. Raises ConfigError."""
    image, is_scaled = _as_seen(content, max_pixels)
    stored = encode(image)
    if len(stored) > LOSSLESS_BYTES + image.width * image.height:
        stored = encode(image, "JPEG", quality=95, subsampling=0)
    return stored, *image.size, is_scaled


def normalise_to_rgb(content: bytes, max_pixels: int) -> tuple[bytes, int, int, bool]:
    """Like `normalise`, with pixels in the place of the file."""
    stored, width, height, is_scaled = normalise(content, max_pixels)
    return decode(stored).tobytes(), width, height, is_scaled


def _as_seen(content: bytes, max_pixels: int) -> tuple[Image.Image, bool]:
    """Return the picture that a viewer shows: upright, in sRGB and on white, and without any metadata."""
    try:
        image = _open(content, FORMATS, MAX_SOURCE_PIXELS)
        if max(image.size) > MAX_ASPECT * min(image.size):
            raise ConfigError(f"is {image.width} x {image.height} pixels, which is too narrow; crop or pad it")
        if image.format != "MPO" and getattr(image, "is_animated", False):  # A phone's photo may hold a depth map.
            raise ConfigError("has several frames or pages, and videos are not supported; save the one that counts")
        size = stored_size(*image.size, max_pixels)
        is_scaled = size != image.size
        image.draft(None, (2 * size[0], 2 * size[1]))  # A large JPEG is then decoded much faster.
        shown = ImageOps.exif_transpose(image)
        size = size if shown.size == image.size else (size[1], size[0])
        plain = _in_srgb(shown).resize(size, Image.Resampling.LANCZOS)
    except UnidentifiedImageError:
        raise ConfigError(f"is damaged, or none of {', '.join(FORMATS)}; convert or replace it") from None
    except (OSError, ValueError, SyntaxError, EOFError) as error:
        raise ConfigError(f"is damaged ({str(error)[:100]}); replace it") from None
    return plain, is_scaled


def _in_srgb(image: Image.Image) -> Image.Image:
    profile = image.info.get("icc_profile")
    if image.mode in ("I", "F"):
        raise ConfigError("has 32 bits for each pixel, so its brightness is not defined; save it with 8 or 16")
    if image.mode.startswith("I;16"):
        image = image.convert("I").point(lambda value: value / 257).convert("L")
    alpha = image.convert("RGBA").getchannel("A") if image.has_transparency_data else None
    if image.mode not in ("RGB", "CMYK", "L"):
        image = image.convert("RGB" if alpha is None else "RGBA").convert("RGB")
    if profile:
        with suppress(ImageCms.PyCMSError):  # Viewers ignore a broken profile too.
            srgb = ImageCms.createProfile("sRGB")
            image = ImageCms.profileToProfile(image, io.BytesIO(profile), srgb, outputMode="RGB") or image
    shown = Image.new("RGB", image.size, "white")
    shown.paste(image, mask=alpha)
    return shown


def decode(stored: bytes) -> Image.Image:
    """Return a stored image. Raises ConfigError, or what Pillow raises for a damaged file."""
    image = _open(stored, ("PNG", "JPEG"), MAX_STORED_PIXELS).convert("RGB")
    image.info = {}
    return image


def encode(image: Image.Image, kind: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def _open(content: bytes, formats: tuple[str, ...], max_pixels: int) -> Image.Image:
    """Read only the header."""
    Image.init()
    image = Image.open(io.BytesIO(content), formats=[name for name in formats if name in Image.OPEN])
    if image.width * image.height > max_pixels:
        raise ConfigError(f"has {image.width:,} x {image.height:,} pixels, and {max_pixels:,} fit; scale it down")
    return image

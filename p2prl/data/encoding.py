"""Open a user's text file, which may be gzipped, as UTF-8 or in the encoding that the user names."""

import codecs
import gzip
import io
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TextIO, cast

from p2prl.errors import ConfigError
from p2prl.runtime.toml_model import decode_toml

MAX_BYTES = 2**31  # of a file, after decompression
MAX_EXPANSION = 100  # times a compressed file's size, beyond FREE_EXPANSION_BYTES; text reaches about 10
FREE_EXPANSION_BYTES = 2**27
MAX_SMALL_BYTES = 2**20  # of a file of settings, or a template
_BLOCK_BYTES = 2**20


@contextmanager
def open_text(path: Path, encoding: str = "", remedy: str = "save it as UTF-8") -> Iterator[TextIO]:
    """Open the file with every line ending read as "\\n". Raises ConfigError, also for faults met while reading."""
    try:
        codec = _codec(encoding)
        _check_bytes(path, codec)
        with io.TextIOWrapper(_open_bytes(path), encoding=codec) as file:
            yield file
    except UnicodeError:
        raise ConfigError(f"{path.name} is not text in {encoding or 'UTF-8'}; {remedy}") from None
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise ConfigError(f"{path.name} can't be decompressed: {error}; download or compress it again") from None


def _codec(encoding: str) -> str:
    try:
        "a".encode(encoding or "utf-8")
    except LookupError, ValueError:
        raise ConfigError(f"the encoding {encoding!r} is unknown; name it like cp1252, utf-16 or shift_jis") from None
    return "utf-8-sig" if codecs.lookup(encoding or "utf-8").name == "utf-8" else encoding


def read_small(path: Path) -> str:
    """Return a file of settings. Raises OSError, ValueError if it is not UTF-8, and ConfigError if it is large."""
    with path.open("rb") as file:
        content = file.read(MAX_SMALL_BYTES + 1)
    if len(content) > MAX_SMALL_BYTES:
        raise ConfigError(f"{path.name} has more than the {MAX_SMALL_BYTES:,} bytes that fit; name another file")
    return decode_toml(content)


def check_expansion(path: Path, num_bytes: int) -> None:
    """Refuse a file that holds too much, or far more than its size suggests, before any of that is in memory."""
    if num_bytes > MAX_BYTES:
        raise ConfigError(f"{path.name} holds more than the {MAX_BYTES:,} bytes that fit; take a part of it")
    if num_bytes > (limit := max(FREE_EXPANSION_BYTES, MAX_EXPANSION * path.stat().st_size)):
        raise ConfigError(
            f"{path.name} expands to more than {limit:,} bytes, the limit for a file of its size. If you trust it, save it "
            "as uncompressed JSONL or CSV"
        )


def _check_bytes(path: Path, codec: str) -> None:
    num_bytes = 0
    with _open_bytes(path) as file:
        while block := file.read(_BLOCK_BYTES):
            if not num_bytes and codec == "utf-8-sig" and 0 in block[:4]:
                raise UnicodeError  # UTF-16 and UTF-32 without a byte order mark can be valid UTF-8.
            num_bytes += len(block)
            check_expansion(path, num_bytes)


def _open_bytes(path: Path) -> BinaryIO:
    with path.open("rb") as file:
        is_gzip = file.read(2) == b"\x1f\x8b"
    return cast("BinaryIO", gzip.open(path)) if is_gzip else path.open("rb")

"""Open a user's text file, whatever it was saved as: gzip, UTF-8, UTF-16, UTF-32 or Windows-1252."""

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO, TextIO, cast

from p2prl.errors import ConfigError

MAX_BYTES = 2**31  # of a file, after decompression
MAX_EXPANSION = 100  # times a compressed file's size, beyond FREE_EXPANSION_BYTES; text reaches about 10
FREE_EXPANSION_BYTES = 2**27
LEGACY = "cp1252"
_BLOCK_BYTES = 2**20
_BYTE_ORDER_MARKS = (  # UTF-32's little-endian mark begins with UTF-16's
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
# Western text has single accented letters among ASCII. Runs of high bytes are another script, or damaged UTF-8.
_NOT_WESTERN = re.compile(rb"[\x80-\xff]{4}|[\xc2\xc3][\x80-\xbf]|\xe2\x80[\x80-\xbf]|[\x81\x8d\x8f\x90\x9d]")


@contextmanager
def open_text(path: Path, encoding: str = "") -> Iterator[TextIO]:
    """Open the file with every line ending read as "\\n". Raises ConfigError, also for faults met while reading."""
    try:
        encoding = detect_encoding(path, encoding)
        with io.TextIOWrapper(_open_bytes(path), encoding=encoding) as file:
            yield file
    except UnicodeError as error:
        raise ConfigError(f"{path.name} is not readable text ({error}); save it as UTF-8") from None
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise ConfigError(f"{path.name} can't be decompressed: {error}; download or compress it again") from None


def detect_encoding(path: Path, legacy: str = "") -> str:
    """Return the name of the file's codec. `legacy` is the user's, for a file that is not Unicode. Raises ConfigError."""
    with _open_bytes(path) as file:
        start = file.read(64)
    encoding = next((name for mark, name in _BYTE_ORDER_MARKS if start.startswith(mark)), "")
    if not encoding and start.count(0) > len(start) // 4:  # many zero bytes: UTF-16 without a byte order mark
        encoding = "utf-16-be" if start[0] == 0 else "utf-16-le"
    decoder = codecs.getincrementaldecoder("utf-8")()
    is_utf8 = True
    for block in _blocks(path):
        try:
            decoder.decode(block if is_utf8 and not encoding else b"")
        except UnicodeDecodeError:
            is_utf8 = False
    if encoding or is_utf8:
        return encoding or "utf-8-sig"
    if legacy:
        try:
            "a".encode(legacy)
        except (LookupError, ValueError):
            raise ConfigError(
                f"the encoding {legacy!r} is unknown; name it like cp1250, mac_roman or shift_jis"
            ) from None
        return legacy
    if any(_NOT_WESTERN.search(block) for block in _blocks(path)):
        raise ConfigError(
            f"{path.name} is neither UTF-8, UTF-16 nor Windows-1252; save it as UTF-8, or for data set --param encoding=NAME"
        )
    return LEGACY


def legacy_guess(path: Path) -> str:
    """Return a sentence that shows a word of the file in Windows-1252, and in the encodings that it is mistaken for."""
    words = (re.findall(rb"[A-Za-z]{0,12}[\x80-\xff][A-Za-z\x80-\xff]{0,12}", block) for block in _blocks(path))
    sample = b" ".join(list(dict.fromkeys(next(filter(None, words), [])))[:5])
    others = ", ".join(f"{name} gives {sample.decode(name, 'replace')!r}" for name in ("cp1250", "mac_roman"))
    return (
        f"{path.name} is not UTF-8. Windows-1252 is a guess, which gives {sample.decode(LEGACY, 'replace')!r}. If that is "
        f"wrong, set --param encoding=NAME: {others}"
    )


def check_expansion(path: Path, num_bytes: int) -> None:
    """Refuse a file that holds too much, or far more than its size suggests, before any of that is in memory."""
    if num_bytes > MAX_BYTES:
        raise ConfigError(f"{path.name} holds more than the {MAX_BYTES:,} bytes that fit; take a part of it")
    if num_bytes > (limit := max(FREE_EXPANSION_BYTES, MAX_EXPANSION * path.stat().st_size)):
        raise ConfigError(
            f"{path.name} expands to more than {limit:,} bytes, the limit for a file of its size. If you trust it, save it "
            "as uncompressed JSONL or CSV"
        )


def _blocks(path: Path) -> Iterator[bytes]:
    num_bytes = 0
    with _open_bytes(path) as file:
        while block := file.read(_BLOCK_BYTES):
            num_bytes += len(block)
            check_expansion(path, num_bytes)
            yield block


def _open_bytes(path: Path) -> BinaryIO:
    with path.open("rb") as file:
        is_gzip = file.read(2) == b"\x1f\x8b"
    return cast("BinaryIO", gzip.open(path)) if is_gzip else path.open("rb")

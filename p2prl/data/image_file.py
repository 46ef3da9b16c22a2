"""The file in which the images of a data set travel between peers: an uncompressed ZIP, with each under its SHA-256."""

import hashlib
import zipfile
from collections.abc import Iterable, Sequence
from functools import cached_property
from pathlib import Path

from p2prl.errors import ConfigError
from p2prl.models.images.marks import NAME_DIGITS

MAX_IMAGES = 100_000
MAX_BYTES = 2**30
MAX_IMAGE_BYTES = 2**26
ENTRY_BYTES = 204  # that ZIP adds to each image


def file_name(digest: str) -> str:
    return f"{digest[:16]}.images"


def write_file(path: Path, images: Iterable[tuple[bytes, bytes]]) -> None:
    """`images` has the hash and the content of each. No time is stored, so the same images give the same file."""
    with zipfile.ZipFile(path, "w") as archive:
        for digest, content in images:
            archive.writestr(zipfile.ZipInfo(digest.hex()), content)


class ImageFiles:
    """Reads the stored images of a recipe, whose files have the hashes `digests` and lie in any of the `folders`."""

    def __init__(self, digests: Iterable[str] = (), folders: Sequence[Path] = ()) -> None:
        self.digests = tuple(digests)
        self._folders = folders

    @cached_property
    def _entries(self) -> dict[str, tuple[zipfile.ZipFile, zipfile.ZipInfo]]:
        entries = {}
        for name in map(file_name, self.digests):
            if path := next(filter(Path.is_file, (folder / name for folder in self._folders)), None):
                archive = zipfile.ZipFile(path)
                entries |= {entry.filename[:NAME_DIGITS]: (archive, entry) for entry in archive.infolist()}
        return entries

    def read(self, name: str) -> bytes:
        """Return the image whose hash begins with `name`. Raises ConfigError."""
        try:
            archive, entry = self._entries[name[:NAME_DIGITS]]
            is_plain = entry.compress_type == zipfile.ZIP_STORED and entry.compress_size <= MAX_IMAGE_BYTES
            content = archive.read(entry) if is_plain else b""
            if hashlib.sha256(content).hexdigest().startswith(name):
                return content
            why = "is damaged"
        except KeyError:
            why = "is not on this machine"
        except (zipfile.BadZipFile, OSError, EOFError, RuntimeError, ValueError) as error:
            why = f"can't be read ({str(error)[:100]})"
        raise ConfigError(
            f"the recipe's image {name[:NAME_DIGITS]} {why}. Start the node with an invite while a member that has the "
            "images is online, or name the data again with --data and --demonstrations"
        )

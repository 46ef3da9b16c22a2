"""A founder's code with its modules and data files, as one blob. Its hash is what nodes fetch, and what owners consent to.

A Python file that needs no others is its own blob. Anything more is an uncompressed ZIP archive without times or modes, so
that equal files give an equal hash everywhere. The archive's comment says which file to import.
"""

import io
import os
import tempfile
import zipfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from p2prl.errors import ConfigError

MAX_BUNDLE_BYTES = 256 * 2**20
MAX_FILES = 4096
MAIN_MODULE = "p2prl_reward"  # the name of an entry file outside any package; its own might hide an installed module
_ZIP = b"PK\x03\x04"
_LISTED = 20
_UNIX = 3  # ZIP's number for the system that wrote an entry


@dataclass(frozen=True)
class Bundle:
    """`files` are contents by relative path. The one at `entry` is imported under the dotted name `module`."""

    entry: str
    files: Mapping[str, bytes]
    module: str = MAIN_MODULE

    @property
    def is_archive(self) -> bool:
        return len(self.files) > 1

    @property
    def listing(self) -> str:
        """The first files' names, with code before data."""
        names = sorted(self.files, key=lambda name: (name != self.entry, not name.endswith(".py"), name))
        return ", ".join(names[:_LISTED]) + (f" and {len(names) - _LISTED:,} more" if names[_LISTED:] else "")

    def encode(self) -> bytes:
        if not self.is_archive:
            return self.files[self.entry]
        blob = io.BytesIO()
        with zipfile.ZipFile(blob, "w") as archive:
            archive.comment = msgspec.json.encode((self.entry, self.module))
            for name in sorted(self.files):
                info = zipfile.ZipInfo(name)
                info.create_system = _UNIX
                archive.writestr(info, self.files[name])
        return blob.getvalue()

    def unpack(self, folder: Path) -> None:
        """Write the files that are missing or changed. Processes that read them meanwhile see whole files."""
        for name, content in self.files.items():
            path = folder / name
            if path.is_file() and path.read_bytes() == content:
                continue
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as staged:
                staged.write(content)
            os.replace(staged.name, path)


def decode(blob: bytes, file_name: str) -> Bundle:
    """Read a blob, which a stranger may have made. `file_name` names a lone Python file. Raises ConfigError."""
    try:
        bundle = _read_archive(blob) if blob.startswith(_ZIP) else Bundle(file_name, {file_name: blob})
        for name in bundle.files:
            if not name.isprintable() or {"", ".", ".."} & set(name.split("/")):
                raise ValueError(f"it has a file at {name!r}")
    except (zipfile.BadZipFile, msgspec.DecodeError, ValueError, RuntimeError, EOFError) as error:
        raise ConfigError(f"the bundle of {file_name} is invalid: {error}. Ask its founder for a new recipe") from None
    return bundle


def _read_archive(blob: bytes) -> Bundle:
    with zipfile.ZipFile(io.BytesIO(blob)) as archive:
        infos = archive.infolist()
        is_compressed = any(info.compress_type != zipfile.ZIP_STORED for info in infos)
        if is_compressed or len(infos) > MAX_FILES or sum(info.compress_size for info in infos) > MAX_BUNDLE_BYTES:
            raise ValueError("it is compressed, or too large")
        entry, module = msgspec.json.decode(archive.comment, type=tuple[str, str])
        files = {info.filename: archive.read(info) for info in infos}
    if entry not in files or module.count(".") > entry.count("/"):
        raise ValueError("it lacks the file to import")
    return Bundle(entry, files, module)

"""Find the data file that a recipe names, and hash it. An outdated recipe may also name a folder of such files."""

import itertools
from collections.abc import Sequence
from pathlib import Path

from blake3 import blake3

from p2prl.errors import ConfigError
from p2prl.runtime.text import nearest, quote

DATA_ENDINGS = (".jsonl", ".parquet", ".arrow")
_SAVED = ("state.json", "dataset_info.json", "dataset_dict.json")  # what `datasets` writes into a folder
MAX_BYTES = 2**31
_MAX_FOLDER_ENTRIES = 10_000


def data_files(folders: Sequence[Path]) -> dict[str, Path]:
    """Return data files and folders by name. If several folders have a name, the first one counts."""
    paths: dict[str, Path] = {}
    for folder in folders:
        for path in sorted(folder.iterdir()) if folder.is_dir() else ():
            if path.suffix in DATA_ENDINGS or any((path / name).is_file() for name in _SAVED):
                paths.setdefault(path.name, path)
    return paths


def find_data(name: str, folders: Sequence[Path]) -> Path:
    """Return an absolute path as it is, and look up anything else in `folders`, such as `saved/train`."""
    try:
        path = Path(name).expanduser()
        inside = [folder / path for folder in folders if path.parts and ".." not in path.parts]
        existing = next((choice for choice in ([path] if path.is_absolute() else inside) if choice.exists()), None)
    except (OSError, ValueError, RuntimeError) as error:  # no such home folder, a name too long, no permission
        raise ConfigError(f"can't look for the data file {quote(name)}: {error}; correct its name") from error
    if existing is None:
        known = data_files(folders)
        where = folders[0] if folders else "a folder"
        hint = f"; did you mean {nearest(name, known)!r}?" if known else "."
        raise ConfigError(f"there is no data file {quote(name)} here{hint} Put it into {where}, or name its whole path")
    return existing


def parts(path: Path) -> list[Path]:
    """Return the data files of a folder, or the file itself. Devices and pipes are refused: they may never end."""
    if not path.is_dir():
        if path.suffix not in DATA_ENDINGS:
            raise ConfigError(f"{path} ends in none of {', '.join(DATA_ENDINGS)}; convert it")
        if path.exists() and not path.is_file():
            raise ConfigError(f"{path} is a device or a pipe, no data file; name another")
        return [path]
    if (path / "dataset_dict.json").is_file():
        splits = sorted(part.name for part in path.iterdir() if part.is_dir())
        raise ConfigError(
            f"{path} holds several splits; name one of them: {', '.join(f'{path.name}/{s}' for s in splits)}"
        )
    entries = list(itertools.islice(path.rglob("*"), _MAX_FOLDER_ENTRIES + 1))
    if len(entries) > _MAX_FOLDER_ENTRIES:
        raise ConfigError(f"{path} holds more than {_MAX_FOLDER_ENTRIES} files; name a folder of data files alone")
    files = sorted(part for part in entries if part.suffix in DATA_ENDINGS and part.is_file())
    if not files:
        raise ConfigError(f"{path} holds no {', '.join(DATA_ENDINGS)}; name a data file or a folder of such")
    return files


def data_hash(path: Path) -> str:
    """Return blake3 of a file's content, or of the names and hashes of a folder's data files."""
    try:
        total = sum(part.stat().st_size for part in parts(path))
        if total > MAX_BYTES:
            raise ConfigError(f"{path} has {total} bytes, more than the {MAX_BYTES} that fit; make it smaller")
        if not path.is_dir():
            return blake3().update_mmap(path).hexdigest()
        listing = [f"{part.relative_to(path).as_posix()} {data_hash(part)}" for part in parts(path)]
    except OSError as error:
        raise ConfigError(f"can't read {path}: {error.strerror}; check the file and its rights") from error
    return blake3("\n".join(listing).encode()).hexdigest()

"""Find the files of a data set and the split of each: one file or a folder. `hub` finds those of `hf:OWNER/NAME`."""

import itertools
import os
import re
import shlex
from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from p2prl.data.readers import SUFFIXES, suffix_of
from p2prl.errors import ConfigError

HUB_PREFIX = "hf:"
TRAIN = "train"
VALIDATION = "validation"
TEST = "test"
MAX_FILES = 10_000
_SPLITS = {
    TRAIN: ("train", "training"),
    TEST: ("test", "testing"),
    VALIDATION: ("validation", "valid", "val", "dev", "eval", "evaluation"),
}
METADATA = ("state.json", "dataset_info.json", "dataset_infos.json", "dataset_dict.json", "metadata.json")
_HUB_NAME = re.compile(r"[\w.-]+/[\w.-]+(?:[:@].*)?")


class DataFile(NamedTuple):
    """`split` is "" where the file's name says nothing."""

    path: Path
    split: str = ""


def is_dataset_source(source: str) -> bool:
    """Whether the user means a data set, and not the name of an environment."""
    is_path = "/" in source or source.startswith(".") or Path(source).suffix != ""
    return source.startswith(HUB_PREFIX) or (":" not in source and (is_path or os.path.isdir(source)))


@lru_cache
def split_of(name: str) -> str:
    """Return the split that a name or path mentions, like "test" for "main/test-00000-of-00001.parquet"; or ""."""
    for part in reversed(PurePosixPath(name).parts):
        words = re.findall(r"[a-z]+", part.lower())
        if mentioned := [split for split, names in _SPLITS.items() if set(names) & set(words)]:
            return mentioned[0] if len(mentioned) == 1 else ""
    return ""


def find_files(source: str) -> list[DataFile]:
    """Return the data files of a local `source`. Raises ConfigError."""
    path = Path(source).expanduser()
    if not path.exists():
        hint = (
            f" For the data set on the Hub, write {shlex.quote(HUB_PREFIX + source)}" if _looks_like_hub(source) else ""
        )
        raise ConfigError(f"there is no file or folder {source}.{hint}")
    if not path.is_dir():
        return [DataFile(path)]
    entries = list(itertools.islice(path.rglob("*"), MAX_FILES + 1))
    if len(entries) > MAX_FILES:
        raise ConfigError(f"{path} holds more than {MAX_FILES:,} files; name a folder of data files alone")
    names = [entry.relative_to(path).as_posix() for entry in entries if entry.is_file()]
    return [DataFile(path / name, split) for name, split in _infer_splits(names, source).items()]


def _looks_like_hub(source: str) -> bool:
    return bool(_HUB_NAME.fullmatch(source)) and not suffix_of(source)


def _infer_splits(names: Sequence[str], source: str) -> dict[str, str]:
    """Return the split of each data file among `names`."""
    # Skip hidden files, Office's lock files and macOS archive metadata.
    visible = (name for name in names if not re.search(r"(^|/)(\.|~\$|__MACOSX)", name))
    data = sorted(name for name in visible if suffix_of(name) and PurePosixPath(name).name not in METADATA)
    if not data:
        raise ConfigError(f"{source} holds no file that ends in {', '.join(SUFFIXES)}; name a data file")
    splits = {name: split_of(name) for name in data}
    unnamed = [name for name, split in splits.items() if not split]
    if unnamed and TRAIN in splits.values():
        raise ConfigError(
            f"{source} has files of splits, and {unnamed[0]}, whose split is not known. Put train or test into its "
            "name, or name the files yourself with --data and --test"
        )
    return splits

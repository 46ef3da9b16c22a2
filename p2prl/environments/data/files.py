"""Find the files of a data set and the split of each: one file, a folder, or `hf:OWNER/NAME` on the Hugging Face Hub."""

import itertools
import os
import re
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from p2prl.environments.data.encoding import MAX_BYTES
from p2prl.environments.data.readers import SUFFIXES, suffix_of
from p2prl.errors import ConfigError, HubUnreachable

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
_METADATA = ("state.json", "dataset_info.json", "dataset_infos.json", "dataset_dict.json", "metadata.json")
_HUB_NAME = re.compile(r"(?P<name>[\w.-]+/[\w.-]+)(?::(?P<config>[\w .-]+))?(?:@(?P<revision>[\w./-]+))?")


class DataFile(NamedTuple):
    """`split` is "" where the file's name says nothing."""

    path: Path
    split: str = ""


def is_dataset_source(source: str) -> bool:
    """Whether the user means a data set, and not the name of an environment."""
    is_path = "/" in source or source.startswith(".") or Path(source).suffix != ""
    return source.startswith(HUB_PREFIX) or (":" not in source and (is_path or os.path.isdir(source)))


def split_of(name: str) -> str:
    """Return the split that a name or path mentions, like "test" for "main/test-00000-of-00001.parquet"; or ""."""
    for part in reversed(PurePosixPath(name).parts):
        words = re.findall(r"[a-z]+", part.lower())
        if mentioned := [split for split, names in _SPLITS.items() if set(names) & set(words)]:
            return mentioned[0] if len(mentioned) == 1 else ""
    return ""


def find_files(source: str) -> list[DataFile]:
    """Return the data files of `source`, downloaded if they are on the Hub. Raises ConfigError or HubUnreachable."""
    if source.startswith(HUB_PREFIX):
        return _download(source.removeprefix(HUB_PREFIX))
    path = Path(source).expanduser()
    if not path.exists():
        hint = f" For the data set on the Hub, write {HUB_PREFIX}{source}" if _looks_like_hub(source) else ""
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
    data = sorted(name for name in visible if suffix_of(name) and PurePosixPath(name).name not in _METADATA)
    if not data:
        raise ConfigError(f"{source} holds no file that ends in {', '.join(SUFFIXES)}; name a data file")
    splits = {name: split_of(name) for name in data}
    unnamed = [name for name, split in splits.items() if not split]
    if unnamed and TRAIN in splits.values():
        raise ConfigError(
            f"{source} has files of splits, and {unnamed[0]}, whose split is not known. Put train or test into its "
            "name, or name the files yourself with --env and --test"
        )
    return splits


def _download(target: str) -> list[DataFile]:
    from huggingface_hub import HfApi, errors, hf_hub_download

    parsed = _HUB_NAME.fullmatch(target)
    if parsed is None or ".." in target:
        raise ConfigError(
            f"{target!r} is no data set on the Hub; write it like hf:openai/gsm8k or hf:openai/gsm8k:main"
        )
    name = parsed["name"]
    try:
        info = HfApi().dataset_info(name, revision=parsed["revision"], files_metadata=True)
        sizes = {sibling.rfilename: sibling.size or 0 for sibling in info.siblings or ()}
        configs = (info.card_data.to_dict().get("configs") if info.card_data else None) or []
        splits = _config_file_splits(name, parsed["config"] or "", configs, list(sizes))
        if (num_bytes := sum(sizes[file] for file in splits)) > MAX_BYTES:
            raise ConfigError(
                f"{HUB_PREFIX}{target} has {num_bytes:,} bytes, and the limit is {MAX_BYTES:,}; download a subset"
            )
        return [
            DataFile(Path(hf_hub_download(name, file, repo_type="dataset", revision=info.sha)), split)
            for file, split in splits.items()
        ]
    except errors.GatedRepoError:
        raise ConfigError(
            f"the data set {name} is gated: accept its terms on the Hub, then run hf auth login"
        ) from None
    except (errors.RepositoryNotFoundError, errors.RevisionNotFoundError):
        raise ConfigError(
            f"the Hub has no data set {target}, or it is private; check the name, or run hf auth login"
        ) from None
    except (errors.HTTPError, OSError) as error:  # pyright: ignore[reportPrivateImportUsage]
        raise HubUnreachable(
            f"can't fetch the data set {name}: {str(error)[:200]}. Check the connection, or download it and name the file"
        ) from None


def _config_file_splits(
    name: str, wanted: str, configs: Sequence[dict[str, Any]], files: Sequence[str]
) -> dict[str, str]:
    """Return the files of one configuration with their splits: as the data set's card says, else by its folders."""
    declared = {str(config.get("config_name", "default")): config for config in configs}
    folders = {file.partition("/")[0] for file in files if "/" in file and suffix_of(file)}
    names = list(declared) or sorted(folder for folder in folders if not split_of(folder))
    declared_defaults = [candidate for candidate, config in declared.items() if config.get("default")]
    defaults = (
        declared_defaults
        or [candidate for candidate in ("default", "main") if candidate in names]
        or (names if len(names) == 1 else [])
    )
    chosen = wanted or next(iter(defaults), "")
    if (names or wanted) and chosen not in names:
        choices = ", ".join(f"{HUB_PREFIX}{name}:{candidate}" for candidate in names[:20]) or f"{HUB_PREFIX}{name}"
        raise ConfigError(f"say which config of the data set {name} you want: {choices}")
    patterns = declared.get(chosen, {}).get("data_files")
    if not patterns:
        return _infer_splits([file for file in files if file.startswith(f"{chosen}/")] or files, HUB_PREFIX + name)
    splits: dict[str, str] = {}
    for entry in _as_list(patterns):
        split, paths = (split_of(entry["split"]), entry["path"]) if isinstance(entry, dict) else (TRAIN, entry)
        matching = (file for file in sorted(files) if any(fnmatch(file, path) for path in _as_list(paths)))
        splits |= {file: split for file in matching if split and suffix_of(file)}
    if not splits:
        raise ConfigError(
            f"{HUB_PREFIX}{name} has no train or test split in a format that p2prl reads; download it yourself"
        )
    return splits


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]

"""Download a data set from the Hugging Face Hub, with the files and splits that `datasets.load_dataset` would take.

That library resolves them, in a folder of empty files with the repository's names. So one request lists the repository, and
nothing is downloaded before its size is known.
"""

import contextlib
import os
import re
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2prl.data.encoding import MAX_BYTES
from p2prl.data.files import HUB_PREFIX, METADATA, TEST, TRAIN, VALIDATION, DataFile, split_of
from p2prl.data.readers import JSON_SUFFIXES, suffix_of
from p2prl.errors import ConfigError, HubUnreachable
from p2prl.runtime.program import hub_program

CONVERTED = "refs/convert/parquet"  # the Hub's own copy of a data set, with a folder for each config
_SOURCE = re.compile(
    r"(?P<name>[\w.-]+/[\w.-]+)(?::(?P<config>[\w .-]*)(?::(?P<split>[\w.+-]+))?)?(?:@(?P<revision>[\w./-]+))?"
)


def download(source: str, *, is_test: bool = False) -> tuple[list[DataFile], str]:
    """Return the files of hf:OWNER/NAME[:CONFIG[:SPLIT]][@REVISION], and a sentence that names them."""
    from huggingface_hub import HfApi, errors, hf_hub_download

    parsed = _SOURCE.fullmatch(source.removeprefix(HUB_PREFIX))
    if parsed is None or ".." in source:
        raise ConfigError(
            f"{source!r} does not name a data set on the Hub; write it like hf:openai/gsm8k or hf:openai/gsm8k:main"
        )
    name = parsed["name"]
    try:
        info = HfApi().dataset_info(name, revision=parsed["revision"], files_metadata=True)
        sizes = {sibling.rfilename: sibling.size or 0 for sibling in info.siblings or ()}
        configs = (info.card_data.to_dict().get("configs") if info.card_data else None) or []
        config = choose_config(name, parsed["config"] or "", configs, list(sizes), parsed["revision"] == CONVERTED)
        splits = resolve_splits(name, config, list(sizes))
        label = f"{HUB_PREFIX}{name}:{config.get('config_name', 'default')}"
        roles = choose_splits(label, list(splits), parsed["split"] or "", is_test)
        files = [(file, role) for split, role in roles.items() for file in splits[split]]
        if (num_bytes := sum(sizes[file] for file, _ in files)) > MAX_BYTES:
            raise ConfigError(f"{source} has {num_bytes:,} bytes, and the limit is {MAX_BYTES:,}; download a subset")
        downloaded = [
            DataFile(Path(hf_hub_download(name, file, repo_type="dataset", revision=info.sha)), role)
            for file, role in files
        ]
    except errors.GatedRepoError:
        raise ConfigError(
            f"the data set {name} is gated: accept its terms on the Hub, then run {hub_program()} auth login"
        ) from None
    except errors.RepositoryNotFoundError, errors.RevisionNotFoundError:
        raise ConfigError(
            f"the Hub has no data set {source}, or it is private; check the name, or run {hub_program()} auth login"
        ) from None
    except (errors.HTTPError, OSError) as error:  # pyright: ignore[reportPrivateImportUsage]
        raise HubUnreachable(
            f"can't fetch the data set {name}: {str(error)[:200]}. Check the connection, or download it and name the file"
        ) from None
    taken = (f"{split} ({_some(splits[split])}) to {role or TRAIN} on" for split, role in roles.items())
    unused = _some([split for split in splits if split not in roles])
    return downloaded, f"From {label}: {'; '.join(taken)}." + (f" Unused splits: {unused}." if unused else "")


def _some(names: Sequence[str]) -> str:
    return ", ".join(names[:4]) + (f" and {len(names) - 4:,} more" if names[4:] else "")


def choose_config(
    name: str, wanted: str, configs: Sequence[Any], files: Sequence[str], is_converted: bool = False
) -> Mapping[str, Any]:
    """Return one of the configs of the data set's card. Without any, a folder may stand for one."""
    known = {str(config.get("config_name", "default")): config for config in configs if isinstance(config, dict)}
    if not known or is_converted:
        folders = sorted({file.partition("/")[0] for file in files if "/" in file and suffix_of(file)})
        known = {folder: {"config_name": folder, "data_dir": folder} for folder in folders}
        if not is_converted and not known.keys() & {"default", "main"}:
            known["default"] = {}
    flagged = [each for each, config in known.items() if config.get("default") or len(known) == 1]
    chosen = wanted or next((each for each in (*flagged, "default", "main") if each in known), "")
    if chosen not in known:
        choices = ", ".join(f"{HUB_PREFIX}{name}:{each}" for each in list(known)[:20])
        raise ConfigError(f"say which config of the data set {name} you want: {choices}")
    return known[chosen]


def resolve_splits(name: str, config: Mapping[str, Any], files: Sequence[str]) -> dict[str, list[str]]:
    """Return the files of each split, of the config's most common format."""
    from datasets.data_files import get_data_patterns, resolve_pattern, sanitize_patterns

    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch).resolve()
        try:
            for file in (file for file in files if os.path.basename(file) not in METADATA):
                (root / _inside(file)).parent.mkdir(parents=True, exist_ok=True)
                (root / file).touch()
            base = str(root / _inside(config.get("data_dir") or ""))
            patterns = sanitize_patterns(config["data_files"]) if config.get("data_files") else get_data_patterns(base)
        except FileNotFoundError:
            base = ""
            patterns = {}
        except (ValueError, TypeError, KeyError) as error:
            raise ConfigError(
                f"the card of {name} is invalid: {str(error)[:200]}. Download the files yourself"
            ) from None
        splits: dict[str, list[str]] = {}
        for split, globs in patterns.items():
            for pattern in globs:
                with contextlib.suppress(FileNotFoundError):
                    found = (os.path.relpath(path, root) for path in resolve_pattern(_inside(pattern), base))
                    splits.setdefault(str(split), []).extend(filter(suffix_of, found))
    formats = Counter(_format(file) for found in splits.values() for file in found)
    if not formats:
        raise ConfigError(
            f"{HUB_PREFIX}{name} has no files that p2prl reads, and loading scripts are never run. Try the Hub's own "
            f"conversion: {HUB_PREFIX}{name}@{CONVERTED}"
        )
    common = max(formats, key=lambda each: (formats[each], each == ".parquet", each == ".json"))
    kept = {split: [file for file in found if _format(file) == common] for split, found in splits.items()}
    return {split: found for split, found in kept.items() if found}


def _inside(path: str) -> str:
    """A card is a stranger's text, and `datasets` would follow a URL or a local path in it."""
    if re.search(r"^[/~]|^\w+:|::|://|(^|/)\.\.(/|$)", str(path)):
        raise ConfigError(f"the data set names {str(path)[:80]!r}, outside its repository; download its files yourself")
    return str(path)


def _format(file: str) -> str:
    return ".json" if suffix_of(file) in JSON_SUFFIXES else suffix_of(file)


def choose_splits(label: str, splits: Sequence[str], wanted: str, is_test: bool) -> dict[str, str]:
    """Return the splits to use, each as TRAIN or TEST. `wanted` may join several with +."""

    def only(role: str, among: Sequence[str]) -> list[str]:
        named = [role] if role in among else [split for split in among if split_of(split) == role]
        return named if len(named) == 1 else []

    if wanted:
        chosen = wanted.split("+")
    elif len(splits) == 1 and (is_test or split_of(splits[0]) in ("", TRAIN)):
        chosen = list(splits)
    else:
        chosen = (only(TEST, splits) or only(VALIDATION, splits)) if is_test else only(TRAIN, splits)
    if not chosen or not set(chosen) <= set(splits):
        raise ConfigError(f"say which split you want: {', '.join(f'{label}:{split}' for split in splits[:20])}")
    if is_test:
        return dict.fromkeys(chosen, TEST)
    others = [split for split in splits if split not in chosen]
    twin = [split for split in others if split == chosen[0].replace(TRAIN, TEST)]
    tests = twin or only(TEST, others) or only(VALIDATION, others)
    # The rows of a lone split may name their own, in a column.
    return dict.fromkeys(chosen, TRAIN if others or wanted else "") | dict.fromkeys(tests, TEST)

"""Start a recipe from a PEFT adapter: find its base model, and merge the two into a folder that members get from peers."""

import asyncio
import json
import os
import re
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from p2prl.data.encoding import read_small
from p2prl.errors import ConfigError
from p2prl.models import adapter_start, hub
from p2prl.models.load import ROUNDED, listing_hash, parse_source
from p2prl.node.startup.base_model import ask_child
from p2prl.operations.inputs.model_checks import cached_model
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home

_QUANTISED_COPY = re.compile(r"(unsloth/.+?)(-unsloth)?-bnb-4bit", re.IGNORECASE)


class Adapter(NamedTuple):
    name: str
    folder: Path
    base: str  # a model source


def find_adapter(home: Home, source: str, base: str | None, reporter: Reporter) -> Adapter | None:
    """Return the adapter that a model source names; None for a whole model. `base` replaces the adapter's own base."""
    kind, _, target = source.removesuffix(ROUNDED).partition(":")
    folder = None
    if kind == "folder":
        target = os.path.abspath(os.path.expanduser(target))
        folder = Path(target) if os.path.isdir(target) and hub.is_adapter(os.listdir(target)) else None
        if folder is None and (folder := _adapter_within(Path(target), reporter)):
            base = base or f"folder:{target}"
    elif kind == "hf" and cached_model(home, source) is None:
        repository = hub.pin(target)
        folder = hub.fetch_adapter(repository)
        if folder is None and hub.has_folder(repository, "lora_adapter"):
            reporter.warn(
                f"The lora_adapter in {target} is not used. To start from it, download the model and name its folder."
            )
    if folder is None:
        if base is not None:
            raise ConfigError(f"--base-model belongs to a PEFT adapter, and {source} is none. Leave it out")
        return None
    if not (folder / hub.ADAPTER_WEIGHTS).is_file():
        raise ConfigError(
            f"the adapter {target} has no {hub.ADAPTER_WEIGHTS}, and other formats may run code. Save it again with peft"
        )
    base = base or _named_base(folder, reporter)
    if not base.startswith(("hf:", "folder:")):
        raise ConfigError(f"{base} can't be an adapter's base model. Write hf:OWNER/NAME or folder:PATH")
    pinned = f"hf:{hub.pin(base.removeprefix('hf:'))}" if base.startswith("hf:") else base
    return Adapter(name=Path(target).name.partition("@")[0], folder=folder, base=pinned)


def _adapter_within(model: Path, reporter: Reporter) -> Path | None:
    """Return the adapter that verl writes beside the unchanged base weights. Any other may be merged already."""
    found = sorted(config.parent for config in model.glob(f"*/{hub.ADAPTER_CONFIG}"))
    if model / "lora_adapter" in found:
        return model / "lora_adapter"
    if found:
        reporter.warn(f"The adapter {found[-1]} is not used. To start from it, name its folder as the model.")
    return None


def _named_base(folder: Path, reporter: Reporter) -> str:
    remedy = "Name the base model with --base-model hf:OWNER/NAME or --base-model folder:PATH"
    try:
        config = json.loads(read_small(folder / hub.ADAPTER_CONFIG))
        name = config.get("base_model_name_or_path")
    except (OSError, ValueError, AttributeError) as error:
        raise ConfigError(
            f"can't read {folder / hub.ADAPTER_CONFIG}: {error}. Save the adapter again with peft"
        ) from None
    if not isinstance(name, str) or not name:
        raise ConfigError(f"the adapter {folder} does not say which model it belongs to. {remedy}")
    for path in (os.path.expanduser(name), folder.parent / name):
        if os.path.isfile(os.path.join(path, "config.json")):
            return f"folder:{os.path.abspath(path)}"
    if name.startswith((".", "/", "~")) or name.count("/") > 1 or "\\" in name:
        raise ConfigError(
            f"the adapter {folder} belongs to the model in {name}, which is not on this machine. {remedy}"
        )
    if original := _QUANTISED_COPY.fullmatch(name):
        reporter.warn(f"The adapter was trained on the quantised {name}. Its original, {original[1]}, is used instead.")
        return f"hf:{original[1]}"
    return f"hf:{name}@{config['revision']}" if config.get("revision") else f"hf:{name}"


def merged_source(home: Home, adapter: Adapter, reporter: Reporter) -> str:
    """Return the source of the base model with the adapter merged in. The same files give the same source."""
    kind, base = parse_source(adapter.base)
    digest = blake3((base if kind == "hf" else listing_hash(Path(base))).encode())
    for name in (hub.ADAPTER_CONFIG, hub.ADAPTER_WEIGHTS, *hub.SMALL_FILES):
        if (adapter.folder / name).is_file():
            digest.update_mmap(adapter.folder / name)
    digest.update(adapter_start.DITHERED.encode())
    target = home.cache / "merged" / digest.hexdigest()[:16] / adapter.name
    reporter.note(f"{adapter.name} is a PEFT adapter. It is merged into {base}, and training starts from the result.")
    if not target.is_dir():
        home.create()
        arguments = str(adapter.folder), adapter.base, str(target), adapter_start.DITHERED
        asyncio.run(ask_child("the adapter", adapter_start.__name__, *arguments))
    return f"folder:{target}"

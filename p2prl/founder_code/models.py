"""Fetch the Hub models that reward code loads, since that code has no network.

They go into a Hub cache of their own, the only one that the reward process can read. Only safetensors, configs and
tokenizers are taken, never code or pickles.
"""

from collections.abc import Sequence
from pathlib import Path

from p2prl.errors import ConfigError, HubUnreachable
from p2prl.models.hub import parse_repository
from p2prl.runtime.program import hub_program

PATTERNS = ["*.json", "*.safetensors", "*.txt", "*.model", "*.tiktoken", "*.jinja"]
_OTHER_FORMATS = ["onnx/*", "openvino/*", "coreml/*"]


def fetch_models(models: Sequence[str], cache: Path) -> None:
    """Download each OWNER/NAME@COMMIT, and make that commit the one which its name loads. Blocks."""
    for model in models:
        repository = parse_repository(model)
        main = cache / f"models--{repository.name.replace('/', '--')}" / "refs" / "main"
        if main.is_file() and main.read_text() == repository.revision:
            continue
        snapshot = _download(repository.name, repository.revision, cache)
        if not any(snapshot.rglob("*.safetensors")) and not (snapshot / "tokenizer_config.json").exists():
            raise ConfigError(f"the reward model {repository.name} has no safetensors weights; take one that has")
        main.parent.mkdir(parents=True, exist_ok=True)
        main.write_text(snapshot.name)


def _download(name: str, revision: str, cache: Path) -> Path:
    from huggingface_hub import HfApi, errors, hf_hub_download
    from huggingface_hub.hf_api import RepoFile
    from huggingface_hub.utils import filter_repo_objects  # pyright: ignore[reportPrivateImportUsage]

    try:
        tree = HfApi().list_repo_tree(name, revision=revision, recursive=True)
        names = [entry.path for entry in tree if isinstance(entry, RepoFile)]
        for file in filter_repo_objects(names, allow_patterns=PATTERNS, ignore_patterns=_OTHER_FORMATS):
            hf_hub_download(name, file, revision=revision, cache_dir=cache)
    except (errors.HTTPError, OSError) as error:  # pyright: ignore[reportPrivateImportUsage]
        raise HubUnreachable(
            f"can't fetch the reward model {name}: {str(error)[:200]}. Check the connection, and for a gated model run "
            f"{hub_program()} auth login"
        ) from None
    return cache / f"models--{name.replace('/', '--')}" / "snapshots" / revision

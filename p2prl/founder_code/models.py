"""Fetch the Hub models that reward code loads, since that code has no network.

They go into a Hub cache of their own, the only one that the reward process can read. Only safetensors, configs and
tokenizers are taken, never code or pickles.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from p2prl.errors import ConfigError, HubUnreachable
from p2prl.models.hub import parse_repository
from p2prl.runtime.program import hub_program

PATTERNS = ["*.json", "*.safetensors", "*.txt", "*.model", "*.tiktoken", "*.jinja"]
_OTHER_FORMATS = ["onnx/*", "openvino/*", "coreml/*"]
CheckTraffic = Callable[[str, int], None]  # It gets the name and the size of a download, and may refuse it.


def fetch_models(models: Sequence[str], cache: Path, check_traffic: CheckTraffic = lambda what, size: None) -> None:
    """Download each OWNER/NAME@COMMIT, and make that commit the one which its name loads. Blocks."""
    for model in models:
        repository = parse_repository(model)
        main = cache / f"models--{repository.name.replace('/', '--')}" / "refs" / "main"
        if main.is_file() and main.read_text() == repository.revision:
            continue
        snapshot = _download(repository.name, repository.revision, cache, check_traffic)
        if not any(snapshot.rglob("*.safetensors")) and not (snapshot / "tokenizer_config.json").exists():
            raise ConfigError(f"the reward model {repository.name} has no safetensors weights; take one that has")
        main.parent.mkdir(parents=True, exist_ok=True)
        main.write_text(snapshot.name)


def _download(name: str, revision: str, cache: Path, check_traffic: CheckTraffic) -> Path:
    from huggingface_hub import HfApi, errors, hf_hub_download
    from huggingface_hub.hf_api import RepoFile
    from huggingface_hub.utils import filter_repo_objects  # pyright: ignore[reportPrivateImportUsage]

    snapshot = cache / f"models--{name.replace('/', '--')}" / "snapshots" / revision
    try:
        tree = HfApi().list_repo_tree(name, revision=revision, recursive=True)
        sizes = {entry.path: entry.size for entry in tree if isinstance(entry, RepoFile)}
        files = list(filter_repo_objects(sizes, allow_patterns=PATTERNS, ignore_patterns=_OTHER_FORMATS))
        check_traffic(f"the reward model {name}", sum(sizes[file] for file in files if not (snapshot / file).exists()))
        for file in files:
            hf_hub_download(name, file, revision=revision, cache_dir=cache)
    except (errors.HTTPError, OSError) as error:  # pyright: ignore[reportPrivateImportUsage]
        raise HubUnreachable(
            f"can't fetch the reward model {name}: {str(error)[:200]}. Check the connection, and for a gated model run "
            f"{hub_program()} auth login"
        ) from None
    return snapshot

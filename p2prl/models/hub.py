"""Fetches the files of a model from the Hugging Face Hub, or from the mirror that HF_ENDPOINT names.

They are linked from the cache of huggingface_hub, whose tokens and settings apply here too.

Invariants: only small files with known names and the safetensors files that the checkpoint's index names are fetched, so
neither code nor pickles; the config is checked before the weights are fetched. A download that ended early continues
where it stopped, also in another process.
"""

import hashlib
import json
import os
import re
import urllib.parse
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec
from filelock import FileLock

from p2prl.errors import ConfigError, HubUnreachable
from p2prl.runtime.program import hub_program
from p2prl.runtime.text import quote

Need = tuple[Path, int]  # a folder, and bytes that will be written to its disk
CheckRoom = Callable[[Sequence[Need]], None]

SMALL_FILES = (
    "config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "special_tokens_map.json",
    "added_tokens.json", "vocab.json", "vocab.txt", "merges.txt", "tokenizer.model", "spiece.model",
    "chat_template.jinja", "chat_template.json", "LICENSE", "LICENSE.txt", "LICENSE.md", "NOTICE",
)  # fmt: skip
MAX_SMALL_BYTES = 64 * 2**20
INDEX = "model.safetensors.index.json"
SINGLE = "model.safetensors"
CARD = "README.md"  # names the licence, for exports
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")  # for exports
_WEIGHTS = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,200}\.safetensors")
_PART = r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]{0,94}[A-Za-z0-9_])?"
_REPOSITORY = re.compile(rf"(?:{_PART}/)?{_PART}")
_REVISION = re.compile(r"[A-Za-z0-9][A-Za-z0-9_./-]{0,99}")
_ETAG = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")  # of a git blob, or sha256 of a large file
_COMMIT = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")  # A repository has SHA-1 or SHA-256.


class Repository(msgspec.Struct, frozen=True):
    """A model on the hub. `revision` may be a branch or a tag; "" is the newest commit."""

    name: str
    revision: str = ""

    @property
    def is_pinned(self) -> bool:
        return _COMMIT.fullmatch(self.revision) is not None

    def __str__(self) -> str:
        return f"{self.name}@{self.revision}" if self.revision else self.name


def parse_repository(target: str) -> Repository:
    """Read OWNER/NAME or OWNER/NAME@REVISION. Raises ConfigError."""
    name, at, revision = target.partition("@")
    names_a_path = ".." in target or "--" in name or "//" in revision
    if names_a_path or not _REPOSITORY.fullmatch(name) or (at and not _REVISION.fullmatch(revision)):
        raise ConfigError(f"{quote(target)} is not a model on the hub; write it like hf:Qwen/Qwen3-0.6B")
    return Repository(name, revision)


def pin(target: str) -> str:
    """Return the target with the commit that its revision means now. Raises ConfigError or HubUnreachable.

    A suffix such as #nf4 is preserved.
    """
    name, separator, suffix = target.partition("#")
    repository = parse_repository(name)
    if repository.is_pinned:
        return target
    from huggingface_hub import constants
    from huggingface_hub.utils import build_hf_headers, hf_raise_for_status, http_backoff

    url = f"{constants.ENDPOINT}/api/models/{repository.name}"
    if repository.revision:
        url += f"/revision/{urllib.parse.quote(repository.revision, safe='')}"
    with _explained(repository):  # `HfApi.model_info` asks the same, but gives up at a rate limit
        response = http_backoff("GET", url, headers=build_hf_headers(), retry_on_exceptions=())
        hf_raise_for_status(response)
    commit = response.json().get("sha")
    return f"{parse_repository(f'{repository.name}@{commit}')}{separator}{suffix}"


def fetch(
    target: str, folder: Path, progress: Callable[[str], None], check_config: Callable[[Path], None], room: CheckRoom
) -> None:
    """Link the model's files into `folder`, the config first: `check_config(folder)` may refuse it.

    `room` is called with the bytes that will be written, before the weights are fetched.
    """
    from huggingface_hub.constants import HF_HUB_CACHE

    repository = parse_repository(target)
    sizes = _list_files(repository)
    for name in sizes:
        if not _WEIGHTS.fullmatch(name):
            _link(_fetch_file(repository, name), folder / name)
    check_config(folder)
    weights = {name: sizes[name] for name in _weight_names(repository, folder / INDEX, sizes)}
    missing = _left_to_fetch(repository, weights)
    room([(Path(HF_HUB_CACHE), missing), (folder, sum(weights.values()))])
    if missing:
        progress(f"downloading {repository.name} from the hub: {missing / 1e6:,.0f} MB")
    for name in sorted(weights):
        _fetch_blob(repository, name)
        _link(_fetch_file(repository, name), folder / name)


def missing_bytes(target: str) -> int:
    """Return what `fetch` has yet to download, without downloading anything. Shards with unusual names are left out."""
    repository = parse_repository(target)
    sizes = _list_files(repository)
    weights = SINGLE if SINGLE in sizes else "model-"
    wanted = {name: size for name, size in sizes.items() if name.startswith(weights) or not _WEIGHTS.fullmatch(name)}
    return _left_to_fetch(repository, wanted)


def _left_to_fetch(repository: Repository, sizes: dict[str, int]) -> int:
    begun = sum(part.stat().st_size for part in cache_of(repository).glob("blobs/*.p2prl"))
    return max(0, sum(size for name, size in sizes.items() if not _is_cached(repository, name)) - begun)


def is_adapter(names: Collection[str]) -> bool:
    """Whether these are the files of a PEFT adapter, and not of a whole model."""
    return ADAPTER_CONFIG in names and SINGLE not in names and INDEX not in names


def twins(names: Collection[str]) -> dict[str, str]:
    """Map an adapter's tensors for a multimodal model to their copies for its text model, where it has both."""
    pairs = ((name, name.replace(".language_model.", ".")) for name in names)
    return {name: twin for name, twin in pairs if twin != name and twin in names}


def fetch_adapter(target: str) -> Path | None:
    """Download a pinned repository if it is a PEFT adapter, and return its folder in the cache of huggingface_hub."""
    repository = parse_repository(target)
    names = _list_files(repository, ADAPTER_CONFIG)
    if not is_adapter(names):
        return None
    for name in names.keys() & {*SMALL_FILES, ADAPTER_WEIGHTS}:
        _fetch_file(repository, name)
    return _fetch_file(repository, ADAPTER_CONFIG).parent


def has_folder(target: str, name: str) -> bool:
    from huggingface_hub import HfApi

    repository = parse_repository(target)
    with _explained(repository):
        return any(
            entry.path == name
            for entry in HfApi().list_repo_tree(repository.name, revision=repository.revision or None)
        )


def fetch_config(target: str) -> Path:
    """Return the path of the model's config.json in the cache of huggingface_hub."""
    return _fetch_file(parse_repository(pin(target)), "config.json")


def cached_folder(target: str) -> Path | None:
    """Return the folder of a pinned model in the cache of huggingface_hub, without asking the hub."""
    from huggingface_hub import try_to_load_from_cache

    repository = parse_repository(target)
    config = try_to_load_from_cache(repository.name, "config.json", revision=repository.revision)
    return Path(config).parent if isinstance(config, str) else None


def has_partial_file(target: str) -> bool:
    """Whether a download of the model's weights into the cache of huggingface_hub was interrupted."""
    return any(cache_of(parse_repository(target)).glob("blobs/*.p2prl"))


def cache_of(repository: Repository) -> Path:
    from huggingface_hub.constants import HF_HUB_CACHE
    from huggingface_hub.file_download import repo_folder_name

    return Path(HF_HUB_CACHE, repo_folder_name(repo_id=repository.name, repo_type="model"))


def _file_sizes(repository: Repository) -> dict[str, int]:
    """Return the size of each file. Without the Hub, a pinned model's come from the listing of an earlier download.

    The cached files alone would not do: transformers leaves out some that count in the hash of a model's files.
    """
    import huggingface_hub.errors
    from huggingface_hub.hf_api import HfApi, RepoFile

    folder = cache_of(repository)
    listing = folder / f"{repository.revision}.p2prl"
    try:
        with _explained(repository):  # mirrors know the tree of a commit, and not always the commit itself
            tree = list(HfApi().list_repo_tree(repository.name, revision=repository.revision or None))
    except HubUnreachable:
        with suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode(listing.read_bytes(), type=dict[str, int])
        if hasattr(huggingface_hub, "get_cached_repo_tree"):  # early releases keep no listing of their own
            with suppress(huggingface_hub.errors.CachedRepoTreeNotFoundError):
                cached = huggingface_hub.get_cached_repo_tree(repository.name, revision=repository.revision or None)
                return {entry.path: entry.size for entry in cached}
        raise
    sizes = {entry.path: entry.size for entry in tree if isinstance(entry, RepoFile)}
    if repository.is_pinned:
        with suppress(OSError):  # the cache may be read-only
            (folder / "snapshots").mkdir(parents=True, exist_ok=True)  # without it, `hf cache` calls the folder corrupt
            listing.write_bytes(msgspec.json.encode(sizes))
    return sizes


def _list_files(repository: Repository, *more: str) -> dict[str, int]:
    """Return the sizes of the small files to fetch, and of all safetensors files."""
    sizes = _file_sizes(repository)
    small = {name: size for name, size in sizes.items() if name in (*SMALL_FILES, *PROCESSOR_FILES, CARD, INDEX, *more)}
    if too_large := [name for name, size in small.items() if size > MAX_SMALL_BYTES]:
        raise ConfigError(f"{too_large[0]} of {repository} has {small[too_large[0]]} bytes; use another model")
    if small.keys().isdisjoint(("config.json", *more)):
        raise ConfigError(f"{repository} has no config.json, so transformers can't load it; use another model")
    return small | {name: size for name, size in sizes.items() if _WEIGHTS.fullmatch(name)}


def _weight_names(repository: Repository, index: Path, sizes: dict[str, int]) -> set[str]:
    """Return the files that transformers reads the weights from. Refuses an index that leads anywhere else."""
    named = set[str]()
    if index.exists():
        try:
            named = set(json.loads(index.read_text("utf-8"))["weight_map"].values())
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            named = {""}  # matches no file, so a damaged index is refused below
    if not all(name in sizes and _WEIGHTS.fullmatch(name) for name in named):
        raise ConfigError(f"the index of {repository} names files that it does not have; use another revision")
    if SINGLE in sizes:
        return {SINGLE}
    if not named:
        raise ConfigError(f"{repository} has no {SINGLE}; other formats may run code, so use another model")
    return named


def _link(cached: Path, path: Path) -> None:
    path.symlink_to(cached.resolve())


# -- one file -------------------------------------------------------------------------------------------------------


def _is_cached(repository: Repository, name: str) -> bool:
    from huggingface_hub import try_to_load_from_cache

    return isinstance(try_to_load_from_cache(repository.name, name, revision=repository.revision), str)


def _fetch_file(repository: Repository, name: str) -> Path:
    """Return the path of a file in the cache of huggingface_hub, after fetching it where it is missing."""
    from huggingface_hub import hf_hub_download

    with _explained(repository):
        return Path(hf_hub_download(repository.name, name, revision=repository.revision))


def _fetch_blob(repository: Repository, name: str) -> None:
    """Download a large file into the Hub cache, resumably. huggingface_hub itself would restart after an interruption."""
    from huggingface_hub import get_hf_file_metadata, hf_hub_download, hf_hub_url
    from huggingface_hub.constants import MAX_HTTP_DOWNLOAD_SIZE
    from huggingface_hub.file_download import http_get
    from huggingface_hub.utils import build_hf_headers

    if _is_cached(repository, name):
        return
    with _explained(repository):
        url = hf_hub_url(repository.name, name, revision=repository.revision)
        metadata = get_hf_file_metadata(url, retry_on_errors=True)
        headers = build_hf_headers()
        local_path = hf_hub_download(repository.name, name, revision=repository.revision, dry_run=True).local_path
    is_too_large = (metadata.size or 0) > MAX_HTTP_DOWNLOAD_SIZE
    if is_too_large or metadata.etag is None or not _ETAG.fullmatch(metadata.etag):
        return  # huggingface_hub fetches the file in its own way
    blob = Path(local_path).parents[2] / "blobs" / metadata.etag  # from REPO/snapshots/COMMIT/NAME
    part = blob.with_name(f"{metadata.etag}.p2prl")
    blob.parent.mkdir(parents=True, exist_ok=True)
    with _explained(repository), FileLock(f"{part}.lock"):
        if blob.exists():
            return
        with part.open("ab") as file:
            if metadata.size is not None and file.tell() > metadata.size:
                file.truncate(0)
            http_get(url, file, resume_size=file.tell(), headers=headers, expected_size=metadata.size)
        if len(metadata.etag) == 64 and _sha256(part) != metadata.etag:
            part.unlink()
            raise OSError(f"{name} came damaged")
        os.replace(part, blob)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@contextmanager
def _explained(repository: Repository) -> Iterator[None]:
    """Turn the errors of huggingface_hub into sentences that say what to do."""
    from huggingface_hub import constants, errors

    hub = constants.ENDPOINT
    login = f"log in with `{hub_program()} auth login` or set HF_TOKEN"
    try:
        yield
    except errors.GatedRepoError as error:
        raise ConfigError(
            f"{repository.name} is gated: accept its terms at {hub}/{repository.name}, then {login}"
        ) from error
    except errors.RevisionNotFoundError as error:
        raise ConfigError(f"{repository.name} has no revision {repository.revision}; check it at {hub}") from error
    except errors.RepositoryNotFoundError as error:
        raise ConfigError(
            f"{hub} has no model {repository.name}, or it is private; check the name, or {login}"
        ) from error
    except (errors.HTTPError, OSError) as error:  # pyright: ignore[reportPrivateImportUsage]
        if getattr(error, "errno", None) is not None:
            raise  # a local disk error
        # huggingface_hub reports most failures as a file that its cache lacks.
        cause = (error.__cause__ or error) if isinstance(error, errors.LocalEntryNotFoundError) else error
        if isinstance(cause, errors.OfflineModeIsEnabled):
            raise HubUnreachable(f"can't fetch {repository.name}: HF_HUB_OFFLINE is set; unset it") from error
        status = cause.response.status_code if isinstance(cause, errors.HfHubHTTPError) else 0
        reason = " ".join(str(getattr(cause, "server_message", "") or cause).split())[:200] or type(cause).__name__
        remedies = {
            401: login,
            402: "your account's download allowance is used up, so wait until it is renewed, or join by an invite while "
            "a member who has the model is online",
            403: f"check at {hub}/settings/tokens that your token may read it",
            429: f"wait for the rate limit to end, or {login}",
        }
        raise HubUnreachable(
            f"can't fetch {repository.name} from {hub}: {reason}; {remedies.get(status, 'check the connection')}, "
            "then run this again: it continues where it stopped"
        ) from error

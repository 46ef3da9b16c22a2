"""Download the files that a recipe names by hash from peers, before the node starts, so that an invite is enough to join.

These are data, images, demonstrations and reward files, the base model, and the initial weights of a successor.

Invariants: a file is kept only when its content has the recipe's hash. The user's own files are never changed, even one
with the same name. No peer can stall a download by sending slowly while another one has the file.
Every download counts against the limits on traffic, and one of a known size begins only if they have room for it.
"""

import asyncio
import contextlib
import math
import os
import re
import shutil
import sys
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from blake3 import blake3

from p2prl.core.supervisor import end_tasks
from p2prl.core.traffic_budget import TrafficBudget, bytes_in
from p2prl.data import demonstrations, image_file
from p2prl.data.rows import DATA_ENDINGS, data_hash, find_data
from p2prl.errors import (
    BadRecord,
    ConfigError,
    HubUnreachable,
    PeerError,
    PreflightFailed,
    SwarmUnreachable,
    TooLarge,
    TrafficUsedUp,
    Unreachable,
)
from p2prl.founder_code.consent import stored_file
from p2prl.founder_code.source import stored_name
from p2prl.models import hub
from p2prl.models.load import (
    RECEIPT_NAME,
    WEIGHTS_NAME,
    is_pinned_folder,
    keep_copy,
    model_folder,
    parse_source,
    source_folder,
)
from p2prl.network.metered_transport import MeteredTransport
from p2prl.network.transport import Transport, closing, join_or_meet
from p2prl.node.startup.hub_download import RAM_RATIO, RETRY_HUB_S, download_from_hub, fetch_from_hub, wait_until_slow
from p2prl.node.storage.disk import require_disk_space, space_for_versions
from p2prl.planning.hardware import free_memory
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.backoff import backoff_s
from p2prl.runtime.paths import Home
from p2prl.runtime.text import escape, quote
from p2prl.versions.sync.model_files import ModelList, fetch_files, fetch_list
from p2prl.versions.transfer.partial import content_path, part_bytes
from p2prl.versions.transfer.transfer import DownloadContext
from p2prl.versions.weight_files import why_state_invalid

METHOD = "p2prl/data"
MAX_FILE_BYTES = 2**30
MAX_TOTAL_BYTES = 2**31  # beside the images, whose size a volunteer is told
FAST_BYTES_PER_S = 256e3
SLOW_BYTES_PER_S = 8e3  # a peer that misses the fast rate is retried at this one, after all others
GRACE_S = 15.0
BLOCK_BYTES = 2**16  # small enough to arrive within the stream's per-message timeout at SLOW_BYTES_PER_S
DATASET_PREFIX = "dataset:"
SWITCH_S = 45.0  # for which peers are asked again: they restart when a successor begins
RETRY_S = 2.0
MAX_RETRY_S = 60.0


def missing_data_files(recipe: Recipe, home: Home) -> dict[str, str]:
    """Return the hashes of the data files that this node lacks and peers can have, by name."""
    return {name: expected_hash for name, expected_hash, path in _files(recipe, home) if path is None}


def _files(recipe: Recipe, home: Home) -> Iterator[tuple[str, str, Path | None]]:
    """Yield name, hash and local path of each data file. A folder of files is not sent, and a file elsewhere is private."""
    if recipe.has_reward_code:  # workers pass it on too, as bytes
        yield stored_name(recipe.reward.hash), recipe.reward.hash, stored_file(recipe, home)
    if (digest := recipe.warm_start.hash) and not recipe.parent.warm_start:
        yield (
            demonstrations.file_name(digest),
            digest,
            demonstrations.find_file(digest, home.data_folders(recipe.swarm_id)),
        )
    for digest in recipe.image_files:
        paths = (folder / image_file.file_name(digest) for folder in home.data_folders(recipe.swarm_id))
        yield image_file.file_name(digest), digest, next((path for path in paths if has_hash(path, digest)), None)
    for task in (*recipe.environment.members, *recipe.eval.sets):
        name = task.name.removeprefix(DATASET_PREFIX)
        expected_hash = str(task.params.get("hash", ""))
        if task.name == name or Path(name).name != name or Path(name).suffix not in DATA_ENDINGS:
            continue
        if not name.isprintable() or not re.fullmatch("[0-9a-f]{64}", expected_hash):
            continue
        try:
            path = find_data(name, data_folders(home.data_folders(recipe.swarm_id)))
            yield name, expected_hash, path if data_hash(path) == expected_hash else None
        except ConfigError:  # there is none
            yield name, expected_hash, None


def has_hash(path: Path, expected_hash: str) -> bool:
    """Check a file as a download from a peer is checked."""
    return path.is_file() and blake3().update_mmap(path).hexdigest() == expected_hash


def serve_data(transport: Transport, recipe: Recipe, home: Home) -> None:
    """Give the recipe's data files to members that ask for their hashes."""
    files = {
        expected_hash: path
        for _, expected_hash, path in _files(recipe, home)
        if path and path.is_file() and path.stat().st_size <= MAX_FILE_BYTES
    }

    async def handle(peer: str, body: bytes) -> AsyncIterator[bytes]:
        path = files.get(body.hex())
        if path is None:
            raise Unreachable("this node has no such data file")
        with path.open("rb") as file:
            while block := await asyncio.to_thread(file.read, BLOCK_BYTES):
                yield block

    transport.serve_stream(METHOD, handle)


async def download_data(
    recipe: Recipe,
    home: Home,
    transport: MeteredTransport,
    peers: Sequence[str],
    blame: Callable[[PeerError], None],
    say: Callable[[str], None],
    budget: TrafficBudget,
) -> None:
    """Download what is missing from the first peer that has it. `blame` reports a peer's failure.

    A file that no peer has is no error here: the environment reports it when it starts.
    """
    folder = home.of(recipe.swarm_id).data
    budget_bytes = MAX_TOTAL_BYTES
    missing = missing_data_files(recipe, home)
    sizes = {digest: size for digest, size in recipe.image_files.items() if digest in missing.values()}
    if sizes and peers:
        require_disk_space([(folder, sum(sizes.values()))], "the recipe's images")
        budget.require("the file of images", sum(sizes.values()))
        budget_bytes += sum(sizes.values())
        say(f"downloading the images from peers: {sum(sizes.values()) / 1e6:,.1f} MB")
    for name, expected_hash in missing.items():
        untried = deque((peer, FAST_BYTES_PER_S) for peer in peers)
        while untried:
            peer, min_rate = untried.popleft()
            max_bytes = min(budget_bytes, sizes.get(expected_hash, MAX_FILE_BYTES))
            left_bytes = budget.left_bytes()
            try:
                num_bytes = await _download_file(
                    transport, peer, expected_hash, folder / name, min_rate, int(min(max_bytes, left_bytes))
                )
                budget_bytes -= num_bytes
                say(f"the data file {name} came from a peer ({num_bytes / 1e3:,.0f} kB)")
                break
            except TimeoutError:
                blame(Unreachable(f"sent {name} at less than {min_rate / 1e3:.0f} kB/s", peer=peer))
                if min_rate == FAST_BYTES_PER_S:  # this machine's own connection may be slow
                    untried.append((peer, SLOW_BYTES_PER_S))
            except PeerError as error:
                if isinstance(error, TooLarge) and left_bytes < max_bytes:  # A recipe has no sizes of its files.
                    # Waiting for little more room would waste each day's traffic on the same attempt.
                    refusal = TrafficUsedUp if 2 * left_bytes < budget.max_bytes() else ConfigError
                    raise refusal(
                        f"the data file {quote(name)} is larger than the {left_bytes / 1e6:,.1f} MB that your limits on "
                        f"traffic leave. To get it now, raise them: {home.command} limits"
                    ) from None
                error.peer = error.peer or peer
                blame(error)
            except OSError as error:
                why = f"can't write the data file {quote(name)} into {folder}: {error.strerror}"
                raise PreflightFailed(f"{why}. Free some space, or choose another disk with --home") from None


async def _download_file(
    transport: MeteredTransport, peer: str, expected_hash: str, path: Path, rate: float, max_bytes: int
) -> int:
    """Return the size of the file. Raises TimeoutError where fewer than `rate` bytes come in a second."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    staged = path.with_name(f".{expected_hash}.part")
    digest = blake3()
    try:
        with staged.open("wb") as file:
            stream = transport.stream(peer, METHOD, bytes.fromhex(expected_hash), max_bytes=max_bytes)
            async with asyncio.timeout(GRACE_S) as limit, closing(stream) as items:
                async for item in items:
                    digest.update(item)
                    file.write(item)
                    limit.reschedule((limit.when() or 0.0) + len(item) / rate)
            num_bytes = file.tell()
        if digest.hexdigest() != expected_hash:
            raise BadRecord(f"sent another file than {path.name}", peer=peer)
        staged.replace(path)
        return num_bytes
    finally:
        staged.unlink(missing_ok=True)


Say = Callable[[str], None]
Blame = Callable[[PeerError], None]


def lacks_model(recipe: Recipe, home: Home) -> bool:
    """Whether peers can have a model that is not here yet."""
    if not recipe.model.files:  # without a hash of the model's file list, a download can't be verified
        return False
    # The receipt marks a complete model in the cache.
    return not (model_folder(recipe.model.source, home.models) / RECEIPT_NAME).exists()


def print_line(text: str) -> None:
    print(escape(text), file=sys.stderr, flush=True)


def _model_parts(recipe: Recipe, home: Home) -> Path:
    return home.models / f".{recipe.model.files[:32]}.peers"


def _start_parts(recipe: Recipe, home: Home) -> Path:
    return home.of(recipe.swarm_id).start.parent / ".peers"


def _has_partial_model(recipe: Recipe, home: Home) -> bool:
    source = recipe.model.source
    if _model_parts(recipe, home).exists() or _start_parts(recipe, home).exists():
        return True
    return source.startswith("hf:") and hub.has_partial_file(parse_source(source)[1])


async def outlast_outages[T](
    recipe: Recipe, home: Home, download: Callable[[], Awaitable[T]], say: Say = print_line
) -> T:
    """Repeat a newcomer's `download` while it is interrupted. One that has not begun may have a wrong address, so it fails.

    A member that has the base model does not wait, since it can go back to the recipe before a successor.
    Everybody waits for a download that the limits on traffic allow later.
    """
    is_newcomer = lacks_model(recipe, home) or not recipe.is_successor
    num_failures = 0
    while True:
        try:
            return await download()
        except TrafficUsedUp as error:
            budget = TrafficBudget(home)
            terms = budget.terms()
            say(f"the node waits for another day, or for other limits: {error}")
            while budget.terms() == terms:  # noqa: ASYNC110  Another process changes the limits.
                await asyncio.sleep(RETRY_S)
        except (HubUnreachable, SwarmUnreachable) as error:
            if not is_newcomer or not _has_partial_model(recipe, home):
                raise
            num_failures += 1
            pause_s = backoff_s(num_failures, RETRY_S, MAX_RETRY_S)
            say(f"the download is interrupted, and is tried again in {pause_s:.0f} s: {error}")
            await asyncio.sleep(pause_s)


async def download_from_peers(
    recipe: Recipe,
    home: Home,
    transport: MeteredTransport,
    addresses: Sequence[str],
    say: Say = print_line,
    with_model: bool = True,
    *,
    may_use_hub: bool = False,
) -> bool:
    """Return whether the model has arrived. Raises PreflightFailed when the disk is too small for it.

    With `may_use_hub`, a model of the Hub comes from there if that is faster. A download that only its source can continue
    raises HubUnreachable or SwarmUnreachable.
    """
    reported = set[str]()

    def blame(error: PeerError) -> None:
        line = f"{error.peer or 'a peer'}: {str(error)[:200]}"
        if line not in reported:
            reported.add(line)
            say(line)

    deadline = time.monotonic() + (SWITCH_S if recipe.is_successor else 0.0)
    has_model = False
    budget = TrafficBudget(home)
    from_hub = _model_parts(recipe, home) / "hub"
    await transport.start()
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(budget.counting(lambda: transport.traffic().total))
        stack.enter_context(budget.counting(partial(bytes_in, from_hub)))
        stack.push_async_callback(transport.stop)
        while True:
            reports = await join_or_meet(transport, addresses)
            dialled = [report.peer for report in reports if report.peer]
            peers = list(dict.fromkeys([*dialled, *sorted(await transport.peers())]))
            await download_data(recipe, home, transport, peers, blame, say, budget)
            if with_model and lacks_initial_weights(recipe, home):
                await _download_initial_weights(recipe, home, transport, peers, blame, say, budget)
            is_waiting = missing_data_files(recipe, home) or (with_model and lacks_initial_weights(recipe, home))
            if not is_waiting or time.monotonic() >= deadline:
                break
            await asyncio.sleep(RETRY_S)
        if with_model and lacks_model(recipe, home):
            has_model = await _download_model(recipe, home, transport, peers, blame, say, budget, may_use_hub)
    return has_model


async def _download_model(
    recipe: Recipe,
    home: Home,
    transport: MeteredTransport,
    peers: Sequence[str],
    blame: Blame,
    say: Say,
    budget: TrafficBudget,
    may_use_hub: bool,
) -> bool:
    parts = _model_parts(recipe, home)
    from_hub = parts / "hub"
    try:
        files = await fetch_list(transport, peers, bytes.fromhex(recipe.model.files), blame)
        size = files.num_bytes
        require_disk_space([(home.models, size), space_for_versions(home.weights, size)])
        budget.require("the model", _missing_bytes(files, parts))
        say(f"downloading the model {recipe.model.source} from peers: {size / 1e6:,.0f} MB")
        downloads = DownloadContext(blame=blame, progress=_progress(say))
        from_peers = partial(fetch_files, transport, files, peers, parts, downloads)
        tries_hub = may_use_hub and recipe.model.source.startswith("hf:") and free_memory() >= RAM_RATIO * size
        paths = None
        min_s = 0.0
        while tries_hub and not paths:
            fetching = asyncio.create_task(from_peers(), name="fetch the model")
            try:
                peers_s = await wait_until_slow(fetching, transport, downloads, size, min_s)
            finally:
                await end_tasks([fetching])
            paths = await (fetching if peers_s is None else download_from_hub(recipe, files, from_hub, peers_s, say))
            tries_hub = from_hub.exists()
            min_s = max(RETRY_HUB_S, 2 * min_s)
        paths = paths or await from_peers()
    except PeerError as error:
        why = f"the model does not come from peers ({str(error)[:200]})"
        source = recipe.model.source
        if parts.exists() and is_pinned_folder(source) and not source_folder(source, home.models).is_dir():
            raise SwarmUnreachable(f"{why}, and only they have it") from None
        say(f"{why}; trying its source")
        if not from_hub.exists() or budget.left_bytes() < math.inf:  # The other way checks the size first.
            return False
        paths = await fetch_from_hub(recipe, from_hub)
    await asyncio.to_thread(_install_model, recipe, home, paths, parts)
    return True


def _missing_bytes(files: ModelList, folder: Path) -> int:
    """Return what earlier attempts have left to download."""
    contents = (file.content for file in files.files if not content_path(folder, file.content.content_hash).exists())
    return sum(content.content_bytes - part_bytes(folder, content.content_hash) for content in contents)


def lacks_initial_weights(recipe: Recipe, home: Home) -> bool:
    """Whether the recipe starts from trained weights that are not here."""
    return bool(recipe.start.step) and not home.of(recipe.swarm_id).start.exists()


async def _download_initial_weights(
    recipe: Recipe,
    home: Home,
    transport: MeteredTransport,
    peers: Sequence[str],
    blame: Blame,
    say: Say,
    budget: TrafficBudget,
) -> None:
    target = home.of(recipe.swarm_id).start
    parts = _start_parts(recipe, home)
    try:
        files = await fetch_list(transport, peers, bytes.fromhex(recipe.parent.files), lambda error: None)
        require_disk_space([(home.weights, files.num_bytes)])
        budget.require(f"version {recipe.start.step}", _missing_bytes(files, parts))
        say(f"downloading version {recipe.start.step}, where this recipe starts: {files.num_bytes / 1e6:,.0f} MB")
        paths = await fetch_files(transport, files, peers, parts, DownloadContext(blame=blame, progress=_progress(say)))
    except PeerError as error:
        blame(error)
        return
    try:
        if await asyncio.to_thread(why_state_invalid, paths[WEIGHTS_NAME], recipe.start.hash):
            raise ConfigError(f"the recipe {recipe.name} contradicts itself: parent.files are not of parent.hash")
        os.replace(paths[WEIGHTS_NAME], target)
    finally:
        shutil.rmtree(parts, ignore_errors=True)


def _progress(say: Say) -> Callable[[int, int], None]:
    """Report each tenth of a large file."""
    tenths = {0}

    def report(num_bytes: int, of_bytes: int) -> None:
        tenth = 10 * num_bytes // of_bytes
        if of_bytes > 64 * 2**20 and tenth not in tenths:
            tenths.add(tenth)
            say(f"{10 * tenth} % of {of_bytes / 1e6:,.0f} MB")

    return report


def _install_model(recipe: Recipe, home: Home, paths: dict[str, Path], parts: Path) -> None:
    """Put the downloaded files where `prepare` looks for them."""
    if why_state_invalid(paths[WEIGHTS_NAME], digest := bytes.fromhex(recipe.model.hash)):
        raise ConfigError(
            f"the recipe {recipe.name} contradicts itself: its model has files with another hash than model.hash. "
            "Ask whoever made it for a right one"
        )
    staged = parts / "model"
    shutil.rmtree(staged, ignore_errors=True)
    staged.mkdir(mode=0o700)
    for name, path in paths.items():
        os.replace(path, staged / name)
    keep_copy(staged, recipe.model.source, home.models, digest)
    shutil.rmtree(parts, ignore_errors=True)

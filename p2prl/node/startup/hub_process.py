"""Download and convert a model of the Hub in a child process, unless peers would deliver it sooner.

    python -m p2prl.node.startup.hub_process SOURCE FOLDER PEERS_S MAX_BYTES

PEERS_S is the time that peers would take. The files stay in FOLDER, so that the parent can check their hashes before they
enter the cache, and can delete the original checkpoint. It prints what `prepare_process` prints.
"""

import contextlib
import math
import os
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from tempfile import TemporaryDirectory

from p2prl.errors import ConfigError, HubUnreachable, P2prlError, StoreError
from p2prl.models import hub
from p2prl.models.load import parse_source
from p2prl.node.startup import prepare_process
from p2prl.node.storage.disk import require_disk_space
from p2prl.runtime.failure import Failure
from p2prl.runtime.heap import skip_final_collection
from p2prl.runtime.text import escape_output

GRACE_S = 30.0  # before the Hub's speed is judged; huggingface_hub writes 10 MB at a time
POLL_S = 1.0


def is_too_slow(received_bytes: int, missing_bytes: float, elapsed_s: float, peers_s: float) -> bool:
    """Whether the rest of a download, at its mean speed so far, would take longer than `peers_s`."""
    return elapsed_s >= GRACE_S and missing_bytes * elapsed_s > received_bytes * peers_s


def download(source: str, cache: Path, peers_s: float, max_bytes: int) -> None:
    """Fill `cache`, which huggingface_hub must be set to use. Raises P2prlError, and may then leave a thread running."""
    total_bytes = math.inf

    def check_room(needs: Sequence[hub.Need]) -> None:
        nonlocal total_bytes
        _, total_bytes = needs[-1]
        if total_bytes > max_bytes:
            raise ConfigError(f"its checkpoint is larger, with {total_bytes / 1e6:,.0f} MB")
        require_disk_space(needs)

    def fetch() -> None:
        try:
            cache.mkdir(parents=True, exist_ok=True)
            with TemporaryDirectory(dir=cache.parent) as links:
                hub.fetch(parse_source(source)[1], Path(links), lambda text: None, lambda folder: None, check_room)
        except OSError as error:
            raise StoreError(f"can't write into {cache}: {error}") from error

    parent = os.getppid()
    began = time.monotonic()
    earlier_bytes = _bytes_in(cache)
    num_bytes = earlier_bytes
    fetching = ThreadPoolExecutor(1).submit(fetch)
    while wait([fetching], POLL_S).not_done:
        num_bytes = max(num_bytes, _bytes_in(cache))
        if is_too_slow(num_bytes - earlier_bytes, total_bytes - num_bytes, time.monotonic() - began, peers_s):
            raise HubUnreachable("the Hub has stalled, or is slower than the peers")
        if os.getppid() != parent:
            raise P2prlError("the node has stopped")
    fetching.result()


def _bytes_in(folder: Path) -> int:
    with contextlib.suppress(OSError):  # a finished file is renamed
        return sum(path.lstat().st_size for path in folder.rglob("*") if path.is_file())
    return 0


def main(source: str, folder: str, peers_s: str, max_bytes: str) -> int:
    cache = Path(folder) / "original"
    os.environ["HF_HUB_CACHE"] = str(cache)  # before huggingface_hub is imported
    try:
        download(source, cache, float(peers_s), int(max_bytes))
    except P2prlError as error:
        with contextlib.suppress(BrokenPipeError):
            print(Failure.of(error).line(), flush=True)
        os._exit(1)  # nothing else ends the thread's download
    return prepare_process.main(source, folder)


if __name__ == "__main__":
    skip_final_collection()
    escape_output()
    sys.exit(main(*sys.argv[1:]))

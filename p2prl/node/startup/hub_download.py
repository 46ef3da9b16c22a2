"""Take the base model from the Hub when peers send it slowly, so that a founder need not upload it to everybody.

Peers are asked first: their files are converted already, and nearby ones are quicker than the Hub. Only one source is used at
a time, since two would share this machine's connection. After any failure of the Hub, peers go on where they stopped. What
the Hub has sent is kept through an outage, and it is asked again later.
"""

import asyncio
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from p2prl.config import NodeConfig
from p2prl.config.limits import Limits
from p2prl.errors import ConfigError, HubUnreachable, P2prlError
from p2prl.network.metered_transport import MeteredTransport
from p2prl.node.startup.base_model import ask_child
from p2prl.recipe import Recipe
from p2prl.versions.sync.model_files import ModelList, list_files
from p2prl.versions.transfer.transfer import DownloadContext

MEASURE_S = 10.0  # between two measurements of the peers' speed
SLOW_S = 60.0  # if peers need less, the Hub would save little more than the conversion takes
RETRY_HUB_S = 30.0  # Peers get this long after the Hub's first failure, and twice as long after each further one.
WITHOUT_PEERS_S = 7 * 86400.0
CONVERT_S = 600.0  # beyond the peers' time, after which a child process counts as stuck
RAM_RATIO = 1.5  # free RAM for the conversion, over the size of the model
# The largest checkpoint, over the size of the peers' files. One in float32 has a little over twice their size.
MAX_SIZE_RATIO = 2.5
MAX_PUBLIC_SIZE_RATIO = 1.1  # the owner was told the model's size, and agreed to that


def limits_allow_hub(config: NodeConfig, limits: Limits) -> bool:
    """A download from the Hub has no cap on its speed, and may take more traffic and disk space than one from peers."""
    return not (config.swarm.down or limits.daily_traffic or limits.monthly_traffic or limits.free_disk)


async def wait_until_slow(
    fetching: asyncio.Task[dict[str, Path]],
    transport: MeteredTransport,
    downloads: DownloadContext,
    total_bytes: int,
    min_s: float,
) -> float | None:
    """Return the seconds that a download from peers still needs, once that is long; None if it ends before."""
    earlier_bytes = sum(transport.traffic().received.values())
    elapsed_s = 0.0  # the speed is a mean over all of it, since a short stall would excuse any slowness of the Hub
    while True:
        await asyncio.wait([fetching], timeout=MEASURE_S)
        if fetching.done():
            return None
        elapsed_s += MEASURE_S
        bytes_per_s = max(1, sum(transport.traffic().received.values()) - earlier_bytes) / elapsed_s
        for progress in downloads.running.values():
            left_s = (total_bytes - progress.num_bytes) / bytes_per_s
            if left_s > SLOW_S and elapsed_s >= min_s and not progress.reads_disk:
                return left_s


async def download_from_hub(
    recipe: Recipe, files: ModelList, folder: Path, peers_s: float, say: Callable[[str], None]
) -> dict[str, Path] | None:
    """Return the paths of `files` below `folder`, or None if the Hub fails, is slower than `peers_s`, or has other files."""
    ratio = MAX_PUBLIC_SIZE_RATIO if recipe.learner.founder else MAX_SIZE_RATIO
    say("peers send the model slowly; trying the Hub")
    try:
        paths = await fetch_from_hub(recipe, folder, peers_s, int(ratio * files.num_bytes))
    except P2prlError as error:
        why = str(error).partition("; ")[0][:200]  # without the remedy, which is not needed
        say(f"the model does not come from the Hub ({why}); going on with peers")
        return None
    say("the model came from the Hub")
    return paths


async def fetch_from_hub(
    recipe: Recipe, folder: Path, peers_s: float = WITHOUT_PEERS_S, max_bytes: int = sys.maxsize
) -> dict[str, Path]:
    """Return the paths of the model's files. After a failure, `folder` remains only if the download can go on later."""
    arguments = (recipe.model.source, str(folder), str(peers_s), str(max_bytes))
    try:
        reply = await asyncio.wait_for(
            ask_child("the model", "p2prl.node.startup.hub_process", *arguments), peers_s + CONVERT_S
        )
        if reply["files"] != recipe.model.files:
            raise ConfigError("the Hub's files do not have the recipe's hash; try again when a member is online")
    except TimeoutError:
        raise HubUnreachable("the Hub takes too long") from None
    except P2prlError as error:
        if not isinstance(error, HubUnreachable) or not any(folder.glob("**/blobs/*")):
            await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        raise
    model = Path(reply["weights"]).parent
    files = await asyncio.to_thread(list_files, model)
    return {file.name: model / file.name for file in files.files}

"""Take the base model from the Hub when peers send it slowly, so that a founder need not upload it to everybody.

Peers are asked first: their files are converted already, and nearby ones are quicker than the Hub. Only one source is used at
a time, since two would share this machine's connection. After any failure of the Hub, peers go on where they stopped.
"""

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path

from p2prl.config import NodeConfig
from p2prl.config.limits import Limits
from p2prl.errors import P2prlError
from p2prl.network.metered_transport import MeteredTransport
from p2prl.node.base_model import ask_child
from p2prl.recipe import Recipe
from p2prl.runtime.waiting import wait_for
from p2prl.versions.sync.model_files import ModelList
from p2prl.versions.transfer.transfer import DownloadContext

MEASURE_S = 10.0  # between two measurements of the peers' speed
SLOW_S = 60.0  # if peers need less, the Hub would save little more than the conversion takes
CONVERT_S = 600.0  # beyond the peers' time, after which a child process counts as stuck
RAM_RATIO = 1.5  # free RAM for the conversion, over the size of the model
# The largest checkpoint, over the size of the peers' files. One in float32 has a little over twice their size.
MAX_SIZE_RATIO = 2.5
MAX_PUBLIC_SIZE_RATIO = 1.1  # the owner was told the model's size, and agreed to that


def limits_allow_hub(config: NodeConfig, limits: Limits) -> bool:
    """A download from the Hub has no cap on its speed, and may take more traffic and disk space than one from peers."""
    return not (config.swarm.down or limits.daily_traffic or limits.monthly_traffic or limits.free_disk)


async def wait_until_slow(
    fetching: asyncio.Task[dict[str, Path]], transport: MeteredTransport, downloads: DownloadContext, total_bytes: int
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
            if left_s > SLOW_S and not progress.reads_disk:
                return left_s


async def download_from_hub(
    recipe: Recipe, files: ModelList, folder: Path, peers_s: float, say: Callable[[str], None]
) -> dict[str, Path] | None:
    """Return the paths of `files` below `folder`, or None if the Hub fails, is slower than `peers_s`, or has other files."""
    source = recipe.model.source
    ratio = MAX_PUBLIC_SIZE_RATIO if recipe.learner.founder else MAX_SIZE_RATIO
    arguments = (source, str(folder), str(peers_s), str(int(ratio * files.num_bytes)))
    say("peers send the model slowly; trying the Hub")
    try:
        reply = await wait_for(ask_child("the model", "p2prl.node.hub_process", *arguments), peers_s + CONVERT_S)
        if reply["files"] == recipe.model.files:
            say("the model came from the Hub")
            return {file.name: Path(reply["weights"]).with_name(file.name) for file in files.files}
        why = "its files do not have the recipe's hash"
    except TimeoutError:
        why = "it takes too long"
    except P2prlError as error:
        why = str(error).partition("; ")[0][:200]  # without the remedy, which is not needed
    say(f"the model does not come from the Hub ({why}); going on with peers")
    await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
    return None

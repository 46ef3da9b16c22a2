"""Take the base model and data files from peers of the swarm, before the node starts.

In: a recipe that names the hash of its model's files, addresses of peers. Out: the model in the home's cache, as
`models.load.prepare` leaves it, or nothing: then the model comes from its source.

Invariant: the model is used only when its weights and all other files have the recipe's hashes.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from p2prl.errors import ConfigError, PeerError
from p2prl.foreign_text import escape
from p2prl.models.load import RECEIPT_NAME, WEIGHTS_NAME, keep_copy, model_folder
from p2prl.node.data_from_peers import take_data
from p2prl.node.disk import check_needs, versions_need
from p2prl.paths import Home
from p2prl.peers.metered_transport import MeteredTransport
from p2prl.recipe import Recipe
from p2prl.versions.model_files import fetch_files, fetch_list
from p2prl.versions.transfer.transfer import Surroundings
from p2prl.versions.weight_files import wrong_state

Say = Callable[[str], None]


def is_wanted(recipe: Recipe, home: Home) -> bool:
    """Whether peers can have a model that is not here yet."""
    if not recipe.model.files:
        return False
    return not (model_folder(recipe.model.source, home.models) / RECEIPT_NAME).exists()


def print_line(text: str) -> None:
    print(escape(text), file=sys.stderr, flush=True)


async def take_from_peers(
    recipe: Recipe, home: Home, transport: MeteredTransport, addresses: Sequence[str], say: Say = print_line
) -> bool:
    """Return whether peers had the model. Raises PreflightFailed when the disk is too small for it."""
    told = set[str]()

    def blame(error: PeerError) -> None:
        line = f"{error.peer or 'a peer'}: {str(error)[:200]}"
        if line not in told:
            told.add(line)
            say(line)

    parts = home.models / f".{recipe.model.files[:32]}.peers"
    await transport.start()
    try:
        reports = await transport.join(addresses)
        peers = list(dict.fromkeys([*(each.peer for each in reports if each.peer), *sorted(await transport.peers())]))
        await take_data(recipe, home, transport, peers, blame, say)
        if not is_wanted(recipe, home):
            return False
        files = await fetch_list(transport, peers, bytes.fromhex(recipe.model.files), blame)
        size = files.num_bytes
        check_needs([(home.models, size), versions_need(home.cache, size)])
        say(f"downloading the model {recipe.model.source} from peers: {size / 1e6:,.0f} MB")
        paths = await fetch_files(transport, files, peers, parts, Surroundings(blame=blame, progress=_progress(say)))
    except PeerError as error:
        say(f"the model does not come from peers ({str(error)[:200]}); trying its source")
        return False
    finally:
        await transport.stop()
    await asyncio.to_thread(_keep, recipe, home, paths, parts)
    return True


def _progress(say: Say) -> Callable[[int, int], None]:
    """Report each tenth of a large file."""
    tenths = {0}

    def report(num_bytes: int, of_bytes: int) -> None:
        tenth = 10 * num_bytes // of_bytes
        if of_bytes > 64 * 2**20 and tenth not in tenths:
            tenths.add(tenth)
            say(f"{10 * tenth} % of {of_bytes / 1e6:,.0f} MB")

    return report


def _keep(recipe: Recipe, home: Home, paths: dict[str, Path], parts: Path) -> None:
    """Put the downloaded files where `prepare` looks for them."""
    if wrong_state(paths[WEIGHTS_NAME], digest := bytes.fromhex(recipe.model.hash)):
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

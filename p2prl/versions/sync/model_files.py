"""The files of the base model, which peers pass on as they do versions: its weights, config and tokenizer.

A peer's file list is used only if its hash is the one in the recipe. So no name or size that a peer made up reaches the
disk, and every piece is verified on arrival. A peer that sends anything else is blamed, and the next one is asked.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Annotated

from blake3 import blake3
from msgspec import Meta

from p2prl.errors import BadRecord, PeerError, Unreachable
from p2prl.models.hub import MAX_SMALL_BYTES, SMALL_FILES
from p2prl.models.load import LIST_NAME, WEIGHTS_NAME
from p2prl.network.metered_transport import MeteredTransport
from p2prl.network.transport import MAX_ITEM_BYTES, closing
from p2prl.records import Content, Hash, Name, Wire
from p2prl.runtime import codec
from p2prl.versions.chain.contents import check_content, content_of
from p2prl.versions.sync.serve import ServedFile, ServedFiles
from p2prl.versions.transfer.transfer import MAX_CONTENT_BYTES, DownloadContext, fetch

METHOD = "p2prl/model"
MAX_LIST_BYTES = 4 * 2**20
LIST_S = 60.0
_KIND = "file"
_DOMAIN = b"p2prl model files 1\0"


class ModelFile(Wire, frozen=True):
    name: Name
    content: Content  # its size, and the hashes of its pieces


class ModelList(Wire, frozen=True):
    """All files of a base model, sorted by name."""

    files: Annotated[tuple[ModelFile, ...], Meta(min_length=1, max_length=32)]

    @property
    def hash(self) -> Hash:
        digest = blake3(_DOMAIN)
        for file in self.files:
            digest.update(bytes([len(file.name)]) + file.name.encode() + file.content.content_hash)
        return digest.digest()

    @property
    def num_bytes(self) -> int:
        return sum(file.content.content_bytes for file in self.files)


def list_files(folder: Path) -> ModelList:
    """Describe the files of a prepared model. The weights, which `prepare` has just checked, are read only once."""
    weights = _known_weights(folder) or content_of(folder / WEIGHTS_NAME, _KIND, None)
    small = {name: content_of(folder / name, _KIND, None) for name in SMALL_FILES if (folder / name).is_file()}
    contents = {**{name: content for name, content in small.items() if content.content_bytes}, WEIGHTS_NAME: weights}
    result = ModelList(tuple(ModelFile(name, contents[name]) for name in sorted(contents)))
    (folder / LIST_NAME).write_bytes(codec.encode(result))
    return result


def _known_weights(folder: Path) -> Content | None:
    try:
        known = codec.decode((folder / LIST_NAME).read_bytes(), ModelList, limit=MAX_LIST_BYTES)
    except OSError, PeerError:  # not written yet, or damaged
        return None
    size = (folder / WEIGHTS_NAME).stat().st_size
    contents = (file.content for file in known.files if file.name == WEIGHTS_NAME)
    return next((content for content in contents if content.content_bytes == size), None)


# -- serving --------------------------------------------------------------------------------------------------------


def serve_model(
    transport: MeteredTransport, served: ServedFiles, folder: Path, files: ModelList, *more: tuple[Path, ModelList]
) -> None:
    """Give the list, and the files in `folder`, to peers that know their hash. `more`: other folders with their lists."""
    lists = ((folder, files), *more)
    served.model = {
        file.content.content_hash: ServedFile(directory / file.name, file.content.pieces)
        for directory, listed in lists
        for file in listed.files
    }
    bodies = {listed.hash: codec.encode(listed) for _, listed in lists}

    async def handle(peer: str, wanted: bytes) -> AsyncIterator[bytes]:
        body = bodies.get(wanted)
        if body is None:
            raise Unreachable("this node has no such model")
        for at in range(0, len(body), MAX_ITEM_BYTES):
            yield body[at : at + MAX_ITEM_BYTES]

    transport.serve_stream(METHOD, handle)


# -- fetching -------------------------------------------------------------------------------------------------------


async def fetch_list(
    transport: MeteredTransport, peers: Sequence[str], name: Hash, blame: Callable[[PeerError], None]
) -> ModelList:
    """Return the list with this hash from the first peer that has it. Raises Unreachable."""
    for peer in peers:
        try:
            return await asyncio.wait_for(_fetch_list(transport, peer, name), LIST_S)
        except TimeoutError:
            blame(Unreachable(f"did not list the model's files within {LIST_S:.0f} s", peer=peer))
        except PeerError as error:
            error.peer = error.peer or peer
            blame(error)
    raise Unreachable("no peer has the model")


async def _fetch_list(transport: MeteredTransport, peer: str, name: Hash) -> ModelList:
    body = bytearray()
    async with closing(transport.stream(peer, METHOD, name, max_bytes=MAX_LIST_BYTES)) as items:
        async for item in items:
            body += item
    listing = codec.decode(bytes(body), ModelList, limit=MAX_LIST_BYTES)
    if listing.hash != name:
        raise BadRecord("served a list of other files than the recipe's model has", peer=peer)
    names = [file.name for file in listing.files]
    if WEIGHTS_NAME not in names or names != sorted(set(names)) or not {*names} <= {*SMALL_FILES, WEIGHTS_NAME}:
        raise BadRecord("the recipe's model has files that no model needs", peer=peer)
    for file in listing.files:
        check_content(file.content, MAX_CONTENT_BYTES if file.name == WEIGHTS_NAME else MAX_SMALL_BYTES)
    return listing


async def fetch_files(
    transport: MeteredTransport, files: ModelList, peers: Sequence[str], folder: Path, node: DownloadContext
) -> dict[str, Path]:
    """Download all files into `folder`, where an earlier attempt may have left some; return their paths by name."""
    smallest_first = sorted(files.files, key=lambda file: file.content.content_bytes)
    return {
        file.name: await fetch(transport, file.content, lambda: peers, folder, node=node) for file in smallest_first
    }

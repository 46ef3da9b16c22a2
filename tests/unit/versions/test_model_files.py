"""The base model's files from peers: true ones arrive, false ones are found by their hashes."""

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from p2prl.errors import PeerError, Unreachable
from p2prl.models.hub import SMALL_FILES
from p2prl.models.state import Payload, write_payloads
from p2prl.records import PIECE_BYTES
from p2prl.runtime import codec
from p2prl.versions.chain.contents import content_of
from p2prl.versions.chain.pieces import piece_bytes
from p2prl.versions.sync.model_files import (
    METHOD,
    ModelFile,
    ModelList,
    fetch_files,
    fetch_list,
    list_files,
    serve_model,
)
from p2prl.versions.transfer.messages import PIECES, PieceHead, PieceRequest
from p2prl.versions.transfer.transfer import DownloadContext
from tests.unit.test_wire import GOLDEN
from tests.unit.version_nodes import Node, Swarm


def make_model(folder: Path) -> ModelList:
    folder.mkdir()
    (folder / "config.json").write_text('{"model_type": "qwen3"}')
    (folder / "tokenizer.json").write_text("{}" * 1000)
    (folder / "notes.txt").write_text("not for peers")
    (folder / "model.safetensors").write_bytes(bytes(range(256)) * (PIECE_BYTES // 100))
    return list_files(folder)


def test_every_release_gives_a_model_the_same_hash(tmp_path: Path) -> None:
    """Recipes name it, so neither the layout of a weights file nor the rule for the hash may change."""
    zeros, numbers = memoryview(bytes(6)), memoryview(bytes(range(8)))
    write_payloads(tmp_path / "weights", [Payload("b", (2, 2), lambda: numbers), Payload("a", (3,), lambda: zeros)])
    content = content_of(tmp_path / "weights", "file", None)
    assert content.content_hash.hex() == "df64edbf7c96fb98f2b6cd588da2ba64ae52dbbfc3cce171abe7e7e0aec7670c"
    files = codec.decode(bytes.fromhex(GOLDEN["plain"]["ModelList"]), ModelList)
    assert files.hash.hex() == "37ed135aed5c12a6038ef97e9210e85c1502da5ba2abbb237ec8287d6515e694"


@pytest.fixture
def swarm(tmp_path: Path):
    swarm = Swarm(tmp_path / "swarm")
    yield swarm
    swarm.close()


async def hosts(swarm: Swarm, num: int) -> list[Node]:
    nodes = [swarm.node(number) for number in range(1, num + 2)]
    await swarm.connect(*nodes)
    for node in nodes[1:]:
        await nodes[0].context.transport.join(list(node.context.transport.addresses()))
    return nodes


async def test_a_newcomer_has_the_same_files(swarm: Swarm, tmp_path: Path) -> None:
    files = make_model(tmp_path / "model")
    assert list_files(tmp_path / "model") == files
    assert [file.name for file in files.files] == ["config.json", "model.safetensors", "tokenizer.json"]
    newcomer, host = await hosts(swarm, 1)
    serve_model(host.context.transport, host.fetcher.served, tmp_path / "model", files)
    transport, errors = newcomer.context.transport, []
    found = await fetch_list(transport, [swarm.learner.context.me, host.context.me], files.hash, errors.append)
    assert found == files
    assert len(errors) == 1, "the learner serves no model"
    paths = await fetch_files(
        transport, found, [host.context.me], tmp_path / "new", DownloadContext(blame=errors.append)
    )
    for name, path in paths.items():
        assert path.read_bytes() == (tmp_path / "model" / name).read_bytes()


Change = Callable[[ModelList], ModelList]


def renamed(files: ModelList) -> ModelList:
    return ModelList((ModelFile("../../.bashrc", files.files[0].content), *files.files[1:]))


def enlarged(files: ModelList) -> ModelList:
    content = msgspec.structs.replace(files.files[0].content, content_bytes=2**50)
    return ModelList((ModelFile(files.files[0].name, content), *files.files[1:]))


@pytest.mark.parametrize("change", [renamed, enlarged])
async def test_a_false_list_is_refused_and_the_next_peer_asked(swarm: Swarm, tmp_path: Path, change: Change) -> None:
    files = make_model(tmp_path / "model")
    newcomer, liar, host = await hosts(swarm, 2)

    async def lie(peer: str, wanted: bytes):
        yield codec.encode(change(files))

    liar.context.transport.serve_stream(METHOD, lie)
    serve_model(host.context.transport, host.fetcher.served, tmp_path / "model", files)
    errors: list[PeerError] = []
    peers = [liar.context.me, host.context.me]
    assert await fetch_list(newcomer.context.transport, peers, files.hash, errors.append) == files
    assert [error.peer for error in errors] == [liar.context.me]


async def test_a_false_piece_is_refused_and_its_peer_blamed(swarm: Swarm, tmp_path: Path) -> None:
    files = make_model(tmp_path / "model")
    newcomer, liar, host = await hosts(swarm, 2)
    serve_model(host.context.transport, host.fetcher.served, tmp_path / "model", files)
    serve_model(liar.context.transport, liar.fetcher.served, tmp_path / "model", files)

    async def lie(peer: str, body: bytes):
        request = codec.decode(body, PieceRequest)
        content = next(file.content for file in files.files if file.content.content_hash == request.content_hash)
        for index in request.indexes:
            num_bytes = piece_bytes(content, index)
            yield codec.encode(PieceHead(index, num_bytes))
            for at in range(0, num_bytes, request.item_bytes):
                yield bytes(min(request.item_bytes, num_bytes - at))

    liar.context.transport.serve_stream(PIECES, lie)
    errors: list[PeerError] = []
    transport, peers = newcomer.context.transport, [liar.context.me, host.context.me]
    paths = await fetch_files(transport, files, peers, tmp_path / "new", DownloadContext(blame=errors.append))
    assert paths["model.safetensors"].read_bytes() == (tmp_path / "model" / "model.safetensors").read_bytes()
    assert errors and {error.peer for error in errors} == {liar.context.me}


async def test_the_recipes_hash_may_not_name_files_that_no_model_needs(swarm: Swarm, tmp_path: Path) -> None:
    files = renamed(make_model(tmp_path / "model"))
    newcomer, host = await hosts(swarm, 1)
    serve_model(host.context.transport, host.fetcher.served, tmp_path / "model", files)
    errors: list[PeerError] = []
    with pytest.raises(Unreachable, match="no peer has the model"):
        await fetch_list(newcomer.context.transport, [host.context.me], files.hash, errors.append)
    assert "no model needs" in str(errors[0])
    assert "../../.bashrc" not in SMALL_FILES

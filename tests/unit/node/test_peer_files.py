"""A newcomer takes the base model from peers, before its node starts."""

from pathlib import Path

import pytest

from p2prl.errors import ConfigError
from p2prl.models.load import prepare
from p2prl.network.metered_transport import MeteredTransport
from p2prl.node.startup import peer_files
from p2prl.node.startup.peer_files import download_from_peers, lacks_model
from p2prl.recipe import Recipe
from p2prl.recipe.sections import ModelSection
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.paths import Home
from p2prl.versions.sync.model_files import list_files, serve_model
from tests.sim.scripted_ports import write_version
from tests.unit.version_nodes import Node, Swarm

SOURCE = f"hf:people/model@{'0' * 40}"
CONFIG = '{"model_type": "llama", "num_hidden_layers": 1}'


@pytest.fixture
def swarm(tmp_path: Path):
    swarm = Swarm(tmp_path / "swarm")
    yield swarm
    swarm.close()


def model(folder: Path) -> tuple[bytes, bytes]:
    """Write a model; return the hashes of its state and of its files."""
    folder.mkdir()
    digest = write_version(folder / "model.safetensors", bytes(range(256)) * 100)
    (folder / "config.json").write_text(CONFIG)
    return digest, list_files(folder).hash


def recipe_of(swarm: Swarm, digest: bytes, files: bytes) -> Recipe:
    section = ModelSection(source=SOURCE, hash=digest.hex(), files=files.hex())
    return swarm.recipe.model_copy(update={"model": section})


async def take(swarm: Swarm, host: Node, recipe: Recipe, home: Home) -> tuple[bool, list[str]]:
    said: list[str] = []
    home.create()
    guest = MeteredTransport(swarm.network.transport("guest"), SystemClock(), is_new=lambda peer: False)
    return await download_from_peers(recipe, home, guest, list(host.context.transport.addresses()), said.append), said


async def test_the_model_is_where_a_download_from_the_hub_would_be(swarm: Swarm, tmp_path: Path) -> None:
    digest, files = model(tmp_path / "model")
    host, home, recipe = swarm.learner, Home.locate(tmp_path / "home"), recipe_of(swarm, digest, files)
    await host.context.transport.start()
    assert lacks_model(recipe, home)
    taken, said = await take(swarm, host, recipe, home)
    assert not taken and "trying its source" in said[-1], "it serves no model yet"
    serve_model(host.context.transport, host.fetcher.served, tmp_path / "model", list_files(tmp_path / "model"))
    taken, said = await take(swarm, host, recipe, home)
    assert taken, said
    assert not lacks_model(recipe, home)
    found = prepare(SOURCE, home.models, said.append)
    assert found.hash == digest and found.folder is not None and (found.folder / "config.json").read_text() == CONFIG
    assert not list(home.models.glob(".*.peers")), "nothing is left of the download"


@pytest.mark.slow
async def test_a_model_that_only_peers_have_arrives_after_an_outage(swarm: Swarm, tmp_path: Path, monkeypatch) -> None:
    digest, files = model(tmp_path / "model")
    host, home = swarm.learner, Home.locate(tmp_path / "home")
    section = ModelSection(source=f"folder:{tmp_path}/gone@{files.hex()[:32]}", hash=digest.hex(), files=files.hex())
    recipe = swarm.recipe.model_copy(update={"model": section})
    await host.context.transport.start()

    def serve(said: str = "") -> None:
        serve_model(host.context.transport, host.fetcher.served, tmp_path / "model", list_files(tmp_path / "model"))

    serve()
    host.fetcher.served.model = {}  # The list of files arrives, and then nothing.
    monkeypatch.setattr(peer_files, "RETRY_S", 0.01)
    await peer_files.outlast_outages(recipe, home, lambda: take(swarm, host, recipe, home), serve)
    assert not lacks_model(recipe, home)


async def test_a_recipe_whose_hashes_contradict_each_other_is_refused(swarm: Swarm, tmp_path: Path) -> None:
    _, files = model(tmp_path / "model")
    host, home, recipe = swarm.learner, Home.locate(tmp_path / "home"), recipe_of(swarm, bytes(32), files)
    await host.context.transport.start()
    serve_model(host.context.transport, host.fetcher.served, tmp_path / "model", list_files(tmp_path / "model"))
    with pytest.raises(ConfigError, match="contradicts itself"):
        await take(swarm, host, recipe, home)
    assert lacks_model(recipe, home)

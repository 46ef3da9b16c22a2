"""An invite is enough for a swarm whose founder made the data set: members pass it on."""

from pathlib import Path

import pytest
from blake3 import blake3

from p2prl.cli.render import size
from p2prl.cli.swarm.join import introduce
from p2prl.config import NodeConfig
from p2prl.config.limits import Limits
from p2prl.core.pause import save_limits
from p2prl.core.traffic_budget import TrafficBudget
from p2prl.data import image_file
from p2prl.data.rows import data_hash
from p2prl.errors import ConfigError
from p2prl.network.metered_transport import MeteredTransport
from p2prl.node.startup import peer_files
from p2prl.node.startup.peer_files import download_from_peers, missing_data_files, serve_data
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.paths import Home
from tests.unit.version_nodes import Swarm

TEXT = '{"question": "capital of France?", "answer": "Paris"}\n'


@pytest.fixture
def swarm(tmp_path: Path):
    swarm = Swarm(tmp_path / "swarm")
    yield swarm
    swarm.close()


def home_with(folder: Path, text: str = "") -> Home:
    home = Home.locate(folder)
    home.create()
    if text:
        home.datasets.mkdir()
        (home.datasets / "capitals.jsonl").write_text(text)
    return home


def recipe_for(swarm: Swarm, digest: str, name: str = "dataset:capitals.jsonl") -> Recipe:
    section = swarm.recipe.environment.model_copy(update={"name": name, "params": {"hash": digest}})
    return swarm.recipe.model_copy(update={"environment": section})


async def join(swarm: Swarm, recipe: Recipe, home: Home) -> list[str]:
    said: list[str] = []
    guest = MeteredTransport(swarm.network.transport("guest"), SystemClock(), is_new=lambda peer: False)
    await download_from_peers(recipe, home, guest, list(swarm.learner.context.transport.addresses()), said.append)
    return said


async def test_the_file_comes_and_the_users_own_of_that_name_stays(swarm: Swarm, tmp_path: Path) -> None:
    founder, guest = home_with(tmp_path / "founder", TEXT), home_with(tmp_path / "guest", "{}\n")
    recipe = recipe_for(swarm, data_hash(founder.datasets / "capitals.jsonl"))
    await swarm.learner.context.transport.start()
    serve_data(swarm.learner.context.transport, recipe, founder)
    assert not missing_data_files(recipe, founder) and [*missing_data_files(recipe, guest)] == ["capitals.jsonl"]
    (line,) = await join(swarm, recipe, guest)
    assert line == "the data file capitals.jsonl came from a peer (0 kB)"
    assert not missing_data_files(recipe, guest) and (guest.datasets / "capitals.jsonl").read_text() == "{}\n"
    first, *_ = data_folders((guest.of(recipe.swarm_id).data, guest.datasets))
    assert [file.read_text() for file in first.iterdir()] == [TEXT]


async def test_another_file_than_the_recipes_is_not_kept(swarm: Swarm, tmp_path: Path) -> None:
    founder, guest = home_with(tmp_path / "founder", TEXT), home_with(tmp_path / "guest")
    recipe = recipe_for(swarm, data_hash(founder.datasets / "capitals.jsonl"))
    await swarm.learner.context.transport.start()
    serve_data(swarm.learner.context.transport, recipe, founder)
    (founder.datasets / "capitals.jsonl").write_text("changed since")
    (line,) = await join(swarm, recipe, guest)
    assert line.endswith("sent another file than capitals.jsonl")
    assert missing_data_files(recipe, guest) and not [*guest.of(recipe.swarm_id).data.iterdir()]


@pytest.mark.parametrize(
    "name",
    ["dataset:/home/me/private.jsonl", "dataset:../identity.key", "dataset:saved", "dataset:\0.jsonl", "addition"],
)
def test_a_recipe_asks_for_no_other_file(swarm: Swarm, tmp_path: Path, name: str) -> None:
    assert not missing_data_files(recipe_for(swarm, "00" * 32, name), home_with(tmp_path / "home"))


def test_a_hash_that_is_none_is_not_asked_for(swarm: Swarm, tmp_path: Path) -> None:
    assert not missing_data_files(recipe_for(swarm, "no hash"), home_with(tmp_path / "home"))


async def test_a_recipe_cannot_fill_the_disk(swarm: Swarm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_files, "MAX_TOTAL_BYTES", len(TEXT) + 1)
    founder, guest = home_with(tmp_path / "founder", TEXT), home_with(tmp_path / "guest")
    (founder.datasets / "more.jsonl").write_text(TEXT)
    recipe = recipe_for(swarm, data_hash(founder.datasets / "capitals.jsonl"))
    more = recipe.environment.members[0].model_copy(update={"name": "dataset:more.jsonl"})
    recipe = recipe.model_copy(update={"eval": recipe.eval.model_copy(update={"sets": (more,)})})
    await swarm.learner.context.transport.start()
    serve_data(swarm.learner.context.transport, recipe, founder)
    assert "over the limit" in (await join(swarm, recipe, guest))[-1]
    assert [*missing_data_files(recipe, guest)] == ["more.jsonl"]


async def test_data_counts_against_the_limit_on_traffic(swarm: Swarm, tmp_path: Path) -> None:
    host = home_with(tmp_path / "host", TEXT * 20_000)
    recipe = recipe_for(swarm, data_hash(host.datasets / "capitals.jsonl"))
    await swarm.learner.context.transport.start()
    serve_data(swarm.learner.context.transport, recipe, host)
    home = home_with(tmp_path / "guest")
    save_limits(home.limits_file, Limits(daily_traffic="0.2MB"))
    with pytest.raises(ConfigError, match=r"capitals\.jsonl.*traffic"):
        await join(swarm, recipe, home)
    assert missing_data_files(recipe, home) and TrafficBudget(home).day_bytes() <= 201_000
    save_limits(home.limits_file, Limits(daily_traffic="2MB"))
    await join(swarm, recipe, home)
    assert not missing_data_files(recipe, home) and TrafficBudget(home).day_bytes() > len(TEXT) * 20_000


async def test_images_come_only_if_the_limit_has_room_for_all_of_them(swarm: Swarm, tmp_path: Path) -> None:
    host, guest = home_with(tmp_path / "host", TEXT), home_with(tmp_path / "guest", TEXT)
    content = bytes(300_000)
    digest = blake3(content).hexdigest()
    (host.datasets / image_file.file_name(digest)).write_bytes(content)
    recipe = recipe_for(swarm, data_hash(host.datasets / "capitals.jsonl"))
    recipe.environment.params.update(image_file=digest, image_bytes=len(content))
    await swarm.learner.context.transport.start()
    serve_data(swarm.learner.context.transport, recipe, host)
    assert f"a download of {size(len(content))}" in introduce(recipe, guest, NodeConfig(), "yes")
    save_limits(guest.limits_file, Limits(daily_traffic="0.2MB"))
    with pytest.raises(ConfigError, match=r"images is a download of 0\.3 MB"):
        await join(swarm, recipe, guest)
    assert TrafficBudget(guest).day_bytes() < 1000
    save_limits(guest.limits_file, Limits(daily_traffic="2MB"))
    await join(swarm, recipe, guest)
    assert not missing_data_files(recipe, guest) and TrafficBudget(guest).day_bytes() >= len(content)

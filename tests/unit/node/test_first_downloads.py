"""What a node downloads before it starts counts against its limits on traffic, and begins only if they have room."""

import os
from pathlib import Path

import pytest

from p2prl.config.limits import Limits
from p2prl.core.pause import save_limits
from p2prl.core.traffic_budget import TrafficBudget
from p2prl.errors import ConfigError
from p2prl.node.startup import peer_files
from p2prl.node.startup.base_model import prepare_model
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home
from p2prl.versions.sync.model_files import list_files, serve_model
from tests.hub_server import COMMIT, NAME
from tests.unit.models.test_hub import hub as hub
from tests.unit.node.test_peer_files import model, recipe_of, take
from tests.unit.node.test_peer_files import swarm as swarm
from tests.unit.version_nodes import Swarm


def limited_home(folder: Path, daily_traffic: str) -> Home:
    home = Home.locate(folder / "home")
    home.create()
    save_limits(home.limits_file, Limits(daily_traffic=daily_traffic))
    return home


async def served(swarm: Swarm, folder: Path) -> tuple[Recipe, int]:
    recipe = recipe_of(swarm, *model(folder))
    files = list_files(folder)
    await swarm.learner.context.transport.start()
    serve_model(swarm.learner.context.transport, swarm.learner.fetcher.served, folder, files)
    return recipe, files.num_bytes


async def test_a_model_beyond_the_limit_is_refused_until_the_remedy_is_followed(swarm: Swarm, tmp_path: Path) -> None:
    recipe, size = await served(swarm, tmp_path / "model")
    home = limited_home(tmp_path, "0.01MB")
    with pytest.raises(ConfigError, match=r"limit of 0\.01MB.*limits --daily-traffic 1MB"):
        await take(swarm, swarm.learner, recipe, home)
    assert TrafficBudget(home).day_bytes() < 2000 < size
    limited_home(tmp_path, "1MB")
    assert (await take(swarm, swarm.learner, recipe, home))[0]
    assert size < TrafficBudget(home).day_bytes() < 1.5 * size


async def test_a_model_waits_while_the_day_has_no_room(
    swarm: Swarm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_files, "RETRY_S", 0.0)
    recipe, _ = await served(swarm, tmp_path / "model")
    home = limited_home(tmp_path, "1MB")
    earlier = TrafficBudget(home)
    earlier.add(990_000)
    earlier.save()
    lacked = []

    def raise_limit(text: str) -> None:
        lacked.append("waits" in text and peer_files.lacks_model(recipe, home))
        limited_home(tmp_path, "2MB")

    taken, _ = await peer_files.outlast_outages(
        recipe, home, lambda: take(swarm, swarm.learner, recipe, home), raise_limit
    )
    assert taken and lacked == [True]


@pytest.mark.slow
async def test_a_download_from_the_hub_is_limited_and_counted(
    hub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.startswith("HF_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "guests-hf"))
    home = limited_home(tmp_path, "0.001MB")
    arguments = (f"hf:{NAME}@{COMMIT}", home, None, "", "runs", str(home.config), str(home.state), str(home.cache))
    with pytest.raises(ConfigError, match="daily traffic limit"):
        await prepare_model(*arguments)
    assert not hub.downloads("model.safetensors") and not hub.downloads("tokenizer.json")
    limited_home(tmp_path, "1GB")
    prepared = await prepare_model(*arguments)
    assert TrafficBudget(home).day_bytes() >= prepared.weights.stat().st_size

"""A newcomer whose peers are slow takes the base model from the Hub, and returns to them if that fails."""

import asyncio
import os
import threading
from pathlib import Path

import psutil
import pytest

from p2prl.config import NodeConfig, SwarmSection
from p2prl.config.limits import Limits
from p2prl.errors import HubUnreachable
from p2prl.models.load import prepare
from p2prl.network.metered_transport import MeteredTransport
from p2prl.node.startup import hub_download, hub_process, peer_files
from p2prl.recipe.sections import ModelSection
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.paths import Home
from p2prl.versions.sync.model_files import list_files, serve_model
from tests.hub_server import COMMIT, NAME, make
from tests.unit.models.test_hub import hub as hub
from tests.unit.node.test_peer_files import swarm as swarm

SOURCE = f"hf:{NAME}@{COMMIT}"
WEIGHTS = "model.safetensors"


@pytest.fixture
def join(hub, swarm, tmp_path: Path, monkeypatch):
    """Return a function that gets and checks the model. It returns what was said, and the share that the founder sent."""
    model = prepare(SOURCE, tmp_path / "founder", lambda text: None)
    files = list_files(model.weights.parent)
    section = ModelSection(source=SOURCE, hash=model.hash.hex(), files=files.hash.hex())
    recipe = swarm.recipe.model_copy(update={"model": section})
    hub.asked.clear()
    for name in [name for name in os.environ if name.startswith("HF_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HF_ENDPOINT", hub.url)
    monkeypatch.setenv("HF_HOME", str(tmp_path / "guests-hf"))
    monkeypatch.setattr(hub_download, "MEASURE_S", 0.05)
    monkeypatch.setattr(hub_download, "SLOW_S", 0.0)

    async def join(up: float | None = 1000.0, may_use_hub: bool = True, hear=None) -> tuple[str, float]:
        founder = swarm.learner.context.transport
        await founder.start()
        founder.set_rates(up, None)
        serve_model(founder, swarm.learner.fetcher.served, model.weights.parent, files)
        home = Home.locate(tmp_path / "home")
        home.create()
        said = []

        def say(text: str) -> None:
            said.append(text)
            if hear:
                hear(text)
            elif "trying the Hub" in text:
                founder.set_rates(None, None)

        def download():
            guest = MeteredTransport(swarm.network.transport("guest"), SystemClock(), is_new=lambda peer: False)
            return peer_files.download_from_peers(
                recipe, home, guest, founder.addresses(), say, may_use_hub=may_use_hub
            )

        assert await peer_files.outlast_outages(recipe, home, download, say)
        assert not peer_files.lacks_model(recipe, home)
        assert list_files(prepare(SOURCE, home.models, pytest.fail).weights.parent) == files
        assert len([path for path in home.models.iterdir() if path.is_dir()]) == 1
        assert not list((tmp_path / "guests-hf").rglob(WEIGHTS))
        return "\n".join(said), sum(founder.traffic().sent.values()) / files.num_bytes

    return join


@pytest.mark.slow
async def test_a_slow_founder_uploads_little_of_the_model(join, hub):
    said, uploaded = await join()
    assert "came from the Hub" in said
    assert uploaded < 0.25
    assert len(hub.downloads(WEIGHTS)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["gated", "HF_HUB_OFFLINE", "can't fetch", "larger", "hash"])
async def test_peers_go_on_when_the_hub_fails(join, hub, monkeypatch, cause):
    hub.state = {"gated": "GatedRepo", "can't fetch": "Maintenance"}.get(cause, "")
    if cause == "HF_HUB_OFFLINE":
        monkeypatch.setenv(cause, "1")
    make(hub.folder, hidden=128 if cause == "larger" else 32, tied=cause != "hash")
    said, uploaded = await join()
    assert cause in said.partition("does not come from the Hub")[2]
    assert uploaded >= 1
    assert len(hub.downloads(WEIGHTS)) == (cause == "hash")


@pytest.mark.slow
@pytest.mark.parametrize("change", ["commit", "tokenizer"])
async def test_peers_deliver_a_model_whose_repository_has_changed(join, hub, change):
    if change == "commit":
        hub.state = "RevisionNotFound"
    else:
        settings = hub.folder / "tokenizer_config.json"
        settings.write_text(settings.read_text().replace('"end"', '"unk"'))
    said, uploaded = await join()
    assert "does not come from the Hub" in said
    assert uploaded >= 1


@pytest.mark.parametrize("cause", ["quick peers", "limits", "memory"])
async def test_the_hub_is_not_asked_without_need_or_means(join, hub, monkeypatch, cause):
    if cause == "quick peers":
        monkeypatch.setattr(hub_download, "SLOW_S", 1e9)  # a busy machine may pass no byte in one measurement
    if cause == "memory":
        monkeypatch.setattr(peer_files, "free_memory", lambda: 1000)
    said, _ = await join(up=2e5, may_use_hub=cause != "limits")
    assert "Hub" not in said and not hub.asked


@pytest.mark.slow
async def test_a_stop_ends_the_download_from_the_hub(join, hub):
    barrier = threading.Barrier(2, timeout=60)
    hub.before_weights = lambda: (barrier.wait(), barrier.wait())
    earlier = set(psutil.Process().children())
    joining = asyncio.create_task(join())
    await asyncio.to_thread(barrier.wait)
    (child,) = set(psutil.Process().children()) - earlier
    joining.cancel()
    await asyncio.wait([joining])
    barrier.wait()
    assert not child.is_running()


@pytest.mark.slow
@pytest.mark.parametrize("keeps_peers", [True, False])
async def test_an_outage_only_interrupts_the_download(join, hub, swarm, tmp_path, monkeypatch, keeps_peers):
    def hear(text):
        if "does not come from the Hub" in text:
            (part,) = (tmp_path / "home").glob("**/blobs/*.p2prl")
            part.write_bytes(
                (hub.folder / WEIGHTS).read_bytes()[:1000]
            )  # Real downloads are written in chunks of 10 MB.
            if not keeps_peers:
                swarm.network.partition([swarm.learner.context.me], ["guest"])
        if ("going on with peers" if keeps_peers else "interrupted") in text:
            hub.refusal = lambda method, path: None

    hub.refusal = lambda method, path: (403, "") if method == "GET" and path.endswith(WEIGHTS) else None
    monkeypatch.setattr(peer_files, "RETRY_HUB_S", 0.0 if keeps_peers else 60.0)
    monkeypatch.setattr(peer_files, "RETRY_S", 0.01)
    _, uploaded = await join(hear=hear)
    assert hub.downloads(WEIGHTS)[-1] == "bytes=1000-" and uploaded < 0.9


async def test_a_founder_waits_only_for_a_download_that_has_begun(hub, swarm, tmp_path, monkeypatch):
    def download():
        return asyncio.to_thread(prepare, SOURCE, home.models, lambda text: None)

    home = Home.locate(tmp_path / "home")
    recipe = swarm.recipe.model_copy(update={"model": ModelSection(source=SOURCE, hash="0" * 64)})
    monkeypatch.setattr(peer_files, "RETRY_S", 0.01)
    hub.state = "Maintenance"
    with pytest.raises(HubUnreachable):
        await peer_files.outlast_outages(recipe, home, download, pytest.fail)
    hub.state = ""
    hub.cut_at = [0] * 99
    model = await peer_files.outlast_outages(recipe, home, download, lambda text: hub.cut_at.clear())
    assert model.weights.exists() and not hub.cut_at


def test_a_stalled_hub_is_given_up(hub, tmp_path: Path, monkeypatch):
    resumed = threading.Event()

    def stall() -> None:
        monkeypatch.setattr(hub_process, "GRACE_S", 0.0)
        resumed.wait(60)

    hub.before_weights = stall
    monkeypatch.setattr(hub_process, "POLL_S", 0.01)
    with hub_process.ThreadPoolExecutor(1) as threads:  # so that the download ends before its hub does
        monkeypatch.setattr(hub_process, "ThreadPoolExecutor", lambda count: threads)
        with pytest.raises(HubUnreachable, match="slower"):
            hub_process.download(SOURCE, tmp_path / "hf", peers_s=0.1, max_bytes=10**6)
        resumed.set()


def test_the_hub_is_judged_by_the_time_for_the_rest():
    assert not hub_process.is_too_slow(0, 1000, elapsed_s=5, peers_s=100)
    assert hub_process.is_too_slow(100, 900, elapsed_s=40, peers_s=300)
    assert not hub_process.is_too_slow(100, 900, elapsed_s=40, peers_s=400)
    assert not hub_process.is_too_slow(900, 100, elapsed_s=900, peers_s=300)


def test_limits_that_the_hub_could_exceed_rule_it_out():
    assert hub_download.limits_allow_hub(NodeConfig(swarm=SwarmSection(up=1e6)), Limits(share="50%"))
    assert not hub_download.limits_allow_hub(NodeConfig(swarm=SwarmSection(down=1e6)), Limits())
    for limits in (Limits(daily_traffic="2GB"), Limits(monthly_traffic="50GB"), Limits(free_disk="20GB")):
        assert not hub_download.limits_allow_hub(NodeConfig(), limits)

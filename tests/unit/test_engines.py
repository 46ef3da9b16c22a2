"""Engines by name: built-in ones, and one that an installed package brings."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from p2prl import config, engines
from p2prl.errors import ConfigError
from p2prl.models.chat.char_tokenizer import END_ID, PAD_ID, CharTokenizer
from p2prl.models.shape import BUILTIN
from p2prl.planning.engine import Machine, Wish
from p2prl.planning.machine import Hardware, make_plan
from p2prl.recipe import find
from p2prl.rollout import messages
from p2prl.rollout.engine_client import MODULE, GpuEngines
from p2prl.runtime.children import Child, ChildDied
from tests import factories

PROMPT = tuple(CharTokenizer().encode_prompt("12+34="))
HERE = Path(__file__).parents[3]


@pytest.fixture
def package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A package with the scripted engine, as pip would have installed it."""
    info = tmp_path / "scripted-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: scripted\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text("[p2prl.engines]\nscripted = tests.sim.scripted_engine:KIND\n")
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


async def test_an_engine_of_another_package_is_chosen_by_its_name_and_generates(package: Path) -> None:
    settings, _ = config.load(package / "config.toml", {}, ["rollout.engine=scripted"])
    assert settings.rollout.engine in engines.names() and "scripted" in engines.installed()
    child = Child(MODULE, (), messages.Reply, environ={"PYTHONPATH": f"{package}:{HERE}"})
    try:
        ready = await child.start(messages.Setup("no model", "", (END_ID,), PAD_ID, engine=settings.rollout.engine))
        assert ready == messages.Ready("scripted 1")
        await child.request(lambda number: messages.Load(number, "", factories.BASE), timeout_s=60)
        drawn = await child.request(
            lambda number: messages.Generate(number, factories.BASE, (PROMPT,), 3, factories.SAMPLING, 1), timeout_s=60
        )
        assert [len(answers) for answers in drawn.completions] == [3]
    finally:
        await child.stop()


@pytest.mark.slow
async def test_engines_of_several_gpus_share_the_requests_and_start_anew_together(package: Path) -> None:
    children = [Child(MODULE, (), messages.Reply, environ={"PYTHONPATH": f"{package}:{HERE}"}) for _ in range(2)]
    both, setup = GpuEngines(children), messages.Setup("no model", "", (END_ID,), PAD_ID, engine="scripted")

    def load(number: int) -> messages.Load:
        return messages.Load(number, "", factories.BASE)

    def generate(number: int) -> messages.Generate:
        return messages.Generate(number, factories.BASE, (PROMPT,), 3, factories.SAMPLING, 1)

    try:
        assert (await both.start(setup)).num_engines == 2
        await both.request(load, timeout_s=60)
        drawn = await asyncio.gather(*(both.request(generate, timeout_s=60) for _ in range(4)))
        assert [reply.id for reply in drawn] == [1, 1, 2, 2], "each got two of the requests"
        assert len({reply.completions for reply in drawn}) == 1
        assert children[1].pid is not None
        os.kill(children[1].pid, signal.SIGKILL)
        with pytest.raises(ChildDied):
            await both.request(load, timeout_s=60)
        assert not both.alive
        await both.start(setup)
        assert both.alive and [child.num_starts for child in children] == [2, 2]
    finally:
        await both.stop()


def test_a_machine_can_run_an_engine_that_loads_no_model(package: Path) -> None:
    machine = Machine("cpu", 4 * 10**9, engines.installed())
    made = make_plan(find("addition")[0], BUILTIN, Hardware(machine, 4 * 10**9), Wish(engine="scripted"))
    assert (made.role, made.no_engine, str(made.engine)) == ("full", "", "scripted")


@pytest.mark.parametrize("name", ["steam", "scripted"])
def test_a_name_without_an_engine_is_refused_with_those_there_are(tmp_path: Path, name: str) -> None:
    for refuse in (lambda: engines.find(name), lambda: config.load(tmp_path / "none", {}, [f"rollout.engine={name}"])):
        with pytest.raises(ConfigError, match=f"no engine '{name}'; use one of auto, transformers, vllm"):
            refuse()

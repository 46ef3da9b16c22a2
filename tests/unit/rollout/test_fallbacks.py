"""When vLLM or compilation fails, the plain path takes over, and the log says so once."""

import pytest

from p2prl.config import NodeConfig
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.load import prepare
from p2prl.operations.checks.model_probe import ModelProbe
from p2prl.planning.engine import Plan
from p2prl.recipe import find
from p2prl.records import Version
from p2prl.rollout import engine_client, messages
from p2prl.rollout.engine_client import MODULE, EngineClient
from p2prl.runtime.children import Child, ChildDied
from p2prl.runtime.paths import Home
from tests import factories, families

CRASH = ChildDied("a planted failure", MODULE)
PATHS = ("vllm", "compiled", "eager")


class Card:
    """An engine process on a GPU, whose `broken` paths raise `error` at the `moment`."""

    def __init__(self, broken, moment, error=CRASH):
        self.broken = broken
        self.moment = moment
        self.error = error
        self.paths = []

    def reach(self, moment):
        self.last = moment
        if moment == self.moment and self.paths[-1] in self.broken:
            raise self.error

    async def start(self, setup, *, timeout_s):
        name = "vllm" if setup.engine == "auto" else setup.engine
        self.paths.append(name if name == "vllm" else "compiled" if setup.compiles else "eager")
        self.on_notice(messages.Planned(Plan(name, "cuda", "bfloat16")))
        self.reach("Setup")
        return messages.Ready(name, can_probe=True, compiles=self.paths[-1] == "compiled")

    async def request(self, make, *, timeout_s):
        self.reach("waking" if self.last == "Sleep" else type(make(0)).__name__)
        return messages.Probed(0, 0.0)

    async def stop(self, patience_s=None): ...


def client_of(child, folder, recipe=None):
    log = ModelProbe()
    return EngineClient(child, Home.locate(folder), NodeConfig(), recipe or find("addition")[0], 1, log), log.notes


async def work(client, weights, version=factories.BASE):
    """Start, then load, generate and sleep a few times. Begin again after a fallback, as the rollout loop does."""
    try:
        await client.start((), 0)
        for _ in range(3):
            await client.load(weights, version)
            await client.generate(version, [(3, 4, 5)], 2, seed=0)
            await client.sleep()
    except P2prlError:
        if not client.has_fallen_back:
            raise
        await work(client, weights, version)


@pytest.mark.parametrize(
    ("moment", "num_broken"),
    [("Setup", 1), *((moment, n) for moment in ("Load", "Probe", "Generate", "Sleep", "waking") for n in (1, 2))],
)
async def test_each_failed_fast_path_is_left_out_with_one_line(tmp_path, monkeypatch, moment, num_broken):
    card = Card(PATHS[:num_broken], moment)
    client, lines = client_of(card, tmp_path)
    await work(client, tmp_path)
    monkeypatch.setattr(engine_client, "_now", lambda: 1e12)
    assert not client.should_restart
    await work(client, tmp_path)
    assert card.paths == [*PATHS[: num_broken + 1], PATHS[num_broken]]
    assert ["a planted failure" in line for line in lines] == [True] * num_broken


@pytest.mark.parametrize(
    ("moment", "text"),  # These are the words of vLLM and its allocator.
    [
        ("waking", "CUDA Error: out of memory"),
        ("Generate", "EngineCore encountered an issue."),
        ("Setup", "Engine core initialization failed. See root cause above."),
    ],
)
async def test_vllm_returns_after_a_shortage_of_memory(tmp_path, monkeypatch, moment, text):
    card = Card(["vllm"], moment, ChildDied(text, MODULE))
    client, _ = client_of(card, tmp_path)
    await work(client, tmp_path)
    card.broken = []
    monkeypatch.setattr(engine_client, "_now", lambda: 1e12)
    assert client.should_restart
    await work(client, tmp_path)
    assert card.paths == ["vllm", "compiled", "vllm"]


async def test_a_refused_request_is_no_failure_of_the_engine(tmp_path):
    client, lines = client_of(Card(PATHS, "Generate", P2prlError("the prompt is too long")), tmp_path)
    with pytest.raises(P2prlError, match="too long"):
        await work(client, tmp_path)
    assert not lines


async def test_a_probe_that_does_not_finish_does_not_blame_the_model(tmp_path):
    error = ChildDied("did not answer", MODULE)
    client, _ = client_of(Card(PATHS, "Probe", error), tmp_path)
    with pytest.raises(P2prlError, match=str(error)) as caught:
        await work(client, tmp_path)
    assert not isinstance(caught.value, ConfigError)
    assert "another model" not in str(caught.value)


PLANTED = """
import os, runpy, torch
from p2prl.rollout import transformers_engine as module

moment = os.environ["MOMENT"]
reached = {"compile"}

def mark(name):
    method = getattr(module.TransformersEngine, name)
    setattr(module.TransformersEngine, name, lambda *args: reached.add(name) or method(*args))

def check():
    if moment == "crash":
        os._exit(3)
    if moment in reached:
        raise RuntimeError("a planted failure")

def compile(function, **options):
    check()
    return lambda *args: check() or function(*args)

mark("keep_configuration")
mark("sleep")
torch.compile = compile
module.can_compile = lambda device: True
runpy.run_module("p2prl.rollout.engine_process", run_name="__main__")
"""
SHORT_OF_MEMORY = """
import runpy
from p2prl.rollout.transformers_engine import TransformersEngine

def fail(*_):
    raise MemoryError

TransformersEngine._add_tokens = fail
runpy.run_module("p2prl.rollout.engine_process", run_name="__main__")
"""


def planted_client(tmp_path, program, moment=""):
    source = f"folder:{families.write(families.FAMILIES['llama'], tmp_path / 'model')}"
    files = prepare(source, Home.locate(tmp_path).models, lambda _: None)
    recipe = find("addition")[0]
    recipe = recipe.model_copy(update={"model": recipe.model.model_copy(update={"source": source})})
    (tmp_path / "planted.py").write_text(program)
    child = Child("planted", (), messages.Reply, environ={"PYTHONPATH": str(tmp_path), "MOMENT": moment})
    return *client_of(child, tmp_path, recipe), files


@pytest.mark.slow
async def test_a_real_engine_that_lacks_memory_in_its_probe_does_not_blame_the_model(tmp_path, monkeypatch):
    monkeypatch.setattr(engine_client, "installed", lambda: frozenset({"transformers"}))
    client, _, files = planted_client(tmp_path, SHORT_OF_MEMORY)
    with pytest.raises(P2prlError) as caught:
        await work(client, files.weights, Version(0, 0, files.hash))
    assert not isinstance(caught.value, ConfigError)


@pytest.mark.slow
@pytest.mark.parametrize(
    "moment",
    ["compile", "sleep", *(pytest.param(name, marks=pytest.mark.long) for name in ("crash", "keep_configuration"))],
)
async def test_a_real_engine_goes_on_without_its_failed_compilation(tmp_path, moment):
    client, lines, files = planted_client(tmp_path, PLANTED, moment)
    try:
        await work(client, files.weights, Version(0, 0, files.hash))
        if moment == "compile":  # the probe has switched it off within the process
            await client.start((), 0)
    finally:
        await client.stop()
    assert not client.ready.compiles
    (line,) = lines
    assert ("exit code 3" if moment == "crash" else "a planted failure") in line

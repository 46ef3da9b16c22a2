"""The engine is started as config and recipe say; what its memory allowed is remembered, and a lost GPU is not replaced."""

from pathlib import Path

import msgspec
import pytest
import structlog

from p2prl.config import NodeConfig
from p2prl.errors import P2prlError
from p2prl.planning.engine import GIB, Plan
from p2prl.recipe import find
from p2prl.rollout import messages
from p2prl.rollout.engine_client import MODULE, EngineClient
from p2prl.runtime.children import KILLED, ChildDied
from p2prl.runtime.paths import Home

PLAN = Plan("transformers", "cpu", "float32", GIB, 2 * GIB, 65536, 4096, 8 * GIB)


class Starting:
    """An engine process that says its plans, then is ready, or dies as told."""

    def __init__(self, *plans: Plan, dies: ChildDied | None = None) -> None:
        self.plans, self.dies, self.setups = plans, dies, list[messages.Setup]()

    async def start(self, setup: messages.Setup, *, timeout_s: float = 0.0) -> messages.Ready:
        self.setups.append(setup)
        for plan in self.plans:
            self.on_notice(messages.Planned(plan))
        if self.dies:
            raise self.dies
        return messages.Ready("scripted")


@pytest.fixture
def client_of(tmp_path: Path):
    home = Home.locate(tmp_path)
    home.create()
    return lambda engine: EngineClient(engine, home, NodeConfig(), find("addition")[0], 1, structlog.get_logger())


def bounds(tmp_path) -> dict[str, int]:
    path = Home.locate(tmp_path).state / "engine.json"
    return msgspec.json.decode(path.read_bytes(), type=dict[str, int]) if path.exists() else {}


async def test_config_and_recipe_are_what_the_engine_is_started_with(client_of, tmp_path) -> None:
    engine = Starting(PLAN)
    await client_of(engine).start((1,), 0)
    (setup,) = engine.setups
    assert (setup.engine, setup.dtype, setup.device, setup.group_size) == ("auto", "auto", "auto", 8)
    assert setup.max_batch_tokens == 0 and bounds(tmp_path) == {}


async def test_a_bound_that_memory_forced_is_kept_over_restarts(client_of, tmp_path) -> None:
    less = msgspec.structs.replace(PLAN, batch_tokens=8192)
    await client_of(Starting(PLAN, less)).start((1,), 0)
    assert bounds(tmp_path) == {"builtin:addition transformers cpu float32": 8192}
    engine = Starting(PLAN)
    await client_of(engine).start((1,), 0)
    assert engine.setups[0].max_batch_tokens == 8192


async def test_a_kill_by_the_system_asks_for_less_and_another_death_does_not(client_of, tmp_path) -> None:
    for died in (
        ChildDied("it died (exit code 1)", MODULE),
        ChildDied("it did not start: no answer (it did not end by itself)", MODULE),
    ):
        with pytest.raises(ChildDied):
            await client_of(Starting(PLAN, dies=died)).start((1,), 0)
        assert bounds(tmp_path) == {}
    with pytest.raises(ChildDied):
        await client_of(Starting(PLAN, dies=ChildDied(KILLED, MODULE, killed=True))).start((1,), 0)
    assert set(bounds(tmp_path).values()) == {32768}


async def test_a_kill_of_another_child_says_nothing_of_the_engine(client_of, tmp_path) -> None:
    client = client_of(Starting(PLAN))
    await client.start((1,), 0)
    client.failed(ChildDied(KILLED, "p2prl.environments.process", killed=True))
    client.failed(P2prlError(f"a grader's process was {KILLED}"))
    assert bounds(tmp_path) == {}
    client.failed(ChildDied(KILLED, MODULE, killed=True))
    assert set(bounds(tmp_path).values()) == {32768}


async def test_vllm_that_does_not_start_is_replaced(client_of) -> None:
    vllm = msgspec.structs.replace(PLAN, engine="vllm", device="cuda")

    class Failing(Starting):
        async def start(self, setup: messages.Setup, *, timeout_s: float = 0.0) -> messages.Ready:
            self.dies = ChildDied("can't start: no C compiler", MODULE) if setup.engine == "auto" else None
            return await super().start(setup, timeout_s=timeout_s)

    engine = Failing(vllm)
    client = client_of(engine)
    assert (await client.start((1,), 0)).name == "scripted"
    await client.start((1,), 0)
    assert [setup.engine for setup in engine.setups] == ["auto", "transformers", "transformers"]


async def test_a_gpu_that_was_used_must_still_be_there(client_of) -> None:
    engine = Starting(msgspec.structs.replace(PLAN, device="cuda"))
    client = client_of(engine)
    await client.start((1,), 0)
    await client.start((1,), 0)
    assert [setup.device for setup in engine.setups] == ["auto", "cuda"]


async def test_a_damaged_memory_is_no_obstacle(client_of, tmp_path) -> None:
    path = Home.locate(tmp_path).state / "engine.json"
    path.write_bytes(b"{")
    engine = Starting(PLAN, msgspec.structs.replace(PLAN, batch_tokens=4096))
    await client_of(engine).start((1,), 0)
    assert engine.setups[0].max_batch_tokens == 0
    assert set(bounds(tmp_path).values()) == {4096}

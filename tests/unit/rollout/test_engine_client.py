"""The engine is started as config and recipe say; a shortage of memory passes, and a lost GPU is not replaced."""

from pathlib import Path

import msgspec
import pytest
import structlog

from p2prl.config import NodeConfig
from p2prl.engines import BUILT_IN
from p2prl.errors import P2prlError
from p2prl.models.shape import MODELS
from p2prl.planning.engine import GIB, Machine, Plan, Wish, decide
from p2prl.planning.hardware import model_of
from p2prl.recipe import find
from p2prl.rollout import engine_client, messages
from p2prl.rollout.engine_client import MODULE, EngineClient
from p2prl.rollout.shortage import FIRST_WAIT_S, Shortage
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


@pytest.fixture
def set_time(monkeypatch):
    def set_time(now):
        monkeypatch.setattr(engine_client, "_now", lambda: now)

    set_time(0.0)
    return set_time


async def test_config_and_recipe_are_what_the_engine_is_started_with(client_of, tmp_path) -> None:
    engine = Starting(PLAN)
    await client_of(engine).start((1,), 0)
    (setup,) = engine.setups
    assert (setup.engine, setup.dtype, setup.device, setup.group_size) == ("auto", "auto", "auto", 8)
    assert setup.max_batch_tokens == 0


CROWDED = msgspec.structs.replace(PLAN, batch_tokens=8192, free_bytes=3 * GIB)
HALVED = msgspec.structs.replace(PLAN, batch_tokens=32768)
QUANTISED = msgspec.structs.replace(PLAN, dtype="nf4", free_bytes=3 * GIB)


@pytest.mark.parametrize("plans", [(CROWDED,), (PLAN, HALVED), (QUANTISED,)])
async def test_a_reduced_engine_is_planned_anew_without_a_limit(client_of, set_time, plans) -> None:
    engine = Starting(PLAN)
    client = client_of(engine)
    await client.start((1,), 0)
    engine.plans = plans
    await client.start((1,), 0)
    assert not client.should_restart
    set_time(FIRST_WAIT_S)
    assert client.should_restart
    engine.plans = (PLAN,)
    await client.start((1,), 0)
    set_time(1e9)
    assert not client.should_restart
    assert [setup.max_batch_tokens for setup in engine.setups] == [0, 0, 0]


def test_a_lasting_shortage_costs_few_restarts_and_does_not_prolong_the_next() -> None:
    shortage = Shortage()
    shortage.planned(PLAN, 0)
    now = 0
    for _ in range(8):
        shortage.planned(CROWDED, now)
        now = shortage.retry_at
        shortage.restarted(now)
    assert now > 86400
    shortage.planned(CROWDED, 10 * now)
    assert shortage.retry_at == 10 * now + FIRST_WAIT_S


@pytest.mark.parametrize(
    ("error", "limit"),
    [
        (ChildDied(KILLED, MODULE, killed=True), 32768),
        (ChildDied("it died (exit code 1)", MODULE), 0),
        (ChildDied(KILLED, "p2prl.environments.process", killed=True), 0),
        (P2prlError(f"a grader's process was {KILLED}"), 0),
    ],
)
async def test_only_a_kill_of_the_engine_asks_for_less_and_only_for_a_while(client_of, set_time, error, limit) -> None:
    engine = Starting(PLAN, dies=error)
    client = client_of(engine)
    with pytest.raises(P2prlError):
        await client.start((1,), 0)
    engine.dies = None
    await client.start((1,), 0)
    set_time(FIRST_WAIT_S)
    assert client.should_restart == bool(limit)
    await client.start((1,), 0)
    assert [setup.max_batch_tokens for setup in engine.setups] == [0, limit, 0]


async def test_a_start_without_room_for_any_plan_does_not_count_against_vllm(client_of) -> None:
    engine = Starting(msgspec.structs.replace(PLAN, engine="vllm", device="cuda"))
    client = client_of(engine)
    await client.start((1,), 0)
    engine.plans = ()
    engine.dies = ChildDied("can't start: the model does not fit", MODULE)
    for _ in range(2):
        with pytest.raises(ChildDied):
            await client.start((1,), 0)
    assert {setup.engine for setup in engine.setups} == {"auto"}


async def test_a_gpu_that_was_used_must_still_be_there(client_of) -> None:
    engine = Starting(msgspec.structs.replace(PLAN, device="cuda"))
    client = client_of(engine)
    await client.start((1,), 0)
    await client.start((1,), 0)
    assert [setup.device for setup in engine.setups] == ["auto", "cuda"]


async def test_a_limit_that_an_earlier_release_saved_no_longer_holds(client_of, tmp_path) -> None:
    (Home.locate(tmp_path).state / "engine.json").write_text('{"builtin:addition transformers cpu float32": 8192}')
    engine = Starting(PLAN)
    await client_of(engine).start((1,), 0)
    assert engine.setups[0].max_batch_tokens == 0


@pytest.mark.parametrize(
    ("model", "total_gb", "free_gb", "is_retried"),
    [
        ("1.7B", 12.9, [7.8], True),
        ("4B", 17.2, [10.5], True),
        ("1.7B", 25.7, [24, 19], True),
        ("1.7B", 12.9, [11], False),
        ("4B", 12.9, [12, 11.6], False),
    ],
    ids=["small cache", "quantised", "not resident", "a desktop", "the trainer's context"],
)
def test_a_start_during_a_game_is_planned_anew(model, total_gb, free_gb, is_retried) -> None:
    shortage = Shortage()
    shape = MODELS[f"Qwen3 {model}"]
    wish = Wish(may_keep_base=True, num_groups=16)
    for free in free_gb:
        machine = Machine("cuda", int(free * 1e9), frozenset(BUILT_IN), int(total_gb * 1e9))
        shortage.planned(decide(wish, machine, model_of(shape)), 0)
    assert (shortage.retry_at == FIRST_WAIT_S) == is_retried

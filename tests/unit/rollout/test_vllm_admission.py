"""vLLM's cache is reserved by the lengths that occur. A stand-in for vLLM ends each completion at a given length."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from p2prl.engines import BUILT_IN, GIB
from p2prl.models.shape import MODELS
from p2prl.models.stop_strings import StopStrings
from p2prl.planning.engine import Machine, Wish, decide
from p2prl.planning.hardware import model_of
from p2prl.records import Sampling
from p2prl.rollout import messages
from p2prl.rollout.group_sampler import batch_limits
from p2prl.rollout.vllm.admission import CacheLayout, Slots
from p2prl.rollout.vllm.engine import VllmEngine, _Sampled, max_sequences
from tests import factories
from tests.unit.rollout.test_fallbacks import Card, client_of

LIMIT = 1024
GROUP_SIZE = 8
PROMPT = (5,) * 100


class ScriptedEngine(VllmEngine):
    """The engine of a 12 GB card with Qwen3-1.7B."""

    def __init__(self):
        machine = Machine("cuda", 11 * GIB, frozenset(BUILT_IN), 12 * GIB)
        plan = decide(Wish(max_new_tokens=LIMIT), machine, model_of(MODELS["Qwen3 1.7B"]))
        llm = SimpleNamespace(vllm_config=SimpleNamespace(model_config=SimpleNamespace(max_model_len=plan.context)))
        slots = Slots(plan.batch_tokens, max_sequences(plan))
        stops = StopStrings((), lambda _: "", ())
        super().__init__(llm, "", 16, (), stops, slots, None, False, CacheLayout(16, 0, True))
        self.version = factories.BASE

    async def _render(self, prompt, images):
        return {}

    async def _complete(self, name, request, sampling, randomness, slot):
        self.running.add(slot)
        self.most_groups = max(self.most_groups, len(self.running))
        for _ in range(10):
            await asyncio.sleep(0)
        self.running.discard(slot)
        length = self.lengths[int(name.rpartition("-")[2]) % len(self.lengths)]
        return _Sampled([5] * length, [0.0] * length, [(self.version, length)], length < LIMIT)

    async def groups_at_once(self, *lengths):
        """Generate 24 groups with these lengths, and return how many ran at once."""
        self.lengths = lengths
        self.running = set()
        self.most_groups = 0
        drawn = await self.generate(self.version, [PROMPT] * 24, GROUP_SIZE, Sampling(1.0, 1.0, 0, LIMIT), seed=0)
        assert [len(group) for group in drawn.completions] == [GROUP_SIZE] * 24
        return self.most_groups


async def test_completions_of_a_third_of_the_limit_let_twice_the_groups_run(monkeypatch):
    monkeypatch.setattr("p2prl.rollout.vllm.engine._as_engine_errors", nullcontext)  # It imports vLLM.
    engine = ScriptedEngine()
    at_limit = await engine.groups_at_once(LIMIT)
    declared = engine.max_completions(LIMIT)
    for _ in range(2):
        at_a_third = await engine.groups_at_once(LIMIT // 6, LIMIT // 2)
    assert at_a_third >= 2 * at_limit > 0
    assert engine.max_completions(LIMIT) >= 2 * declared
    for _ in range(3):
        grown_again = await engine.groups_at_once(LIMIT)
    assert grown_again == at_limit


@pytest.mark.parametrize(("declared", "num_groups"), [(0, 3), (64, 8)])
async def test_a_node_asks_for_as_many_groups_as_the_engine_last_declared(tmp_path, declared, num_groups):
    class Declaring(Card):
        async def request(self, make, *, timeout_s):
            return messages.Generated(0, (), (factories.BASE,), 0, 1.0, declared)

    client, _ = client_of(Declaring((), ""), tmp_path)
    client.ready = messages.Ready("vllm", num_answers=24)
    await client.generate(factories.BASE, [PROMPT], GROUP_SIZE, seed=0)
    size, num_batches = batch_limits(client.ready, GROUP_SIZE, 1.0)
    assert size * (num_batches - 1) == num_groups  # One batch more is queued.

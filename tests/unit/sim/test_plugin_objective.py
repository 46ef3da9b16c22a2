"""A plug-in objective in a swarm with screening and shared steps: real engines and trainers, with only time simulated."""

import asyncio
from functools import partial

import pytest

from benchmarks.harness.sampler import Sampler
from p2prl.allocation.gradients import FORCE_SHARING
from p2prl.models import builtin
from p2prl.recipe import find
from p2prl.rollout.loop import RolloutLoop
from p2prl.runtime import fork_server
from p2prl.runtime.clock import LoopClock
from p2prl.trainer import process, protocol
from tests.e2e.recipe_files import write_recipe
from tests.plugins import install_listings
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import Gpu
from tests.sim.trace import Recorder
from tests.unit.sim.test_late_real_weights import RealEngine

PYPROJECT = """# pyproject.toml
project = { name = "ties", entry-points = { "p2prl.objectives" = { ties = "ties:ties" } } }
tool.setuptools.py-modules = ["ties"]
"""
# Only groups with equal rewards have a gradient, so nothing else can move the weights.
OBJECTIVE = """# ties.py
from p2prl.objectives import objective
from p2prl.objectives.objective import token_mean

@objective(per="token")
def ties(batch, logp):
    return -token_mean(batch, logp * (batch.advantage == 0)[:, None]), {}
"""
LEARNER = {"committee": 2, "groups_per_step": 8, "max_in_flight": 16, "optimiser": "adamw"}
SEED = 1
NUM_STEPS = 2
PACE = Pace(generate_s=0.1)


class RealTrainer:
    start_s = 1.0
    notice = None

    def __init__(self, members_norms, setup):
        self._trainer, self.ready = process.start(setup)
        self._members_norms = members_norms

    def takes_s(self, request):
        return 1.0 if isinstance(request, protocol.OnGroups) else 0.01

    def begin(self, request):
        reply = self._trainer.handle(request)
        if isinstance(request, protocol.Add) and request.unit.parts:
            self._members_norms.append(reply.norm)
        return lambda: reply


@pytest.mark.slow
def test_its_signal_from_equal_rewards_reaches_the_weights(monkeypatch, memory_path):
    site = install_listings(memory_path / "site", [PYPROJECT, OBJECTIVE])
    monkeypatch.syspath_prepend(site)
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=":")
    monkeypatch.delenv(fork_server.SOCKET, raising=False)  # That server has another PYTHONPATH.
    monkeypatch.setenv(FORCE_SHARING, "1")
    # The leader asks for no surplus while every group has a gradient, so the workers ignore their quota.
    monkeypatch.setattr(RolloutLoop, "_num_allowed", lambda loop, num_in_flight: 24)
    settings = {"objective.name": "ties", "learner": LEARNER, "sampling.group_size": 2, "eval.prompts": 0}
    recipe, _ = find(write_recipe(memory_path, settings))
    recorder = Recorder()
    members_norms = []

    def telling_steps():
        """Return the shared steps with equal rewards. The default objective would have replaced those."""
        manifests = (each.manifest for each in recorder.published.values())
        return [
            each
            for each in manifests
            if len({part.member for part in each.parts}) == 2 and each.metrics["equal_reward_groups"]
        ]

    async def program():
        world = World(recipe, builtin.WEIGHTS, PACE, SEED, LoopClock(), MemoryNetwork(SEED), recorder, memory_path)
        places = [Place(world, number) for number in range(2)]
        lives = [Life(world, place, (places[0].address,)) for place in places]
        for life in lives:
            life.engine.open = lambda setup: RealEngine(setup, PACE, Gpu(), Sampler(recipe, memory_path).engine)
            life.learner.open = partial(RealTrainer, members_norms)
        try:
            for _ in range(100):
                await asyncio.sleep(1.0)
                if len(telling_steps()) >= NUM_STEPS and any(members_norms):
                    break
        finally:
            for life in lives:
                await life.kill()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())
    steps = telling_steps()
    assert len(steps) >= NUM_STEPS and any(members_norms)
    assert not any(each.manifest.screened_out for each in recorder.published.values())
    assert all(each.metrics["grad_norm"] and each.version.hash != each.parent.hash for each in steps)

"""A late worker in a swarm as a founder makes it: real weights, engine, trainer and audits, with only time simulated."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.harness.sampler import Sampler
from p2prl import recipe as recipes
from p2prl.cli.main import group
from p2prl.config import StorageSection
from p2prl.leadership.make_roster import make_roster
from p2prl.models import builtin
from p2prl.recipe import Recipe
from p2prl.rollout import messages
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home, replace_file
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.trainer import Trainer
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import EngineScript, Gpu
from tests.sim.trace import Recorder

VERSION_S = 10.0
LATE_S = 1800.0
SMOLLM2_BYTES = 269e6  # of a state; the cache here holds as many of the tiny model's as the default one does of these


class RealEngine(EngineScript):
    """Samples a batch at once, and hands it over after `generate_s`."""

    def _generated(self, id: int, drawn: list, begun: object) -> messages.Reply:
        return messages.Generated(id, tuple(map(tuple, drawn)), (begun,), 1, self._pace.generate_s)


class RealTrainer:
    start_s = 1.0
    notice = None

    def __init__(self, recipe: Recipe, setup: protocol.Setup) -> None:
        policy = Policy.load(recipe, Path(setup.models_cache))
        self._learner = Trainer(recipe, policy, Path(setup.checkpoints))
        self.ready = protocol.Ready(policy.version, "cpu")
        self.audits: list[protocol.Audited] = []

    def takes_s(self, request: protocol.Request) -> float:
        return VERSION_S if isinstance(request, protocol.Train) else 0.01

    def begin(self, request: protocol.Request) -> Callable[[], protocol.Reply]:
        reply = self._learner.handle(request)
        if isinstance(reply, protocol.Audited):
            self.audits.append(reply)
        return lambda: reply


def founded(folder: Path) -> tuple[Recipe, Identity]:
    home, file = Home.locate(folder / "founder"), str(folder / "mine.toml")
    new = [
        "recipe",
        "new",
        "mine",
        "--from",
        "addition",
        "--out",
        file,
        "--set",
        "learner.groups_per_step=4",
        "--set",
        "eval.prompts=0",
    ]
    for command in (new, ["swarm", "create", file, "--name", "late"]):
        result = CliRunner().invoke(group, ["--home", str(folder / "founder"), *command])
        assert result.exit_code == 0, result.output
    return recipes.find("late", (home.recipes,))[0], Identity.load(home.founder)


@pytest.mark.slow
def test_new_recipes_and_swarms_admit_a_worker_that_is_30_minutes_behind(tmp_path: Path) -> None:
    recipe, _ = founded(tmp_path)
    assert recipe.sampling.is_verifiable and recipe.learner.max_age > 1.25 * LATE_S / VERSION_S
    CliRunner().invoke(group, ["--home", str(tmp_path / "other"), "swarm", "create", "addition", "--name", "shipped"])
    assert (
        recipes.find("shipped", (Home.locate(tmp_path / "other").recipes,))[0].learner.max_age == recipe.learner.max_age
    )


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_its_groups_pass_their_audits_under_rebuilt_weights_and_are_trained_on(memory_path: Path) -> None:
    recipe, founder = founded(memory_path)
    num_states = int(StorageSection().cache / SMOLLM2_BYTES)

    def start(world: World, place: Place, leader: Place, pace: Pace) -> Life:
        life = Life(world, place, (leader.address,))
        engine = Sampler(recipe, memory_path / "models").engine
        life.engine.open = lambda setup: RealEngine(setup, pace, Gpu(), engine)
        life.learner.open = lambda setup: RealTrainer(recipe, setup)
        return life

    async def program() -> None:
        cache_bytes = num_states * builtin.WEIGHTS.stat().st_size
        shared = LoopClock(), MemoryNetwork(1), Recorder(), memory_path
        world = World(recipe, builtin.WEIGHTS, Pace(), 1, *shared, cache_bytes=cache_bytes)
        places = [Place(world, number) for number in range(2)]
        roster = make_roster(None, world.clock.unix(), until=world.clock.unix() + 1e7, add=[places[0].peer])
        replace_file(places[0].home.of(recipe.swarm_id).roster, codec.sign_record(roster, founder, recipe.swarm_id))
        leader = start(world, places[0], places[0], Pace(generate_s=1.0))
        await asyncio.sleep(135)  # so that the worker begins under a version that is not kept whole
        worker = start(world, places[1], places[0], Pace(generate_s=LATE_S))
        try:
            await asyncio.sleep(LATE_S + 40 * VERSION_S)  # a new key has one place a step, and waits for its audits
            given, audits = worker.status().given, leader.learner._script.audits
            ages = [version.manifest.metrics["age_max"] for version in world.recorder.published.values()]
            held = leader.stores.versions.files.held
            print(given, f"greatest age {max(ages)}; {len(held.states)} states and {len(held.contents)} deltas held")
            assert given.trained == given.groups > 0 and max(ages) >= LATE_S / VERSION_S - 5
            assert sum(len(each.evidence) for each in audits) == given.groups and not any(
                each.missing for each in audits
            )
            assert sum(held.states.values()) + sum(held.contents.values()) <= cache_bytes
            about_learning = {"little_signal", "entropy_collapsed", "reward_collapsed"}  # 4 groups a step are too few.
            assert {notice.code for notice in worker.status().health} <= about_learning
            assert not world.recorder.faults
        finally:
            for life in (leader, worker):
                await life.kill()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())

"""Three nodes of a simulated swarm, with their real loops."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

from p2prl.recipe.sections import EvalSection
from p2prl.runtime.clock import LoopClock
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.scripted_ports import WEIGHTS_BYTES, write_version
from tests.sim.swarm import recipe_of
from tests.sim.trace import Recorder

Check = Callable[[list[Place], list[Life], Counter], Awaitable[None]]


def three_nodes(
    folder: Path, pace: Pace, learning: Learning, check: Check, rule: EvalSection | None = None, **sections: object
) -> None:
    """Run `check` when they have run for 30 virtual seconds; its counter has the messages of each node by kind."""

    async def program() -> None:
        heard: Counter[tuple[str, str]] = Counter()

        def observe(at: float, event: str, source: str, target: str, kind: str) -> None:
            if event in ("gossip", "ask"):
                heard[source, kind] += 1

        base_hash = write_version(folder / "base", bytes(WEIGHTS_BYTES))
        recipe = recipe_of(Scenario(3, 1.0, learning=learning), base_hash)
        world = World(
            recipe=recipe.model_copy(update={"eval": rule or recipe.eval, **sections}),
            base_path=folder / "base",
            pace=pace,
            seed=1,
            clock=LoopClock(),
            network=MemoryNetwork(1, observer=observe),
            recorder=Recorder(),
            folder=folder,
        )
        places = [Place(world, number) for number in range(3)]
        lives = [Life(world, place, (places[0].address,)) for place in places]
        try:
            await asyncio.sleep(30)
            assert world.recorder.faults == [], world.recorder.faults
            await check(places, lives, heard)
        finally:
            for life, place in zip(lives, places, strict=True):
                await life.kill()
                place.database.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())

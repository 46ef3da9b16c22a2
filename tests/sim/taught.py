"""Simulated swarms whose model learns under the real objective. Its one parameter is the log-odds of a right answer."""

import asyncio
import contextlib
import random
import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from unittest import mock

import torch
from msgspec.structs import replace

from p2prl.core.runs import remember_run
from p2prl.founder_code.totals import combine
from p2prl.node.storage.stored_versions import StoredVersions, versions_of
from p2prl.trainer.collate import collate
from p2prl.trainer.objective_options import equal_rewards_of, recipe_objective
from tests.sim.scripted_engine import addition_answer
from tests.sim.scripted_ports import LearnerScript, ScriptedEnvironment
from tests.sim.swarm import Swarm
from tests.successors import text_of

Pays = Callable[[int, Sequence[float]], Sequence[float]]  # from a prompt's index, and 1 or 0 for each completion
BROKEN = -30.0
RATE = 0.3


def ranking(index: int, rights: Sequence[float]) -> list[float]:
    """Pay the share of its group that a completion beats."""
    return [sum(own > other for other in rights) / len(rights) for own in rights]


def rewards_of(kind: str, rng: random.Random) -> Pays:
    shift = rng.choice([-1, 1]) * rng.uniform(2, 9)
    scale = 10 ** rng.uniform(-3, 3)
    return {
        "plain": lambda index, rights: rights,
        "shifted": lambda index, rights: [each + shift for each in rights],
        "scaled": lambda index, rights: [each * scale for each in rights],
        "ranking": ranking,
        "mixed scales": lambda index, rights: [60 + 20 * each if index % 2 else each for each in rights],
        "failing judge": lambda index, rights: [0.0] * len(rights) if rng.random() < 0.2 else rights,
    }[kind]


@dataclass
class Pupil:
    """The weights break at the step `collapse`. Histories are kept by step, so the swarm must not fork."""

    pays: Pays
    collapse: int = 0
    log_odds: dict[int, float] = field(default_factory=lambda: {0: -1.0})
    explored: dict[int, float] = field(default_factory=dict)

    def chance(self, step: int) -> float:
        return float(torch.tensor(self.log_odds[step]).sigmoid())

    def train(self, recipe, step) -> float:
        """Make a step of a fixed size, as Adam roughly does. Returns the share of the completions that were explored."""
        number = step.parent.step + 1
        log_odds = torch.tensor(self.log_odds[number - 1], requires_grad=True)
        batch = collate(step, recipe.learner.max_age).batch
        answers = [
            (group.prompt_ids, each.completion.token_ids) for group in step.groups for each in group.trajectories
        ]
        signs = torch.tensor([1.0 if tokens == addition_answer(prompt) else -1.0 for prompt, tokens in answers])
        logp = (torch.nn.functional.logsigmoid(signs * log_odds) / batch.length)[:, None] * batch.mask
        loss, metrics = recipe_objective(recipe)(batch, logp)
        (slope,) = torch.autograd.grad(loss, log_odds)
        self.log_odds[number] = BROKEN if number == self.collapse else log_odds.item() - RATE * float(slope.sign())
        self.explored[number] = float(metrics["explored_fraction"])
        return self.explored[number]

    @contextlib.contextmanager
    def in_swarms(self):
        pupil = self
        start, step, restore = LearnerScript.__init__, LearnerScript._step, LearnerScript._restore

        def start_exploring(trainer, *arguments, **options):
            start(trainer, *arguments, **options)
            trainer.ready = replace(trainer.ready, equal_rewards=equal_rewards_of(trainer._recipe))

        def step_for_real(trainer, given, snapshot):
            report = step(trainer, given, snapshot)
            report.metrics["explored_fraction"] = pupil.train(trainer._recipe, given)
            return report

        def restore_for_real(trainer, request):
            pupil.log_odds[request.step.parent.step + 1] = pupil.log_odds[request.restored.version.step]
            return restore(trainer, request)

        async def run_reward_code(environment, item):
            await asyncio.sleep(0.01)
            values = [(float(each),) for each in pupil.pays(item.index, environment._grader.check(item).rewards)]
            return combine(values, [""] * len(values), [1.0])

        with (
            mock.patch.multiple(
                LearnerScript, __init__=start_exploring, _step=step_for_real, _restore=restore_for_real
            ),
            mock.patch.object(ScriptedEnvironment, "run_reward_code", run_reward_code),
            mock.patch("tests.sim.scripted_engine.quality", self.chance),
        ):
            yield


def stored(swarm: Swarm, number: int) -> StoredVersions:
    """Return what commands read. The simulator's databases are in memory, so this writes one out."""
    place = swarm.places[number]
    recipe = swarm.world.recipe
    with contextlib.closing(sqlite3.connect(place.home.database)) as file:
        place.database._connection.backup(file)
    remember_run(place.home, recipe, text_of(recipe))
    return versions_of(place.home, recipe, text_of(recipe))

"""Rollouts without a swarm, for `generate`, `eval` and `recipe try`, made by a node's own child processes.

Prompts are assigned as in a swarm, from a worker id (here a made-up one) and a counter. Results are `DecodedGroup` records:
groups decoded for display. Nothing is saved or sent. A prompt that fails is shown with the reason, without stopping the
others.
"""

import asyncio
import contextlib
import os
import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import IO, TextIO

import msgspec

from p2prl.config import NodeConfig
from p2prl.core.ports import ChildPort, EnvironmentPort
from p2prl.core.supervisor import end_tasks
from p2prl.environments.display import DecodedGroup, decode_completions, trajectories_of, with_endings
from p2prl.environments.messages import ScoringItem, ScoringResult
from p2prl.errors import P2prlError
from p2prl.evaluation import conditions, probes
from p2prl.evaluation.summary import join_by_prompt, rewards_by_prompt
from p2prl.founder_code import endings
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.episodes import Outcome
from p2prl.founder_code.messages import RewardCodeRefused
from p2prl.models.hub import is_adapter
from p2prl.node.startup.base_model import prepare_base, prepare_model
from p2prl.operations.exported_adapter import read_adapter
from p2prl.operations.teacher import DemonstrationWriter, prompt_order
from p2prl.planning.resources import child_threads
from p2prl.recipe import Recipe
from p2prl.records import Prompt, Version
from p2prl.rollout.engine_client import EngineClient, engine_child, was_killed
from p2prl.rollout.group_sampler import SampledBatch, SampledGroup, Sampler, batch_limits, call_seed, next_batch
from p2prl.rollout.held_out import complete
from p2prl.runtime.paths import Home
from p2prl.step_records import DeltaBase

EVAL_BATCH = 64  # completions
MAX_STARTS = 3  # of an engine that was killed for using too much memory; each time it plans for less


class StandaloneRollouts:
    """Make it with `standalone_rollouts`."""

    def __init__(
        self,
        recipe: Recipe,
        home: Home,
        config: NodeConfig,
        engine: ChildPort,
        environment: EnvironmentPort,
        say: Callable[[str], None],
    ) -> None:
        """`say` gets messages about the progress."""
        self._recipe = recipe
        self._home = home
        self._environment = environment
        self._writer: DemonstrationWriter | None = None
        self._say = say
        self.engine = EngineClient(engine, home, config, recipe, child_threads(config), self)
        self._sampler = Sampler(self.engine, environment, recipe, self._on_skip, self._on_lost)
        self._skipped: list[DecodedGroup] = []
        self._outcomes: list[Outcome] = []  # of the groups with tools so far
        self._num_turns: list[int] = []  # of their episodes
        self._greedy_items: list[ScoringItem] = []  # some groups that reward code got as copies of one completion
        self._files = contextlib.ExitStack()  # that the engine may read until it stops

    def _on_skip(self, prompt: Prompt, why: str) -> None:
        self._skipped.append(DecodedGroup(prompt.index, prompt.text, error=why))

    def _on_lost(self, index: int, why: str) -> None:
        self._skipped.append(DecodedGroup(index, "", error=why))

    def info(self, event: str, **values: object) -> None:
        """Implements `engine_client.Log`, as `warning` does."""
        self._say(": ".join([event, *map(str, values.values())]))

    warning = info

    async def start(self, weights: Path | DeltaBase | None = None) -> None:
        """Load the recipe's version 0, the export in a folder, or a version's file. Raises ConfigError or ChildDied."""
        if isinstance(weights, DeltaBase):
            await self._start(None)
            await self.engine.load(Path(weights.path), weights.version)
            return
        if weights is None or not weights.is_dir() or not is_adapter(os.listdir(weights)):
            await self._start(weights)
            return
        state = Path(self._files.enter_context(tempfile.TemporaryDirectory(dir=self._home.scratch))) / "adapter"
        version = read_adapter(weights, self._recipe, state)
        await self._start(None)
        await self.engine.load(state, version)

    async def _start(self, weights: Path | None) -> None:
        self._say(f"loading the model {weights or self._recipe.model.source}")
        if weights is None:
            model = await prepare_base(self._recipe, self._home)
        else:
            # The folder is one that `p2prl export` wrote. Architecture and tokenizer are the recipe's.
            model = await prepare_model(f"folder:{weights.absolute()}", self._home)
        self._say(f"starting the environment {self._recipe.environment.name}")
        ready = self._environment.ready or await self._environment.start()
        for retries_left in reversed(range(MAX_STARTS)):
            try:
                await self.engine.start(ready.stop_ids, ready.pad_id)
                break
            except P2prlError as error:
                if not was_killed(error) or not retries_left:
                    raise
                self._say(str(error))
        await self.engine.load(model.weights, Version(0, 0, bytes.fromhex(model.hash)))

    async def stop(self) -> None:
        await asyncio.gather(self.engine.stop(), self._environment.stop())
        self._files.close()

    @property
    def warnings(self) -> tuple[str, ...]:
        """What is wrong with most of the episodes so far, each with its remedy."""
        if not (outcomes := self._outcomes):
            return ()
        metrics = endings.summarise(
            self._num_turns,
            endings=[ending for outcome in outcomes for ending in outcome.endings],
            num_calls=sum(outcome.num_calls for outcome in outcomes),
            num_failed_calls=sum(outcome.num_failed_calls for outcome in outcomes),
        )
        failure = next(filter(None, (outcome.failure for outcome in outcomes)), "")
        problems = ["; ".join(problem) for problem in endings.find_problems(metrics, failure).values()]
        return (*problems, *dict.fromkeys(filter(None, (outcome.scores.warning for outcome in outcomes))))

    def fix_reward_step(self) -> None:
        """Let reward code see the step of an evaluation in `sample` too, so that a function with a warm-up pays."""
        self._sampler = self._sampler.at_step(conditions.reward_step(self._recipe))

    def write_demonstrations(self, file: TextIO, threshold: float | None) -> DemonstrationWriter:
        """Let `sample` take each prompt once at most, and write those that get a right completion."""
        assert isinstance(self._environment, EnvironmentWithCode)
        self.fix_reward_step()
        self._writer = DemonstrationWriter(self._recipe, self._environment, file, threshold)
        return self._writer

    async def sample(self, count: int, seed: int, num_groups: int = 1) -> AsyncIterator[DecodedGroup]:
        """Yield `num_groups` groups for each of `count` training prompts in order, as they come."""
        # No batch has been timed, so assume that one takes 1 s.
        batch_size, at_once = batch_limits(self.engine.ready, num_groups * self._recipe.sampling.group_size, 1.0)
        slots = asyncio.Semaphore(at_once)
        ready = self._environment.ready
        assert ready is not None, "start comes before sample"
        worker = f"generate {seed}"
        if self._writer is not None:
            indices = prompt_order(ready.period or ready.num_prompts, count, seed)
        else:  # These are the same prompts for any weights.
            base = Version(0, 0, bytes.fromhex(self._recipe.model.hash))
            starts = (range(first, min(first + batch_size, count)) for first in range(0, count, batch_size))
            indices = [
                each.prompt_index
                for counters in starts
                for each in next_batch(worker, base, counters, ready.num_prompts)
            ]

        async def batch(first: int) -> list[DecodedGroup]:
            async with slots:
                return await self._sample(indices[first : first + batch_size], first, worker, num_groups)

        tasks = [asyncio.create_task(batch(first)) for first in range(0, len(indices), batch_size)]
        try:
            for task in tasks:
                for decoded in await task:
                    yield decoded
        finally:
            await end_tasks(tasks)

    async def _sample(self, prompts: Sequence[int], first: int, worker: str, num_groups: int) -> list[DecodedGroup]:
        """Generate groups for prompts, whose counters begin at `first`. If that fails, each is requested alone."""
        indices = [index for index in prompts for _ in range(num_groups)]
        group_size = self._recipe.sampling.group_size
        try:
            return await self._decode_all(await complete(self._sampler, indices, group_size, call_seed(worker, first)))
        except P2prlError as error:
            if not self.engine.alive or isinstance(error, RewardCodeRefused):
                raise
            if len(prompts) > 1:
                return [
                    decoded
                    for counter, index in enumerate(prompts, first)
                    for decoded in await self._sample([index], counter, worker, num_groups)
                ]
            text = ""
            with contextlib.suppress(P2prlError):
                text = (await self._environment.prompts(prompts))[0].text
            return [DecodedGroup(prompts[0], text, error=str(error))]

    async def _decode_all(self, batches: Sequence[SampledBatch]) -> list[DecodedGroup]:
        """Return the groups with their rewards, then the prompts that were skipped meanwhile."""
        pairs = [pair for batch in batches for pair in batch.groups]
        decoded = [await self._decoded(*pair) for pair in pairs]
        if self._writer is not None:
            for (group, _), shown in zip(pairs, decoded, strict=True):
                await self._writer.consider(group, shown)
        decoded += self._skipped
        self._skipped = []
        return decoded

    @property
    def num_held_out(self) -> int | None:
        """The size of the test set; None where prompts are generated."""
        return self._environment.ready.num_held_out if self._environment.ready else None

    async def held_out(self, count: int, num_samples: int, seed: int) -> AsyncIterator[list[DecodedGroup]]:
        """Yield scored completions to a sample of `count` test prompts, in batches of similar length.

        With reward code, `num_samples` is rounded up to whole groups.
        """
        recipe = self._recipe
        sampler = self._sampler.at_step(conditions.reward_step(recipe))
        rows = await conditions.held_out_sample(self._environment, recipe, count)
        prompts = await self._environment.prompts(rows)
        indices = [prompt.index for prompt in sorted(prompts, key=lambda prompt: len(prompt.token_ids))]
        num_groups, group_size = conditions.whole_groups(recipe, num_samples)
        is_copied = recipe.sampling.top_k == 1 and recipe.has_reward_code and not recipe.has_tools
        num_copies = group_size if is_copied else 1  # a greedy completion is generated only once
        size = group_size // num_copies
        # `num_answers`: how many completions the engine generates at once.
        batch_size = max(1, max(EVAL_BATCH, self.engine.ready.num_answers) // (num_groups * size))
        for start in range(0, len(indices), batch_size):
            chosen = indices[start : start + batch_size] * num_groups
            batches = await complete(sampler, chosen, size, call_seed(f"eval {seed}", start), num_copies)
            if num_copies > 1 and not self._greedy_items:
                self._greedy_items = [item for batch in batches for item in sampler.reward_items(batch).values()]
            yield join_by_prompt(await self._decode_all(batches))

    async def greedy_warnings(self) -> list[str]:
        """Name the reward functions that a greedy `held_out` has misread."""
        return [
            f"{name} compares the completions of a group, which are all the same with --greedy; leave that option out"
            for name in await probes.comparing_functions(self._environment, self._recipe, self._greedy_items)
        ]

    async def _decoded(self, group: SampledGroup, result: ScoringResult) -> DecodedGroup:
        prompt = group.prompt
        if not result.prompt_ok:
            return DecodedGroup(prompt.index, prompt.text, error=result.details[0] if result.details else "")
        trajectories = list(trajectories_of(group.completions, result))
        # The first completion with a wrong finish reason, and the first with wrong environment turns; -1 for none.
        for index in {result.bad_finish, result.bad_turns} - {-1}:
            detail = f"{trajectories[index].detail} (other peers would refuse this completion)"
            trajectories[index] = msgspec.structs.replace(trajectories[index], detail=detail)
        completions = list(await decode_completions(self._environment, trajectories))
        for index in range(len(completions)) if result.refused else result.unscored:
            completions[index] = msgspec.structs.replace(completions[index], is_scored=False)
        if (outcome := group.outcome) is None:
            return DecodedGroup(prompt.index, prompt.text, tuple(completions))
        self._outcomes.append(outcome)
        self._num_turns += [rollout.num_turns for rollout in group.rollouts]
        return DecodedGroup(prompt.index, prompt.text, with_endings(completions, outcome.endings))


def standalone_rollouts(
    recipe: Recipe,
    home: Home,
    config: NodeConfig,
    say: Callable[[str], None],
    child_log: IO[bytes],
    scored_as: Recipe | None = None,
) -> StandaloneRollouts:
    """Make the child processes, without starting them. Reward functions get groups of the size in `scored_as`."""
    environment = EnvironmentWithCode(scored_as or recipe, home, child_log, config.reward)
    environment.on_death(lambda why: say(f"{why}; it is started again"))
    engine = engine_child(child_threads(config), child_log)
    engine.on_progress = say
    return StandaloneRollouts(recipe, home, config, engine, environment, say)


@contextlib.asynccontextmanager
async def ending(rollouts: StandaloneRollouts) -> AsyncIterator[None]:
    """End the child processes after the block. SIGTERM interrupts it as Ctrl-C does."""
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        yield
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None
    finally:
        await rollouts.stop()


async def sample_groups(
    rollouts: StandaloneRollouts,
    count: int,
    seed: int,
    weights: Path | None,
    show: Callable[[DecodedGroup, int], None],
) -> list[DecodedGroup]:
    """Sample and show the groups."""
    groups: list[DecodedGroup] = []
    async with ending(rollouts):
        await rollouts.start(weights)
        async for group in rollouts.sample(count, seed):
            groups.append(group)
            show(group, len(groups))
    return groups


def require_rewards(groups: Sequence[DecodedGroup]) -> None:
    """Raise P2prlError with the first reason if no completion got a reward."""
    if not rewards_by_prompt(groups):
        reasons = (group.answers[0].detail if group.answers else group.error for group in groups)
        raise P2prlError(f"no completion got a reward: {next(reasons, 'there is no prompt')}")


def with_sampling(recipe: Recipe, **changes: int) -> Recipe:
    """Return the recipe with other sampling settings, for local use: a swarm would not take some, such as top_k."""
    changed = recipe.model_copy(update={"sampling": recipe.sampling.model_copy(update=changes)})
    vars(changed)["swarm_id"] = recipe.swarm_id  # data files from peers are kept by swarm
    return changed


def greedy(recipe: Recipe) -> Recipe:
    return with_sampling(recipe, top_k=1, group_size=1)

"""Measures one engine: speed beside the bare engine, loads, memory, agreement with the learner.

In: a `rollout.Plan` of one variant. Out: `rollout.Measured`.

    python -m benchmarks.speed.rollout_run FD FOLDER

One process has the engine in it and serves both sides of a round, so that they share weights, threads and state. Who
begins alternates. The learner's forward pass runs once that process has ended.
"""

import asyncio
import sys
import time
from pathlib import Path
from typing import Any

import msgspec
import psutil

from benchmarks.harness.measuring import read_plan, run, say
from benchmarks.recipes import plain_recipe
from benchmarks.speed import bare_engine
from benchmarks.speed.rollout import LENGTHS, Measured, Pair, Plan
from p2prl.environments.messages import scoring_item
from p2prl.environments.mixture import own_index
from p2prl.environments.spec import open_environment, spec_of
from p2prl.models.load import ModelFiles, load_tokenizer, prepare
from p2prl.recipe import Recipe, data_folders
from p2prl.records import Completion, Prompt, Sampling, Version
from p2prl.rollout import group_sampler, messages
from p2prl.runtime.children import Child

START_S, TIMEOUT_S = 600.0, 120.0
MIN_ROUNDS = 5
SETTLE_S = 0.3  # until a generation is well under way
MAKER = "12D3KooWBench"
Batches = list[tuple[list[Prompt], int]]  # prompts and seed of each


async def measure(folder: Path) -> Measured:
    plan = read_plan(folder, Plan)
    recipe, _ = plain_recipe(plan.recipe)
    sampling = recipe.sampling.model_copy(update={"max_new_tokens": plan.max_new_tokens})
    recipe = recipe.model_copy(update={"sampling": sampling})
    cache = Path(plan.models_cache) if plan.models_cache else folder / "models"
    bench = Bench(plan, recipe, cache, prepare(recipe.model.source, cache, say))
    try:
        await bench.start()
        pairs = await bench.rounds()
        loads_s = [await bench.load(number + 1) for number in range(plan.num_loads)]
        busy_loads_s, num_lost = await bench.busy_loads()
        scored = await bench.answers() if plan.num_scored else None
        pss_bytes = bench.memory()
    finally:
        await bench.engine.stop()
    found = ()
    if scored is not None:
        say("the learner's forward pass over the same answers")
        from benchmarks.speed.rollout_score import agreements

        found = agreements(recipe, cache, *scored, LENGTHS)
    return Measured(tuple(pairs), tuple(loads_s), tuple(busy_loads_s), num_lost, pss_bytes, found, bench.planned)


class Prompts:
    """The lottery's prompts, encoded before any clock runs."""

    def __init__(self, recipe: Recipe, cache: Path) -> None:
        self._environment = open_environment(spec_of(recipe.environment, data_folders()))
        self._tokenizer = load_tokenizer(recipe.model.source, cache)

    def batches(self, version: Version, number: int, num_batches: int, num_groups: int) -> Batches:
        """The batches of round `number`."""
        made = []
        for batch in range(number * num_batches, (number + 1) * num_batches):
            first = batch * num_groups
            counters = range(first, first + num_groups)
            draws = group_sampler.next_batch(MAKER, version, counters, self._environment.num_prompts)
            prompts = [self._prompt(draw.prompt_index) for draw in draws]
            made.append((prompts, group_sampler.call_seed(MAKER, first)))
        return made

    def _prompt(self, index: int) -> Prompt:
        text = self._environment.prompt(own_index(self._environment, index))
        return Prompt(index, text, tuple(self._tokenizer.encode_prompt(text)))


class Bench:
    """An engine process, and the same prompts for both ways to ask it."""

    def __init__(self, plan: Plan, recipe: Recipe, cache: Path, files: ModelFiles) -> None:
        (self._variant,) = plan.variants
        self._plan, self._recipe, self._cache, self._files = plan, recipe, cache, files
        self._sampling, self._group_size = recipe.sampling.record(), recipe.sampling.group_size
        # The built-in policy has no room for long answers.
        is_small = recipe.model.source.startswith("builtin:")
        self._longest = plan.max_new_tokens if is_small else LENGTHS[-1]
        self._prompts = Prompts(recipe, cache)
        self.planned = ""
        environ = {"OMP_NUM_THREADS": str(plan.threads), "TOKENIZERS_PARALLELISM": "false"}
        self.engine = Child(
            "benchmarks.speed.bare_engine", (), bare_engine.Reply,
            environ=environ, stderr=sys.stderr.fileno(), patience_s=15.0,  # vLLM's log is no part of our JSON
        )  # fmt: skip
        self.engine.on_notice = self._on_notice
        self._version = Version(0, 0, files.hash)

    def _on_notice(self, notice: Any) -> None:
        if isinstance(notice, messages.Planned):
            self.planned = str(notice.plan)

    async def start(self) -> None:
        tokenizer = load_tokenizer(self._recipe.model.source, self._cache)
        setup = messages.Setup(
            source=self._recipe.model.source,
            models_cache=str(self._cache),
            stop_ids=tuple(tokenizer.stop_ids),
            pad_id=tokenizer.pad_id,
            threads=self._plan.threads,
            engine=self._variant.engine,
            dtype=self._variant.dtype,
            group_size=self._group_size,
            max_new_tokens=max(self._plan.max_new_tokens, self._longest),
            max_batch_tokens=2**15,
            stop=self._recipe.sampling.stop,
        )
        await self.engine.start(setup, timeout_s=START_S)
        await self.load(0)

    async def rounds(self) -> list[Pair]:
        pairs, until = [], time.monotonic() + self._plan.max_s
        for number in range(1 + self._plan.num_rounds):
            if number > MIN_ROUNDS and time.monotonic() > until:
                break
            batches = self.batches(number, self._plan.num_batches)
            if number % 2:
                ours, bare = await self.through_worker(batches), await self.bare(batches)
            else:
                bare, ours = await self.bare(batches), await self.through_worker(batches)
            if number:  # the first warms up
                pairs.append(Pair(*ours[:2], *bare, ours[2]))
                say(f"round {number}: {ours[0]:.1f} tokens/s, bare {bare[0]:.1f}")
        return pairs

    def batches(self, number: int, count: int) -> Batches:
        return self._prompts.batches(self._version, number, count, self._plan.num_groups)

    async def through_worker(self, batches: Batches) -> tuple[float, float, float]:
        """(tokens a second, tokens a CPU second, share of the time that the engine generated).

        The clock runs from the first request until the last batch is ready to be judged, with as many batches at once
        as the rollout loop has in work when they are so short.
        """
        waiting = iter(batches)
        num_tokens, busy_s = 0, 0.0

        async def draw() -> None:
            nonlocal num_tokens, busy_s
            for prompts, seed in waiting:
                drawn = await self._draw(prompts, seed, self._sampling)
                items = tuple(map(scoring_item, prompts, drawn.completions, strict=True))
                busy_s += drawn.wall_s
                num_tokens += sum(len(answer) for item in items for answer in item.completions)

        started, cpu_s = time.monotonic(), self._cpu_s()
        await asyncio.gather(*(draw() for _ in range(group_sampler.requests_at_once(batch_s=0.0))))
        wall_s = time.monotonic() - started
        return num_tokens / wall_s, num_tokens / (self._cpu_s() - cpu_s), busy_s / wall_s

    async def bare(self, batches: Batches) -> tuple[float, float]:
        """(tokens a second by the bare engine's clock, tokens a CPU second)."""
        ids = tuple(tuple(prompt.token_ids for prompt in prompts) for prompts, _ in batches)
        seeds = tuple(seed for _, seed in batches)
        cpu_s = self._cpu_s()
        done: bare_engine.RoundDone = await self.engine.request(
            lambda number: bare_engine.Round(number, ids, seeds, self._group_size, self._sampling), timeout_s=START_S
        )
        return done.num_tokens / done.wall_s, done.num_tokens / (self._cpu_s() - cpu_s)

    def _cpu_s(self) -> float:
        """CPU time of this process, the engine's and all that they started."""
        here = psutil.Process()
        times = [one.cpu_times() for one in (here, *here.children(recursive=True))]
        return sum(one.user + one.system for one in times)

    async def load(self, step: int) -> float:
        """Seconds to load the base model's weights as another version."""
        version = self._version = Version(0, step, self._files.hash)
        started = time.monotonic()
        await self.engine.request(
            lambda number: messages.Load(number, str(self._files.weights), version), timeout_s=TIMEOUT_S
        )
        return time.monotonic() - started

    async def busy_loads(self) -> tuple[list[float], int]:
        """Seconds of loads while answers are in work, and how many of these answers were lost."""
        seconds, num_lost = [], 0
        for number in range(self._plan.num_loads):
            ((prompts, seed),) = self.batches(100 + number, 1)
            drawing = asyncio.create_task(self._draw(prompts, seed, self._sampling))
            await asyncio.sleep(SETTLE_S)
            seconds.append(await self.load(self._version.step + 1))
            num_lost += sum(self._group_size - len(answers) for answers in (await drawing).completions)
        return seconds, num_lost

    async def answers(self) -> tuple[list, list[list[Completion]], Sampling]:
        """(prompts, their answers, sampling) for the learner to score."""
        count = max(1, self._plan.num_scored // self._group_size)
        ((prompts, _),) = self._prompts.batches(self._version, 999, 1, count)
        sampling = msgspec.structs.replace(self._sampling, max_new_tokens=self._longest)
        drawn = await self._draw(prompts, 1, sampling)
        return [prompt.token_ids for prompt in prompts], [list(answers) for answers in drawn.completions], sampling

    async def _draw(self, prompts: list[Prompt], seed: int, sampling: Sampling) -> messages.Generated:
        ids, version = tuple(prompt.token_ids for prompt in prompts), self._version
        return await self.engine.request(
            lambda number: messages.Generate(number, version, ids, self._group_size, sampling, seed),
            timeout_s=TIMEOUT_S,
        )

    def memory(self) -> int:
        process = psutil.Process(self.engine.pid)
        return sum(one.memory_full_info().pss for one in (process, *process.children(recursive=True)))


if __name__ == "__main__":
    raise SystemExit(run(measure))

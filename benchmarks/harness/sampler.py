"""A worker of groups within this process, for benchmarks that train.

In: a recipe, weights of a version, counters of the prompt lottery. Out: groups, made and judged by the node's own code;
rewards on held-out prompts.
"""

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from blake3 import blake3

from benchmarks.staleness.staleness import TASKS
from p2prl.environments.messages import ScoringResult, scoring_item
from p2prl.environments.protocol import HELD_OUT_FROM, Environment
from p2prl.environments.scorer import Scorer
from p2prl.environments.spec import open_environment, spec_of
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.load import load_module, load_tokenizer, prepare
from p2prl.models.lora_rule import lora_of
from p2prl.models.stop_strings import StopStrings
from p2prl.recipe import Recipe, data_folders
from p2prl.records import Group, Version
from p2prl.rollout.group_sampler import Origin, make_group, next_batch
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine
from p2prl.runtime.identity import Identity

ANSWERS_PER_PROMPT = 4  # in an evaluation: many prompts tell more than many answers
_EVAL_SEED = 2026


class Sampler:
    """An engine with its environment. `seed` gives the worker's identity, and so its prompts."""

    def __init__(
        self, recipe: Recipe, cache: Path, seed: int = 0, device: str = "cpu", precision: str = "float32"
    ) -> None:
        self._group_size = recipe.sampling.group_size
        self._swarm = recipe.swarm_id if recipe.sampling.is_verifiable else b""
        self.tokenizer = load_tokenizer(recipe.model.source, cache)
        module = load_module(recipe.model.source, cache, torch.float32 if precision == "float32" else torch.bfloat16)
        base = prepare(recipe.model.source, cache, lambda _: None).weights
        weights = ModuleWeights(module, lora_of(recipe), base, precision=precision, device=device)
        stops = StopStrings(recipe.sampling.stop, self.tokenizer.decode, self.tokenizer.stop_ids)
        self.engine = TransformersEngine(weights, self.tokenizer.stop_ids, self.tokenizer.pad_id, stops=stops)
        environment = open_environment(spec_of(recipe.environment, data_folders((TASKS,))))
        self.environment: Any = environment
        self.num_prompts = environment.num_prompts
        self._scorer = Scorer(_Cached(environment), self.tokenizer, lambda work: work(), stops)
        self._origin = Origin(
            worker=Identity.from_seed(blake3(b"p2prl staleness maker %d" % seed).digest()).peer_id,
            environment=recipe.environment.name,
            environment_version=environment.version,
            tokenizer_hash=self.tokenizer.hash,
            sampling=recipe.sampling.record(),
            engine=self.engine.name,
        )

    def load(self, weights: Path, version: Version) -> None:
        self.engine.load(weights, version)

    def draw(self, counters: Sequence[int], seed: int) -> list[tuple[Group, ScoringResult]]:
        """Make a group for each counter under the loaded version, with the judgement that a receiver comes to."""
        version = self.engine.version
        assert version is not None, "load comes before draw"
        draws = next_batch(self._origin.worker, version, counters, self.num_prompts, self._swarm)
        prompts = [self._scorer.prompt(draw.prompt_index) for draw in draws]
        ids = [prompt.token_ids for prompt in prompts]
        numbers = [Numbers(draw.key) for draw in draws if draw.key]
        drawn = self.engine.generate(ids, self._group_size, self._origin.sampling, seed, numbers=numbers)
        made = []
        for draw, prompt, completions in zip(draws, prompts, drawn.completions, strict=True):
            result = self._scorer.check(scoring_item(prompt, completions))
            group = make_group(self._origin, draw, prompt, completions, drawn.versions, result, float(draw.counter))
            made.append((group, result))
        return made

    def references(self, num_prompts: int) -> list[tuple[tuple[int, ...], tuple[int, ...]]]:
        """Return the tokens of the first held-out prompts, each with those of its right answer and its end."""
        found = []
        for index in range(HELD_OUT_FROM, HELD_OUT_FROM + num_prompts):
            answer = self.environment.answer(index)
            assert isinstance(answer, str), "a study's task has one right answer a prompt"
            end = self.tokenizer.stop_ids[0]
            found.append((self._scorer.prompt(index).token_ids, (*self.tokenizer.encode_prompt(answer), end)))
        return found

    def reward(self, num_prompts: int) -> float:
        """Mean reward of sampled answers to the first held-out prompts; prompts and seed are the same each time."""
        return fmean(self._rewards(range(HELD_OUT_FROM, HELD_OUT_FROM + num_prompts), ANSWERS_PER_PROMPT))

    def _rewards(self, indices: Sequence[int], num_answers: int) -> list[float]:
        ids = [self._scorer.prompt(index).token_ids for index in indices]
        answers = self.engine.generate(ids, num_answers, self._origin.sampling, _EVAL_SEED).completions
        return [
            fmean(self._scorer.reward(index, completion.token_ids)[0] for completion in completions)
            for index, completions in zip(indices, answers, strict=True)
        ]


class _Cached:
    """An environment that remembers: rewards are deterministic, and most answers to a prompt are the same."""

    def __init__(self, environment: Environment) -> None:
        self.name, self.version, self.num_prompts = environment.name, environment.version, environment.num_prompts
        self.prompt = lru_cache(maxsize=2048)(environment.prompt)
        self.reward = lru_cache(maxsize=16384)(environment.reward)

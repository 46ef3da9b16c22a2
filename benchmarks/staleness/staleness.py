"""The staleness study's runs: what each is made of, and what it finds. No torch.

In: names of objectives, ages, seeds, a delay distribution. Out: `RunSpec`s with a key each; the records of results.

The objective `default` is that of new recipes. Others are named as in the registry, with choices of the recipe behind
colons: `gepo_vcpo:mean:weights` (the baseline; what sizes the step: `ess` of the raw ratios, of the `weights` used, or
`none`), `gepo:unclipped`, and any other key of the recipe's section or option of the objective with its value:
`grpo:clip=0.3`, `tis:cap=4.0`; also a key of the learner's section: `grpo:versions=300`. Unless told otherwise, `vcpo` and
`gepo_vcpo` size their step by `ess` and the others don't, as in their papers; `gepo_vcpo` alone has
`step_unsolved` and `relative_grad_norm`.

Invariant: a run's key changes with anything that may change its result: settings, seed, model, versions of the software.
"""

import itertools
import tomllib
from collections.abc import Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3
from pydantic import ValidationError

from benchmarks.recipes import plain_recipe
from p2prl import __version__
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe, explain
from p2prl.recipe.presets import TINY_LEARNER, TINY_OBJECTIVE
from p2prl.recipe.sections import LearnerSection, ObjectiveSection

BASE_RECIPE = "addition"
TASKS = Path(__file__).parents[1] / "tasks"  # recipes of other tasks, and their data
NO_MAX_AGE = 100_000
# The objective of new recipes.
_DEFAULT_SETTINGS = {
    "clip": TINY_OBJECTIVE["clip"],
    **TINY_OBJECTIVE["options"],
    "step_power": TINY_OBJECTIVE["step_power"],
    "learning_rate": f"{TINY_LEARNER['learning_rate']:.1e}".replace("e-0", "e-"),
    "optimiser": TINY_LEARNER["optimiser"],
}
DEFAULT = ":".join([TINY_OBJECTIVE["name"], *(f"{key}={value}" for key, value in _DEFAULT_SETTINGS.items())])

_STEP_SIZES = {"ess": "sequence", "weights": "weights", "none": "none"}
_BASELINES = ("mean", "min_variance")
_SIZES_ITS_STEP = ("vcpo", "gepo_vcpo")
_NEEDS_PROX = ("decoupled_ppo", "m2po")


class Settings(msgspec.Struct, frozen=True):
    """Settings of all runs of a study. Rewards are means over the first `eval_prompts` held-out prompts."""

    num_steps: int = 300
    groups_per_step: int = 32
    learning_rate: float = 3e-4
    max_age: int = NO_MAX_AGE
    eval_every: int = 25
    eval_prompts: int = 1024


class RunSpec(msgspec.Struct, frozen=True):
    """Everything that a run's result follows from."""

    objective: str
    law: str
    age: int
    seed: int
    settings: Settings = Settings()
    recipe: str = BASE_RECIPE

    @property
    def name(self) -> str:
        """The name of the run's files: readable, and different for other settings."""
        readable = self.objective.replace(":", "-").replace("=", "")
        return f"{readable}_{self.law}_age{self.age}_seed{self.seed}_{self.key()[:8]}"

    def key(self) -> str:
        recipe = recipe_of(self)
        about = {
            "spec": msgspec.to_builtins(self),
            "recipe": recipe.swarm_id.hex(),
            "software": [__version__, *(version(package) for package in ("torch", "transformers"))],
        }
        return blake3(msgspec.msgpack.Encoder(order="sorted").encode(about)).hexdigest()


class Run(msgspec.Struct, frozen=True):
    """The result of a run. A reward is the probability of the right answer, so that no draw of answers blurs it.

    `reward_best`: the highest of all evaluations, the first and the final one included.

    `refused`: number of groups by admission's reason. `num_updates`: optimiser steps made in `settings.num_steps` ticks.
    `evaluations`: (tick, reward).
    """

    objective: str
    age: int
    law: str
    seed: int
    reward_final: float
    reward_best: float
    collapsed: bool
    num_updates: int
    num_skipped: int
    refused: dict[str, int]
    on_policy_ess: float = msgspec.field(name="rho_on")
    evaluations: tuple[tuple[int, float], ...]
    settings: Settings
    recipe: str

    @property
    def spec(self) -> RunSpec:
        return RunSpec(self.objective, self.law, self.age, self.seed, self.settings, self.recipe)


# What the trace has for each tick; None where no step was made.
TRACED = (
    "reward_mean", "age_mean", "ess_ratio", "ess_ratio_weights", "grad_norm", "kl", "lr_multiplier", "log_ratio_max",
    "weight_top_share", "skipped",
)  # fmt: skip
Trace = dict[str, list[float | None]]  # by name, a number a tick


def plan(
    objectives: Sequence[str],
    ages: Sequence[int],
    seeds: Sequence[int],
    law: str,
    settings: Settings,
    recipe: str = BASE_RECIPE,
) -> tuple[RunSpec, ...]:
    """All combinations, seed by seed, so that a study that is stopped early can compare what it has."""
    if not objectives or not ages or not seeds:
        raise ConfigError("a study needs at least one objective, one age and one seed")
    if any(age < 0 for age in ages):
        raise ConfigError(f"ages are numbers of versions from 0 up, not {min(ages)}")
    names = dict.fromkeys(map(_spelled_out, objectives))
    specs = tuple(
        RunSpec(objective, law, age, seed, settings, recipe)
        for seed, age, objective in itertools.product(seeds, sorted(set(ages)), names)
    )
    for spec in specs[: len(names)]:
        recipe_of(spec)
    return specs


def recipe_of(spec: RunSpec) -> Recipe:
    """Return the task's recipe with the run's objective and settings."""
    settings = spec.settings
    learner = {
        "groups_per_step": settings.groups_per_step,
        "learning_rate": settings.learning_rate,
        "max_age": settings.max_age,
        "longest_wait_s": 1.0,  # one tick: a step is made with what has come
    }
    return with_objective(plain_recipe(spec.recipe, (TASKS,))[0], spec.objective, learner)


def with_objective(recipe: Recipe, text: str, learner: dict[str, Any]) -> Recipe:
    """Return the recipe with the objective that `text` names, and with some other keys of [learner]."""
    base = recipe.model_dump(mode="json", by_alias=True)
    objective, choices = sections(text)
    changed = {"objective": objective, "learner": base["learner"] | learner | choices}
    try:
        return Recipe.model_validate(base | changed)
    except ValidationError as error:
        raise ConfigError(f"no recipe can be made for {text}: {explain(error, Recipe)}") from None


def sections(text: str) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the recipe's section [objective] for `name:choice:...`, and keys of [learner]. The name is not checked."""
    name, *choices = _spelled_out(text).split(":")
    section: dict[str, Any] = {
        "name": name,
        "baseline": "mean",
        "step_size": "sequence" if name in _SIZES_ITS_STEP else "none",
        "step_power": 0.5 if name == "vcpo" else 1.0,  # its authors' rule, and that of a recipe without the key
        "step_unsolved": name == "gepo_vcpo",
        "prox": "recompute" if name in _NEEDS_PROX else "none",
    }
    learner: dict[str, Any] = {"relative_grad_norm": float(name == "gepo_vcpo")}
    for choice in choices:
        if choice in _STEP_SIZES:
            section["step_size"] = _STEP_SIZES[choice]
        elif choice in _BASELINES:
            section["baseline"] = choice
        elif choice == "unclipped":
            section["clip"] = None
        elif "=" in choice:
            key, _, value = choice.partition("=")
            if key in ObjectiveSection.model_fields:
                section[key] = _value(value)
            elif key in LearnerSection.model_fields:
                learner[key] = _value(value)
            else:
                section.setdefault("options", {})[key] = _value(value)
        else:
            known = (*_STEP_SIZES, *_BASELINES, "unclipped", "KEY=VALUE")
            raise ConfigError(f"{text!r} has the choice {choice!r}; known are: {', '.join(known)}")
    return section, learner


def _spelled_out(text: str) -> str:
    name, colon, choices = text.partition(":")
    return f"{DEFAULT}{colon}{choices}" if name == "default" else text


def _value(text: str) -> Any:
    """Read a TOML value; a bare word is a string."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except tomllib.TOMLDecodeError:
        return text

"""The section [reward] of a new recipe, from `--reward FILE[:f,g]`. The file is read here, never imported."""

import math
import os
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from tomlkit import TOMLDocument

from p2prl import config
from p2prl.errors import ConfigError
from p2prl.founder_code import consent
from p2prl.founder_code.client import HARMLESS
from p2prl.founder_code.gather import gather
from p2prl.founder_code.reward_model import model_file
from p2prl.founder_code.secret_check import refuse_secrets, secret_variables
from p2prl.founder_code.source import Outline, outline, source_hash, words_of
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home

# What reward functions can get besides the data's columns.
BUILT_IN_ARGUMENTS = (
    "prompts",
    "completions",
    "completion_ids",
    "trainer_state",
    "log_extra",
    "log_metric",
    "reference",
    "environments",
)
_MODEL = re.compile(r"(?:hf:)?(\w[\w.-]*/[\w.-]+)(?<!\.py)", re.IGNORECASE)


class RewardFile:
    """A reward file, and the functions that `choice` selects: FILE, FILE:f,g or FILE:f=2,g=0.5; or a model, hf:OWNER/NAME.

    `files` travel with it. `source` is its text, if that was generated and is not on disk. `tool_names` are the
    recipe's tools and its environment, whose name may be chosen as a reward.
    """

    def __init__(
        self,
        choice: str,
        weights: str = "",
        models: Sequence[str] = (),
        files: Sequence[str | Path] = (),
        source: str | None = None,
        tool_names: Collection[str] = (),
        agent: str = "",
    ) -> None:
        if (model := _MODEL.fullmatch(choice)) and not os.path.exists(choice):
            choice = "hub_reward_model.py"
            source = model_file(model[1])
        parts = split_choice(choice)
        if parts is None:
            raise ConfigError(
                f"--reward takes a Python file, like rewards.py or rewards.py:f,g, or hf:MODEL; not {choice!r}"
            )
        self.path, names = parts
        self._is_generated = source is not None
        self._is_chosen = bool(names)
        self._files = [Path(file).expanduser() for file in files]
        self._gathered = gather(self.path, self._files, None if source is None else source.encode())
        self.bundle = self._gathered.bundle
        self.source = self.bundle.files[self.bundle.entry]
        self.hash = source_hash(self.bundle.encode())
        found = outline(self.source, self.path.name, self._gathered.modules)
        if agent:
            found = _with_agent(found, agent, self.bundle.files)
        passed_over = tuple(name for name in found.passed_over if name not in tool_names)
        self.outline = replace(found, names=found.names.union(tool_names), passed_over=passed_over)
        self.weights = _chosen(self.outline, names, self.path.name)
        self._models = models
        if weights:
            parsed = [_weight(word) for word in re.split(r"[\s,]+", weights.strip())]
            if len(parsed) != len(self.weights):
                raise ConfigError(f"there are {len(parsed)} weights for the functions {', '.join(self.weights)}")
            self.weights = dict(zip(self.weights, parsed, strict=True))

    def check_columns(self, columns: Collection[str], what: str = "the data") -> None:
        """Raise ConfigError for a function that needs a column which the data lacks."""
        known = {name.casefold() for name in (*BUILT_IN_ARGUMENTS, *columns)}
        for function in self.weights:
            for name in self.outline.required.get(function, ()):
                if name.casefold() not in known:
                    raise ConfigError(
                        f"{function} in {self.path.name} takes {name!r}, and {what} has the columns "
                        f"{', '.join(columns)}. Rename the parameter or the column"
                    )

    def section(self, home: Home, folder: Path, is_chat: bool, reporter: Reporter) -> dict[str, Any]:
        """Keep a copy of the file in the node's data directory, and return the section of a recipe in `folder`."""
        from p2prl.models.hub import pin

        settings = config.load(home.config_file, os.environ)[0].reward
        refuse_secrets(self.bundle.files, secret_variables(os.environ, settings.secrets))
        consent.store(home, self.bundle.encode())
        models = (name for name in (*self._models, *self.outline.models) if not (self.path.parent / name).is_dir())
        relative = os.path.relpath(self.path.absolute(), folder.absolute())
        section: dict[str, Any] = {
            "file": self.path.name if self._is_generated or relative.startswith("..") else relative,  # no local paths
            "hash": self.hash,
            "bundled": self.bundle.is_archive,
            "files": sorted({os.path.relpath(file, self.path.parent) for file in self._files}),
            "functions": list(self.weights),
            "weights": list(self.weights.values()),
            "format": "chat" if is_chat or self.outline.reads_messages else "text",
            "packages": list(self.outline.packages),
            "models": [pin(name.removeprefix("hf:")) for name in dict.fromkeys(models)],
        }
        named = ", ".join(f"{name} (weight {weight:g})" for name, weight in self.weights.items())
        form = "lists of messages" if section["format"] == "chat" else "strings"
        reporter.note(f"Reward functions: {named}. They get completions as {form}.")
        for warning in self._warnings(settings):
            reporter.warn(warning)
        return {key: value for key, value in section.items() if value}

    def _warnings(self, settings: config.RewardSection) -> Iterator[str]:
        """Yield what would otherwise be left out silently."""
        name = self.path.name
        if missing := consent.missing_packages(self.outline.packages):
            yield f"Learners must install what {name} imports; missing here: {', '.join(missing)}"
        if self.outline.passed_over and not self._is_chosen:
            option = f"--reward {shlex.quote(name)}:F,G"
            yield f"Not taken as rewards: {', '.join(self.outline.passed_over)}. To choose by name: {option}"
        if left_out := self._gathered.left_out:
            yield (
                f"Learners won't have these files: {', '.join(left_out[:10])}. If the code reads one, use a relative path, "
                "and name it with --reward-files (in Python: reward_files)"
            )
        if unlisted := sorted(set(self.outline.variables) - {*HARMLESS, "HOME", "TMPDIR", *settings.secrets}):
            yield (
                f"{name} reads the environment variables {', '.join(unlisted)}. It gets them only from learners that list "
                "them in the setting reward.secrets; a judge also needs reward.network"
            )
        if words_of(self.source) & {"log_metric", "log_extra"}:
            yield "log_metric and log_extra record nothing here. For a curve, add a function with the weight 0"


def _with_agent(found: Outline, agent: str, files: Mapping[str, bytes]) -> Outline:
    """An agent's first parameter and `prompt` need no column, and `model.client()` imports a package for it."""
    columns = tuple(name for name in found.required.get(agent, ())[1:] if name != "prompt")
    uses_client = any(re.search(rb"\.client\((\)|sync=)", text) for name, text in files.items() if name.endswith(".py"))
    packages = sorted({*found.packages, "openai"}) if uses_client else found.packages
    return replace(found, required=found.required | {agent: columns}, packages=tuple(packages))


def split_choice(choice: str) -> tuple[Path, str] | None:
    """Split FILE.py[:NAMES]. Returns None for anything else."""
    parts = re.fullmatch(r"(.*?\.py)(?::(.*))?", choice, re.IGNORECASE)
    return (Path(parts[1]).expanduser(), parts[2] or "") if parts else None


def renew_reward(
    home: Home, recipe: Recipe, folder: Path, document: TOMLDocument, reporter: Reporter, *, is_dry: bool
) -> None:
    """Update the document's [reward] if the reward file in `folder`, or a file of its bundle, was edited."""
    reward = recipe.reward
    if not (folder / reward.file).is_file():
        return
    files = [(folder / reward.file).parent / name for name in reward.files]
    file = RewardFile(
        f"{folder / reward.file}:{','.join(reward.functions)}",
        models=reward.models,
        files=files,
        tool_names=[recipe.tools.environment_name],
        agent=recipe.tools.agent,
    )
    section: Any = document["reward"]
    if is_dry:
        section["hash"] = file.hash
    elif file.hash != reward.hash:
        file.weights = dict(zip(reward.functions, reward.all_weights, strict=True))
        renewed = file.section(home, folder, reward.format == "chat", reporter)
        renewed["models"] = list(
            {name.partition("@")[0]: name for name in reversed(renewed.get("models", ()))}.values()
        )
        for name in ("hash", "bundled", "format", "packages", "models"):
            if renewed.get(name):
                section[name] = renewed[name]
            else:
                section.pop(name, None)


def _chosen(file_outline: Outline, names: str, file_name: str) -> dict[str, float]:
    chosen = dict.fromkeys(() if names.strip() else file_outline.functions, 1.0)
    for item in filter(str.strip, names.split(",")):
        name, _, weight = (part.strip() for part in item.partition("="))
        if name not in file_outline.names:
            raise ConfigError(
                f"{file_name} has no function {name!r}; it has {', '.join(file_outline.functions) or 'none'}"
            )
        chosen[name] = _weight(weight or "1")
    if not chosen:
        raise ConfigError(
            f"{file_name} has no public function with a parameter `completions`. Write one like def correct(prompts, "
            f"completions, **columns), or name an imported one: {file_name}:NAME"
        )
    return chosen


def _weight(text: str) -> float:
    try:
        if math.isfinite(weight := float(text)):
            return weight
    except ValueError:
        pass
    raise ConfigError(f"the weight {text!r} is not a number; write it like 0.5")

"""Translate a config of TRL or peft into a recipe's settings, by the table in `recipe/trl_settings.py`."""

import dataclasses
import math
import os
import re
from collections.abc import Mapping, Sequence
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import BaseModel, NonNegativeFloat, PositiveInt, ValidationError

from p2prl.data.encoding import read_small
from p2prl.errors import ConfigError
from p2prl.recipe.sections import ALL_LINEAR
from p2prl.recipe.trl_settings import COUNTERPARTS
from p2prl.runtime.toml_model import explain

MAX_DEPTH = 32
MAX_VALUES = 10_000
_ROWS = {name: row for row in COUNTERPARTS for name in row.names.split()}
_AS_THEY_ARE = (
    "learning_rate weight_decay max_grad_norm gradient_checkpointing num_generations max_completion_length temperature "
    "beta mask_truncated_completions reward_weights system_prompt"
).split()
_OF_MODEL_CONFIG = {"lora_r": "r", "lora_target_modules": "target_modules", "lora_modules_to_save": "modules_to_save"}
_OBJECTIVES = ("grpo", "dr_grpo", "dapo", "cispo", "vespo")
_OURS_BY_DEFAULT = ("loss_type", "importance_sampling_level", "epsilon", "eval_strategy")
_SELECTING_THE_LOSS = "loss_type importance_sampling_level epsilon epsilon_high"
_SCALES = {"group": "group", "true": "group", "none": "raw", "false": "raw"}
_VESPO_OPTIONS = {
    "vespo_k_pos": "power_positive",
    "vespo_lambda_pos": "decay_positive",
    "vespo_k_neg": "power_negative",
    "vespo_lambda_neg": "decay_negative",
}
_CISPO_CAP = 5.0
_FILLERS = frozenset({"reward", "rewards", "func", "function", "fn", "get"})
_DERIVED = "bf16 debug peft_type peft_version base_model_name_or_path".split()


class _Inputs(BaseModel, allow_inf_nan=False):
    """The values that go through a formula, with the defaults of TRL."""

    max_steps: int = -1
    num_train_epochs: float | None = None
    warmup_steps: NonNegativeFloat = 0
    warmup_ratio: NonNegativeFloat = 0
    lr_scheduler_type: str = ""
    eval_steps: NonNegativeFloat = 0
    eval_strategy: bool | str = ""  # YAML reads a bare `no` as false
    per_device_train_batch_size: PositiveInt = 8
    gradient_accumulation_steps: PositiveInt = 1
    num_generations: PositiveInt = 8
    optim: str = ""
    adam_beta1: float = 0.9
    adam_beta2: float = 0.999
    bf16: bool = False
    max_tool_calling_iterations: int = 0
    chat_template_kwargs: dict[str, Any] = {}
    loss_type: str = "dapo"
    importance_sampling_level: str = "token"
    epsilon: float = 0.2
    epsilon_high: float | None = None
    use_peft: bool = False
    r: PositiveInt = 16
    lora_alpha: float = 32
    use_rslora: bool = False
    target_modules: list[str] | str = ""


class Translation(NamedTuple):
    settings: dict[str, Any]
    epochs: float | None
    left_out: list[str]

    @property
    def report(self) -> list[str]:
        """The names that are not applied, on one line for each reason. Values are not shown, since one may be a token."""
        names: dict[str, list[str]] = {}
        for name in self.left_out:
            names.setdefault(_ROWS[name].note if name in _ROWS else "", []).append(name)
        return [f"  {', '.join(each)}: {note or 'p2prl has no such setting.'}" for note, each in names.items()]


def read_config(config: Any) -> dict[str, Any]:
    """Return the values of a YAML or JSON file, a dict, or an object like a `GRPOConfig` or a `LoraConfig`."""
    if isinstance(config, str | os.PathLike):
        config = _read_file(Path(config).expanduser())
    elif dataclasses.is_dataclass(config):
        config = _read_object(config)
    if not isinstance(config, Mapping):
        raise ConfigError(f"a {type(config).__name__} is not a config of TRL. Pass a GRPOConfig, a dict or a YAML file")
    return {_OF_MODEL_CONFIG.get(name, str(name)): value for name, value in config.items() if value is not None}


def _read_file(path: Path) -> dict[str, Any]:
    import yaml

    try:
        text = read_small(path)
        depth = 0
        for number, event in enumerate(yaml.parse(text, yaml.SafeLoader)):
            depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            if depth > MAX_DEPTH or number > MAX_VALUES:
                raise ConfigError(
                    f"{path} is nested over {MAX_DEPTH} deep, or has over {MAX_VALUES:,} values; shorten it"
                )
        _check_aliases(yaml.compose(text, yaml.SafeLoader), path)
        values = yaml.safe_load(text)
    except (OSError, ValueError, yaml.YAMLError) as error:
        raise ConfigError(f"can't read {path}: {error}. Name a YAML file in UTF-8") from None
    if not isinstance(values, dict) or _ROWS.keys().isdisjoint(values):
        raise ConfigError(f"{path} has no setting of TRL at its top level. Write lines like `learning_rate: 5.0e-6`")
    return values


def _check_aliases(root: Any, path: Path) -> None:
    """A few aliases can stand for millions of values, or for a list within itself."""
    pending = [root]
    for _ in range(MAX_VALUES):
        if not pending:
            return
        node = pending.pop()
        inner = node if isinstance(node, tuple) else getattr(node, "value", "")
        pending += () if isinstance(inner, str) else inner
    raise ConfigError(f"{path} has over {MAX_VALUES:,} values with its aliases; shorten it")


def _read_object(config: Any) -> dict[str, Any]:
    """An object doesn't tell what its user wrote, so its defaults count too wherever they have a counterpart."""
    values = {}
    for field in dataclasses.fields(config):
        name = field.name
        value = getattr(config, name, None)
        value = value.value if isinstance(value, Enum) else value
        is_default = value == field.default or (not value and field.default in (None, "none", dataclasses.MISSING))
        is_wanted = name in (*_AS_THEY_ARE, *_Inputs.model_fields) and name not in _OURS_BY_DEFAULT
        is_derived = name in _DERIVED
        if name in ("generation_batch_size", "steps_per_generation"):
            is_derived = getattr(config, "steps_per_generation", None) == config.gradient_accumulation_steps
        if (is_wanted or not is_default) and not is_derived and not dataclasses.is_dataclass(value):
            values[name] = value
    return values


def translate(config: Mapping[str, Any], last_version: int = 0, objective: object = None) -> Translation:
    """`last_version`: the end of the run, of which warm-up and decay are shares; 0 while it is unknown. Pure.

    If the founder names another `objective` than the config's, the settings of the loss are left out.
    """
    try:
        given = _Inputs.model_validate(config)
    except ValidationError as error:
        raise ConfigError(f"TRL's config: {explain(error, _Inputs)}. Correct that value") from None
    settings: dict[str, Any] = {}
    used = {"max_steps", "num_train_epochs", "use_peft", "task_type", "bf16", "use_rslora"}

    def put(names: str, value: object, key: str = "") -> None:
        """Set the counterpart, if the config has one of these names."""
        if not config.keys().isdisjoint(names.split()):
            settings[key or _ROWS[names.split()[0]].setting.partition("=")[0]] = value
            used.update(names.split())

    def put_steps(names: str, number: float) -> None:
        is_share = 0 < number < 1
        if last_version or not is_share:
            put(names, math.ceil(number * last_version if is_share else number))

    for name in _AS_THEY_ARE:
        put(name, config.get(name))
    num_completions = given.per_device_train_batch_size * given.gradient_accumulation_steps
    put("per_device_train_batch_size gradient_accumulation_steps", math.ceil(num_completions / given.num_generations))
    put("adam_beta1 adam_beta2", [given.adam_beta1, given.adam_beta2])
    put("max_tool_calling_iterations", given.max_tool_calling_iterations + 1)
    for name, value in given.chat_template_kwargs.items():
        put("chat_template_kwargs", value, f"model.template_options.{name}")
    if "adamw" in given.optim:
        put("optim", "schedule_free" if "schedule_free" in given.optim else "adamw")
    if given.bf16:
        put("bf16", "bfloat16")

    if given.max_steps > 0:
        put("max_steps", given.max_steps)
    put_steps("warmup_steps warmup_ratio", given.warmup_steps or given.warmup_ratio)
    put_steps("eval_steps", given.eval_steps)
    if given.lr_scheduler_type.startswith("constant"):
        put("lr_scheduler_type", 0)
    elif given.lr_scheduler_type == "linear" and last_version:
        put("lr_scheduler_type", last_version)
    if given.eval_strategy in ("no", False):
        put("eval_strategy", 0, "eval.prompts")
    elif given.eval_strategy == "steps":
        used.add("eval_strategy")

    if names_weights(config):  # `weights_by_function` applies them.
        del settings["reward.weights"]
    if names_functions(config):
        used.add("reward_funcs")
    for names, key, value in _objective(config, given, objective):
        put(names, value, f"objective.{key}")
    if "objective.options.clip_high" not in settings:
        used.discard("epsilon_high")
    if settings.get("objective.name") == "gspo" and given.loss_type != "grpo":
        used.discard("loss_type")

    put("use_peft learning_rate", "lora" if given.use_peft else "full")  # a rate suits only one of them
    if given.use_peft:
        put("r use_peft", given.r)
        put("lora_alpha use_peft", given.lora_alpha * (math.sqrt(given.r) if given.use_rslora else 1))
        targets = given.target_modules
        if isinstance(targets, list) or targets == ALL_LINEAR or targets.isidentifier():
            names = [targets] if isinstance(targets, str) else targets
            put("target_modules", sorted({name.rpartition(".")[2] for name in names}))
    epochs = None if given.max_steps > 0 else given.num_train_epochs
    return Translation(settings, epochs, [name for name in config if name not in used])


def _objective(config: Mapping[str, Any], given: _Inputs, chosen: object) -> list[tuple[str, str, object]]:
    """Return the names of TRL, the key of [objective] and the value for each setting of the loss.

    A config that selects the loss gets all of TRL's effective values, since the defaults here are those of the papers.
    """
    # These two losses differ only across devices and micro-batches.
    name = "dapo" if given.loss_type == "bnpo" else given.loss_type
    level = given.importance_sampling_level
    high = given.epsilon_high or given.epsilon
    if level == "sequence" and chosen == "gspo":
        values = {"name": "gspo", "options.clip_low": given.epsilon, "options.clip_high": high}
        return [(_SELECTING_THE_LOSS, key, value) for key, value in values.items()]
    is_selected = chosen == name or (chosen is None and not config.keys().isdisjoint(_SELECTING_THE_LOSS.split()))
    if name not in _OBJECTIVES or not is_selected:
        return []
    scale = _SCALES.get(str(config.get("scale_rewards", "group")).lower())
    values: dict[str, object] = {"name": name, "options.scale": scale or "group"}
    if name == "cispo":  # TRL's value is the highest ratio itself.
        values |= {"options.level": level, "options.clip_high": (given.epsilon_high or _CISPO_CAP) - 1}
    elif name != "vespo":
        values |= {"options.level": level, "clip": given.epsilon, "options.clip_high": high}
    names = _SELECTING_THE_LOSS + " scale_rewards" * bool(scale)
    found = [(names, key, value) for key, value in values.items()]
    if name == "vespo":
        found += [(theirs, f"options.{ours}", config.get(theirs)) for theirs, ours in _VESPO_OPTIONS.items()]
    return found


def names_functions(config: Mapping[str, Any]) -> bool:
    return isinstance(config.get("reward_funcs"), list | tuple) and bool(config["reward_funcs"])


def names_weights(config: Mapping[str, Any]) -> bool:
    """Whether the config says which function each of its reward weights belongs to."""
    return all(isinstance(config.get(key), list | tuple) and config[key] for key in ("reward_funcs", "reward_weights"))


def weights_by_function(config: Mapping[str, Any], functions: Sequence[str]) -> dict[str, float]:
    """Return the `functions` that the config's `reward_funcs` mean, with their weights. Raises ConfigError.

    Scripts often look short names up in a table, such as "format" for format_reward, so names are compared by their words.
    """
    names = [str(name) for name in config["reward_funcs"]]
    try:
        weights = dict(zip(names, map(float, config.get("reward_weights") or [1] * len(names)), strict=True))
    except TypeError, ValueError:
        raise ConfigError("TRL's config needs one number in reward_weights for each of its reward_funcs") from None
    are_equal = len(set(weights.values())) == 1
    found: dict[str, float] = {}
    for matches in (
        lambda name, function: name.rpartition(".")[2] == function,
        lambda name, function: _words(name) == _words(function),
        lambda name, function: _words(name) < _words(function),
    ):
        for name in list(weights):
            candidates = [function for function in functions if function not in found and matches(name, function)]
            if len(candidates) == 1 and sum(matches(other, candidates[0]) for other in weights) == 1:
                found[candidates[0]] = weights.pop(name)
    others = [function for function in functions if function not in found]
    if len(others) == len(weights) and are_equal:  # Their order makes no difference.
        found |= dict(zip(others, weights.values(), strict=True))
    elif weights:
        raise ConfigError(
            f"TRL's reward_funcs has {', '.join(weights)}, and it is unclear which of the functions {', '.join(functions)} "
            "that means. Write the functions' own names there, or give the weights in this order as an option"
        )
    return {function: found[function] for function in functions if function in found}


def _words(name: str) -> set[str]:
    words = set(re.findall(r"[^\W_]+", name.rpartition(".")[2].lower()))
    return words - _FILLERS or words

"""The data sets of reasoning-gym as environments: `reasoning_gym:NAME`.

Beside a data set's own parameters, `score = "last_integer"` compares the completion's last integer with the reference
instead of using the data set's score, `extract` names the part that counts, and `template` is text around `{question}`.
Only the text after a model's thoughts is graded. Stored recipes may have the parameter `revision`, which has no effect.

Each index has its own seed. A tenth of the questions, chosen by their text, is held out: indices from `HELD_OUT_FROM`
on sample again until they find one of those, lower indices until they find another, at most `_MAX_TRIES` times. So a data
set with a single question is not split.
"""

import dataclasses
import datetime
import enum
import random
import re
import sys
import types
from collections.abc import Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NoReturn, Union, get_args, get_origin, get_type_hints

from p2prl.data.extract import MISSING, checked_rule, extract, wrap
from p2prl.data.split import held_out
from p2prl.environments.graders.text import UNFINISHED, after_reasoning
from p2prl.environments.protocol import HELD_OUT_FROM, checked_revision, package_version, refuse_unknown
from p2prl.errors import ConfigError
from p2prl.runtime.program import install_command
from p2prl.runtime.text import nearest, quote

_MAX_TRIES = 64
_SCORES = ("dataset", "last_integer")
_DEFAULTS = {"score": "dataset", "extract": "all", "template": "", "revision": 1}  # of our own parameters
_FROM_INDEX = ("seed", "size")  # parameters of the data sets that no recipe sets
_NUMBER = re.compile(r"(?:(?<![0-9)\]A-Za-z])-)?[0-9]+(?:\.[0-9]+)?")
_MAX_INTEGER_CHARACTERS = 100
# Their constructors take a tenth of a second or more and don't use the seed: one instance gets each seed in turn.
_RESEEDED = frozenset(
    ("arc_agi", "figlet_font", "group_anagrams", "rush_hour", "sentence_reordering", "spell_backward", "word_ladder")
)
# In version 0.1.25 these give other prompts or rewards on another Python.
UNSAFE = {
    "codeio": "runs snippets of its own, which differ between versions of Python and numpy",
    "knight_swap": "was seen to differ between versions of Python",
}


class ReasoningGym:
    """Implements `protocol.Environment` and `protocol.Answered`."""

    num_prompts: int | None = None
    skips_thoughts = True

    def __init__(self, dataset: str, params: Mapping[str, Any], options: Mapping[str, Any]) -> None:
        """`params` have the data set's own types; `options` are score, extract and template."""
        self.name = f"reasoning_gym:{dataset}"
        self.version = package_version("reasoning-gym")
        names = (dataset, *(part.name for part in params.get("datasets", ()) if dataset == "composite"))
        self.unsafe = "; ".join(f"{name}: {UNSAFE[name]}" for name in names if name in UNSAFE)
        self._dataset = dataset
        self._params = dict(params)
        self._score = options["score"]
        self._extract = options["extract"]
        self._template = options["template"]
        self._reseeded: Any = None  # the one instance, for a data set in _RESEEDED
        self._sampled = lru_cache(maxsize=256)(self._sample)  # a group's completions share one question

    def _seeded(self, seed: int) -> Any:
        import reasoning_gym

        dataset = self._reseeded or reasoning_gym.create_dataset(self._dataset, seed=seed, size=1, **self._params)
        if self._dataset in _RESEEDED:
            self._reseeded = dataset
            dataset.seed = seed
        return dataset

    def _sample(self, index: int) -> tuple[Any, dict[str, Any]]:
        import numpy

        attempt = 0
        while True:
            # 31 bits: some data sets hand the seed to numpy.
            seed = int.from_bytes(blake2b(b"%d:%d" % (index, attempt), digest_size=4).digest()) >> 1
            random.seed(seed)  # some data sets use the global generators
            numpy.random.seed(seed)
            data = self._seeded(seed)
            entry = data[0]
            attempt += 1
            if held_out(entry["question"]) == (index >= HELD_OUT_FROM) or attempt == _MAX_TRIES:
                return data, entry

    def prompt(self, index: int) -> str:
        question = self._sampled(index)[1]["question"]
        return self._template.replace("{question}", question) if self._template else question

    def answer(self, index: int) -> str | None:
        expected = self._sampled(index)[1]["answer"]
        return None if expected is None else wrap(self._extract, str(expected))

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        data, entry = self._sampled(index)
        final = after_reasoning(answer)
        if final is None:
            return 0.0, UNFINISHED
        final = final if final == answer else final.strip()
        extracted = final if self._extract == "all" else extract(self._extract, final)
        if extracted is None:
            return 0.0, MISSING[self._extract]
        if self._score == "last_integer":
            actual = last_integer(extracted)
            expected = last_integer(str(entry["answer"]))
            if actual is None:
                return 0.0, "no integer in the answer"
            return (
                (1.0, "right") if actual == expected else (0.0, f"expected {expected}, last integer is {actual}"[:200])
            )
        return float(data.score_answer(extracted, entry)), "the data set's own score"


def last_integer(text: str) -> int | None:
    """Return the text's last number if it is whole. A minus after an operand does not count: 8-3 ends in 3."""
    matches = _NUMBER.findall(text.replace("\u2212", "-"))
    if not matches or len(matches[-1]) > _MAX_INTEGER_CHARACTERS:
        return None
    whole, _, fraction = matches[-1].partition(".")
    return None if fraction.strip("0") else int(whole)


def entries(folders: Sequence[Path]) -> list[tuple[str, str, str]]:
    if not (version := package_version("reasoning-gym")):
        return []
    about = {"composite": "several data sets at once; needs the parameter datasets"} | UNSAFE
    return [(name, version, about.get(name, "")) for name in sorted(_datasets())]


def _datasets() -> Mapping[str, Any]:
    """Import reasoning-gym, also without pycosat: that needs a C compiler, and only zebra_puzzles calls it."""
    if "pycosat" not in sys.modules and find_spec("pycosat") is None:
        sys.modules["pycosat"] = _WithoutPycosat("pycosat")
    from reasoning_gym.factory import DATASETS

    return DATASETS


class _WithoutPycosat(types.ModuleType):
    def itersolve(self, clauses: object) -> NoReturn:
        raise ConfigError(f"zebra_puzzles needs the package pycosat; install it with: {install_command('puzzles')}")


def parameters(name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
    config = _config(name)
    defaults = None if name == "composite" else config()
    names = sorted({field.name for field in dataclasses.fields(config)} - set(_FROM_INDEX))
    return {key: getattr(defaults, key, None) for key in names} | _DEFAULTS


def load(name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> ReasoningGym:
    owner = f"environment reasoning_gym:{name}"
    refuse_unknown(params, parameters(name, params), owner)
    dataset_params = {key: value for key, value in params.items() if key not in _DEFAULTS}
    options = _own_params({**_DEFAULTS, **params}, owner)
    try:
        converted = _converted(_config(name), dataset_params, owner)
        for part in converted.get("datasets", ()) if name == "composite" else ():
            part.config = _converted(_config(part.name), part.config, f"{owner}, {part.name}")
        environment = ReasoningGym(name, converted, options)
        environment.prompt(0)
    except ConfigError:
        raise
    except (AssertionError, ValueError, TypeError, KeyError, AttributeError) as error:
        reason = str(error)[:200] or type(error).__name__
        raise ConfigError(
            f"{owner} can't be made from {quote(dataset_params)}: {reason}; correct its parameters"
        ) from error
    return environment


def _config(name: str) -> Any:
    try:
        datasets = _datasets()
    except ImportError as error:
        raise ConfigError(
            f"reasoning_gym:{name} needs the package reasoning-gym; install it with: {install_command('tasks')}"
        ) from error
    if name not in datasets:
        raise ConfigError(f"reasoning-gym has no data set {name!r}; did you mean {nearest(name, datasets)!r}?")
    return datasets[name][1]


def _own_params(params: Mapping[str, Any], owner: str) -> dict[str, Any]:
    score = params["score"]
    template = params["template"]
    if score not in _SCORES:
        raise ConfigError(f"{owner}: score = {score!r} is unknown; use one of {', '.join(_SCORES)}")
    if not isinstance(template, str) or (template and template.count("{question}") != 1):
        raise ConfigError(f"{owner}: template = {template!r} is not text with {{question}} in it once; change it")
    return {
        "score": score,
        "extract": checked_rule(params["extract"], owner),
        "template": template,
        "revision": checked_revision(params["revision"], owner),
    }


def _converted(config: Any, params: Mapping[str, object], owner: str) -> dict[str, Any]:
    """Convert values as TOML has them to the types of a data set's configuration.

    Lists become tuples, texts dates, times and enumerations, and tables nested classes (`board_format_opts`,
    `datasets`). Raises ConfigError for an unknown parameter, or a value that does not fit its type.
    """
    hints = get_type_hints(config)
    refuse_unknown(params, hints.keys() - set(_FROM_INDEX), owner)
    converted = {}
    for key, value in params.items():
        try:
            converted[key] = _convert(hints[key], value, f"{owner}, {key}")
        except (ValueError, TypeError, KeyError) as error:
            if isinstance(error, ConfigError):
                raise
            kind = hints[key].__name__ if isinstance(hints[key], type) else hints[key]
            raise ConfigError(f"{owner}: {key} = {value!r} is not a valid {kind}; change it") from error
    return converted


def _convert(kind: Any, value: Any, owner: str) -> Any:
    origin = get_origin(kind)
    inner = get_args(kind)
    if origin in (Union, types.UnionType):
        return _convert(next(choice for choice in inner if choice is not type(None)), value, owner)
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        return kind(**_converted(kind, dict(value), owner))
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return kind[value] if value in kind.__members__ else kind(value)
    if kind in (datetime.date, datetime.time):
        return kind.fromisoformat(value)
    if isinstance(value, list):
        inside = inner[0] if inner and origin is not tuple else tuple
        items = [_convert(inside, item, owner) for item in value]
        return tuple(items) if tuple in (kind, origin) else items
    return value

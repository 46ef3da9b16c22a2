"""The model card of an exported version: what it is, how it was trained, how to use it. No torch, no files.

Data from peers (the numbers in manifests, and the recipe's text) can't inject markup. Non-finite numbers are omitted, the
recipe's code fence is longer than any inside it, and control characters are escaped.
"""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

import msgspec

from p2prl.models.chat.char_tokenizer import ALPHABET
from p2prl.records import Manifest, Version
from p2prl.runtime.identity import name_of_digest
from p2prl.runtime.text import escape
from p2prl.step_records import DEMONSTRATIONS

NUM_SPANS = 20
MAX_WORKERS = 200
# A source alone or in quotes, and its folders up to the last one that a name follows.
_LOCAL_PATH = re.compile(r"""((?:^|")(?:folder|dataset):)[^"\n]*/(?=[^/@"])|('(?:folder|dataset):)[^'\n]*/(?=[^/@'])""")
BAR = 20  # characters, for a reward of 1


class Span(msgspec.Struct, frozen=True):
    """Consecutive versions. `reward`: mean over their completions; `eval_reward`: of the last one that was evaluated."""

    first: int
    last: int
    num_groups: int
    num_answers: int  # completions
    reward: float | None
    eval_reward: float | None
    until: float | None  # unix seconds, the learner's clock


class Training(msgspec.Struct, frozen=True):
    """A version's training history. `learners`: peer ids with their numbers of steps, in descending order."""

    swarm: str  # hex
    version: str
    term: int  # the election term of the learner that published it
    step: int
    state_hash: str  # hex
    recipe_name: str
    recipe_text: str
    environment: str
    objective: str
    source: str
    num_groups: int
    num_answers: int  # completions
    learners: tuple[tuple[str, int], ...]
    makers: tuple[tuple[str, int], ...]  # workers, each with its number of groups
    spans: tuple[Span, ...]
    eval_reward: float | None = None  # of this very version, on held-out tasks
    eval_base: float | None = None  # of the version `since`
    changes: tuple[tuple[int, str, tuple[str, ...]], ...] = ()  # per recipe change: first step, swarm, changed settings
    since: int = 0  # the version at which rewards or data last changed; earlier rewards can't be compared
    prompts: str = ""  # how they were given to the model
    functions: dict[str, tuple[float, float | None]] = {}  # `eval_reward` and `eval_base` of each reward function
    warm_start: int = 0  # the version that supervised training made; 0: none
    demonstrations: str = ""  # their hash
    eval_warm_start: float | None = None


class ExportInfo(msgspec.Struct, frozen=True):
    """The exported folder. `kind`: whole, merged or adapter; `licence` of the base model, "" when unknown."""

    kind: str
    weights_hash: str  # hex, of the folder's model as p2prl hashes it; the version's own where kind is whole
    licence: str
    has_char_tokenizer: bool
    software: str
    num_averaged: int = 1  # versions
    base: str = "BASE"  # that an adapter names
    base_revision: str = ""
    has_modelfile: bool = False
    prompt_code: str = ""
    has_images: bool = False
    ollama_advice: tuple[str, ...] = ()


def training_summary(
    version: Version, chain: Sequence[Manifest], scores: Mapping[int, float], since: int = 0, **recipe: str
) -> Training:
    """`chain`: the known manifests from the first step to the version. `scores`: held-out rewards by step.

    `recipe`: fields that come from the recipe.
    """
    steps = Counter(manifest.learner for manifest in chain)
    trained = [manifest for manifest in chain if DEMONSTRATIONS not in manifest.metrics]  # A warm start uses no group.
    workers = Counter(tag for manifest in trained for tag in manifest.workers)  # short hashes of peer ids
    comparable = [manifest for manifest in trained if manifest.version.step > since]
    size = max(1, math.ceil(len(comparable) / NUM_SPANS))
    return Training(
        version=str(version),
        term=version.term,
        step=version.step,
        state_hash=version.hash.hex(),
        num_groups=_num_groups(chain) - sum(len(each.group_ids) for each in chain if DEMONSTRATIONS in each.metrics),
        num_answers=sum(sum(manifest.group_sizes) for manifest in trained),
        learners=tuple(sorted(steps.items(), key=lambda item: (-item[1], item[0]))),
        makers=tuple((name_of_digest(tag), number) for tag, number in workers.most_common(MAX_WORKERS)),
        spans=tuple(_span(comparable[begin : begin + size], scores) for begin in range(0, len(comparable), size)),
        eval_reward=scores.get(version.step),
        eval_base=scores.get(since),
        since=since,
        changes=(),
        functions={},
        warm_start=0,
        eval_warm_start=None,
        **{name: without_local_paths(text) for name, text in recipe.items()},
    )


def without_local_paths(text: str) -> str:
    """Keep only the name of each model folder and data file that a source or a recipe's text names."""
    return _LOCAL_PATH.sub(r"\1\2", text)


def _num_groups(chain: Sequence[Manifest]) -> int:
    """Count the groups across recipe changes. Each new recipe restarts the count, at a manifest without a parent."""
    lasts = [before for before, after in pairwise(chain) if not any(after.parent_id)]
    return sum(manifest.num_groups for manifest in (*lasts, *chain[-1:]))


def _span(manifests: Sequence[Manifest], scores: Mapping[int, float]) -> Span:
    pairs = [pair for manifest in manifests for pair in zip(manifest.group_rewards, manifest.group_sizes, strict=False)]
    num_answers = sum(completions for _, completions in pairs)
    total = math.fsum(reward * completions for reward, completions in pairs if math.isfinite(reward))
    evaluated_steps = [manifest.version.step for manifest in manifests if manifest.version.step in scores]
    return Span(
        first=manifests[0].version.step,
        last=manifests[-1].version.step,
        num_groups=sum(len(manifest.group_ids) for manifest in manifests),
        num_answers=num_answers,
        reward=_finite(total / num_answers) if num_answers else None,
        eval_reward=scores[evaluated_steps[-1]] if evaluated_steps else None,
        until=_finite(manifests[-1].published_at),
    )


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None


def card(training: Training, facts: ExportInfo) -> str:
    """Fill in the template card.md."""
    from jinja2 import Environment

    environment = Environment(trim_blocks=True, keep_trailing_newline=True)
    environment.filters |= {"one_line": _one_line, "date": _date, "figure": _figure, "bar": _bar}
    longest = max((len(run) for run in re.findall(r"`+", training.recipe_text)), default=0)
    template = environment.from_string(Path(__file__).with_name("card.md").read_text("utf-8"))
    page = template.render(training=training, facts=facts, alphabet=ALPHABET, fence="`" * max(3, longest + 1))
    return escape(page, keep="\n\t")  # people read it in a terminal, too


def _figure(value: float | None) -> str:
    return "" if value is None else f"{value:.4f}"


def _bar(value: float | None) -> str:
    return "█" * round(BAR * min(1.0, max(0.0, value or 0.0)))


def _date(at: float | None) -> str:
    try:
        return "" if at is None else datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M UTC")
    except ValueError, OverflowError, OSError:  # a learner's clock may say anything
        return ""


def _one_line(text: str) -> str:
    """Remove what would end a table cell or a code span."""
    return re.sub(r"[`|\s]+", " ", text).strip()

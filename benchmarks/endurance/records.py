"""What an endurance run writes: the lines of its journal, and its result."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec

Disturbance = Literal["leader killed", "friends leave", "friends return"]
STALE_AGE = 16


class Trained(msgspec.Struct, frozen=True, tag=True):
    """The staleness of each group of a step. If a step was made twice, the later line counts."""

    version: int
    ages: list[int]


class Event(msgspec.Struct, frozen=True, tag=True):
    version: int
    minute: float  # Minutes count only while the swarm runs.
    what: Disturbance | Literal["start", "stop", "warning", "head fell"]
    detail: str = ""


class Usage(msgspec.Struct, frozen=True, tag=True):
    version: int
    minute: float
    leader: str
    memory_mb: dict[str, dict[str, int]]  # The resident memory, by node and process.


Entry = Trained | Event | Usage


class Score(msgspec.Struct, frozen=True):
    greedy: float
    by_label: dict[str, float]


class Result(msgspec.Struct, frozen=True):
    task: str
    settings: dict[str, Any]
    delay: int
    groups_by_age: dict[int, int]
    scores: dict[int, Score]
    sampled: float  # This is the last version's reward when it samples.
    validation: dict[int, float]  # The nodes' own scores are frequent enough to show a short setback.
    curves: dict[str, list[float]]  # Each value is a mean over several versions, and "step" has their numbers.
    events: list[Event]
    usage: list[Usage]
    steps: dict[str, list[float | None]] = {}  # These columns have a value for every step.


def groups_by_age(journal: Sequence[Entry]) -> Counter[int]:
    ages = {entry.version: entry.ages for entry in journal if isinstance(entry, Trained)}
    return Counter(sorted(age for of_step in ages.values() for age in of_step))


def stale_share(by_age: Mapping[int, int]) -> float:
    return sum(num for age, num in by_age.items() if age >= STALE_AGE) / max(1, sum(by_age.values()))

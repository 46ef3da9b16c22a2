"""What an endurance run writes: the lines of its journal, and its result."""

from typing import Any, Literal

import msgspec

Disturbance = Literal["leader killed", "friends leave", "friends return"]


class Trained(msgspec.Struct, frozen=True, tag=True):
    """The staleness of each group of a step. If a step was made twice, the later line counts."""

    version: int
    ages: list[int]


class Event(msgspec.Struct, frozen=True, tag=True):
    version: int
    minute: float  # Minutes count only while the swarm runs.
    what: Disturbance | Literal["start", "stop", "warning"]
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
    groups_by_age: dict[int, int]
    scores: dict[int, Score]
    sampled: float  # The last version's reward with one sampled completion for each test row.
    curves: dict[str, list[float]]  # Each value is a mean over several versions, and "step" has their numbers.
    events: list[Event]
    usage: list[Usage]

    def share_from_age(self, age: int) -> float:
        return sum(num for each, num in self.groups_by_age.items() if each >= age) / sum(self.groups_by_age.values())

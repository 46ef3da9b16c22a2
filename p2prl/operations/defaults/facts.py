"""What the rules of `resolve.py` know about a request, its model, its data and this machine."""

from dataclasses import dataclass
from typing import NamedTuple, Protocol

from p2prl.founder_code.agents.habits import Habits
from p2prl.models.shape import Shape
from p2prl.operations.defaults.gpus import GpuChoice
from p2prl.planning.machine import Hardware
from p2prl.recipe import Recipe


class Demonstrated(NamedTuple):
    """The tokens in the longest replies and in the longest prompt of the demonstrations."""

    replies: list[int]
    prompt: int
    model_can_think: bool


class Lookups(Protocol):
    """Facts that cost a child process or a connection, and are therefore read only if a rule needs them."""

    def shape(self, source: str) -> Shape: ...
    def machine(self) -> Hardware | None: ...  # None leaves the kind of training as it is.
    def num_rows(self, recipe: Recipe) -> int | None: ...  # of a single data set
    def held_out_size(self, recipe: Recipe) -> tuple[int, float] | None: ...  # test rows, and characters in a prompt
    def demonstrated(self, recipe: Recipe) -> Demonstrated | None: ...
    def reads_trainer_state(self, recipe: Recipe) -> bool: ...
    def scores_one_by_one(self, recipe: Recipe) -> bool: ...


class KnownShape:
    """Implements `Lookups` for a plan, which has a model's shape but neither data nor a machine."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape

    def shape(self, source: str) -> Shape:
        return self._shape

    def machine(self) -> None:
        return None

    def num_rows(self, recipe: Recipe) -> None:
        return None

    held_out_size = demonstrated = num_rows

    def reads_trainer_state(self, recipe: Recipe) -> bool:
        return False

    scores_one_by_one = reads_trainer_state


@dataclass(frozen=True, kw_only=True)
class Facts:
    lookups: Lookups
    label: str  # Errors call the recipe by this.
    source: str  # the model as the founder has named it, or else the origin's
    is_fresh: bool = False  # The recipe inherits no way of training, so it gets all defaults.
    names_model: bool = False
    names_origin: bool = False
    edited: Recipe | None = None  # for a successor: the recipe that it is made of, before the options
    # The task.
    has_task: bool = False  # Otherwise the recipe keeps its origin's.
    has_own_data: bool = False  # The task is a data set, for which no other recipe has chosen the lengths.
    has_tools: bool = False
    agent: Habits | None = None  # of an agent that is new
    has_stored_code: bool = True  # A dry run stores no new code.
    # The run.
    epochs: float | None = None
    first_step: int = 0
    cards: list[GpuChoice] | None = None

"""The global random generators of the reward process, which all its groups of episodes share."""

import contextlib
import random
import sys
from collections.abc import Callable, Iterator
from typing import Any


def seed_generators(seed: int) -> None:
    random.seed(seed)
    if numpy := sys.modules.get("numpy"):
        numpy.random.seed(seed % 2**32)


@contextlib.contextmanager
def own_draws(states: list[Any]) -> Iterator[None]:
    """Let a group's random numbers go on where they stopped, whichever groups were served in between. Updates `states`."""
    for (_, set_state), state in zip(_generators(), states, strict=False):
        set_state(state)
    yield
    states[:] = [get_state() for get_state, _ in _generators()]


def _generators() -> list[tuple[Callable[[], Any], Callable[[Any], None]]]:
    """Return the functions that get and set the state of each global random generator."""
    numpy = sys.modules.get("numpy.random")
    return [(random.getstate, random.setstate), *([(numpy.get_state, numpy.set_state)] if numpy else [])]

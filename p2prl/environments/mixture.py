"""Combine several environments into one, sampled by weight.

The member is chosen by a hash of the prompt index, so all nodes agree. A held-out index stays held out in the member.
"""

from bisect import bisect_right
from collections.abc import Sequence
from hashlib import blake2b
from itertools import accumulate

from p2prl.environments.protocol import HELD_OUT_FROM, SET_SIZE, SETS_FROM, Conversing, Environment

_MAX_VERSION_CHARACTERS = 128  # the limit of `records.Name`, in which rollout groups carry it


class Mixture:
    """Implements `protocol.Environment`."""

    name = "mixture"  # is `recipe.MIXTURE`; importing that would double the time in which a process starts
    num_prompts: int | None = None

    def __init__(
        self, members: Sequence[Environment], weights: Sequence[float], sets: Sequence[Environment] = ()
    ) -> None:
        """`sets` are only evaluated on, at indices from `SETS_FROM` on."""
        self.members = tuple(members)
        self.sets = tuple(sets)
        self._bounds = list(accumulate(weights))
        text = "+".join(sorted({member.version for member in members}))
        digest = blake2b(text.encode(), digest_size=16).hexdigest()
        self.version = text if len(text) <= _MAX_VERSION_CHARACTERS else f"mixture=={digest}"

    def member(self, index: int) -> Environment:
        return self.members[member_number(index, self._bounds)]

    def prompt(self, index: int) -> str:
        member, local_index = member_of(self, index)
        return member.prompt(local_index)

    def reward(self, index: int, answer: str | Sequence[str]) -> tuple[float, str]:
        member, local_index = member_of(self, index)
        return member.reward(local_index, answer)


def member_number(index: int, bounds: Sequence[float]) -> int:
    """Return the number of the member that `index` falls to. `bounds` are the running sums of the weights."""
    digest = blake2b(b"%d" % index, digest_size=6, person=b"p2prl mixture").digest()
    # The 48-bit hash serves as a uniform number in [0, 1).
    return min(bisect_right(bounds, int.from_bytes(digest) / 2**48 * bounds[-1]), len(bounds) - 1)


def period_of(environment: Environment) -> int | None:
    """Return after how many indices the training prompts repeat; None for a generator or several members."""
    is_wrapped = isinstance(environment, Mixture) and len(environment.members) == 1
    return (member_of(environment, 0)[0] if is_wrapped else environment).num_prompts


def num_held_out_of(environment: Environment) -> int | None:
    """Return the size of the test set; None for a generator or several members."""
    is_wrapped = isinstance(environment, Mixture) and len(environment.members) == 1
    return getattr(member_of(environment, 0)[0] if is_wrapped else environment, "num_held_out", None)


def member_of(environment: Environment, index: int) -> tuple[Environment, int]:
    """Return the environment that `index` falls to, and the index to ask it for."""
    if isinstance(environment, Mixture) and environment.sets and index >= SETS_FROM:
        number, offset = divmod(index - SETS_FROM, SET_SIZE)
        return environment.sets[number % len(environment.sets)], HELD_OUT_FROM + offset
    member = environment.member(index) if isinstance(environment, Mixture) else environment
    return member, own_index(member, index)


def own_index(environment: Environment, index: int) -> int:
    """Wrap training indices round a finite environment. Held-out indices are left to the environment."""
    count = environment.num_prompts
    return index if count is None or index >= HELD_OUT_FROM else index % count


def is_multi_turn(environment: Environment) -> bool:
    """Tell whether any prompt of the environment may lead to several turns."""
    members = environment.members if isinstance(environment, Mixture) else (environment,)
    return any(isinstance(member, Conversing) for member in members)

"""Decide which prompts are for training and which are held out for evaluation.

Prompt indices from `HELD_OUT_FROM` on are the held-out ones.

A tenth is held out, in one of two ways. `by_text` hashes the text, so equal texts are on the same side. `tail` takes the
last items.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b

HELD_OUT_FROM = 2**40
HELD_OUT_SHARE = 10  # one in so many
MIN_TEST_TASKS = 16
SMALL_DATA_SHARE = 5  # to reach that minimum, at most one in so many is held out


def rank(text: str) -> int:
    """Return a hash below 2**32. The texts with the lowest ones are held out."""
    return int.from_bytes(blake2b(text.encode("utf-8", "replace"), digest_size=4, person=b"p2prl held out").digest())


def held_out(text: str) -> bool:
    return rank(text) < 2**32 // HELD_OUT_SHARE


def more_to_hold_out(ranks: Mapping[bytes, int], num_held_out: int) -> list[bytes]:
    """Return the training tasks, given with their ranks, that fill up a test set which chance has left too small."""
    wanted = min(MIN_TEST_TASKS, (len(ranks) + num_held_out) // SMALL_DATA_SHARE)
    return sorted(ranks, key=ranks.__getitem__)[: max(0, wanted - num_held_out)]


@dataclass(frozen=True)
class Split:
    """The item positions on each side. If one side would be empty, both have all items."""

    training: Sequence[int]
    evaluation: Sequence[int]

    @classmethod
    def by_text(cls, texts: Sequence[str]) -> Split:
        sides: tuple[list[int], list[int]] = ([], [])
        for position, text in enumerate(texts):
            sides[held_out(text)].append(position)
        return cls(sides[0] or sides[1], sides[1] or sides[0])

    @classmethod
    def tail(cls, num_items: int) -> Split:
        first = num_items - num_items // HELD_OUT_SHARE
        return cls(range(first), range(first, num_items) or range(num_items))

    def place(self, index: int) -> int:
        """Return the item position for a prompt index, wrapping around within its side."""
        if index >= HELD_OUT_FROM:
            return self.evaluation[(index - HELD_OUT_FROM) % len(self.evaluation)]
        return self.training[index % len(self.training)]

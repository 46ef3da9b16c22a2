"""Derive a worker's prompts and per-token random numbers from a hash, so that any peer can verify them and none can choose.

The hash covers the worker, the policy version and `counter`, the worker's serial number for the group.

Held-out indices (`HELD_OUT_FROM` and up) are never sampled: they are for evaluation alone.
"""

import struct

import msgspec
from blake3 import blake3

from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.groups.row_order import RowOrder
from p2prl.records import Group, Version

NUMBER_BYTES = 4
_RULE = b"p2prl lottery 1\0"  # this and the next are domain separators of the hashes
_SAMPLING = b"p2prl draws 1\0"
_NUMBERS = struct.Struct("<QQQ")


def prompt_index(
    worker: str, version: Version, counter: int, num_prompts: int | None = None, order: RowOrder | None = None
) -> int:
    """Return the index of the prompt, below `num_prompts` (None: any training index). `order` is that of `version`."""
    if order is not None:
        return order.row(worker, counter)
    digest = _digest(_RULE, worker, version, counter)
    return int.from_bytes(digest[:16], "little") % min(num_prompts or HELD_OUT_FROM, HELD_OUT_FROM)


class Numbers(msgspec.Struct, frozen=True):
    """The random numbers of a completion, one for each token that the policy samples, over all turns.

    `key` names the group; the completions for its prompt are numbered from 0. `first`: tokens sampled in earlier turns.
    """

    key: bytes
    answer: int = 0  # the completion's number in its group
    first: int = 0

    def take(self, num_tokens: int) -> bytes:
        """Return NUMBER_BYTES little-endian bytes for each of the next tokens."""
        source = blake3(self.answer.to_bytes(8, "little"), key=self.key)
        return source.digest(length=NUMBER_BYTES * num_tokens, seek=NUMBER_BYTES * self.first)


def numbers_of(swarm: bytes, group: Group, answer: int) -> Numbers:
    """Return the numbers that a completion of this group had to be sampled with."""
    return Numbers(sampling_key(swarm, group.worker, group.versions[0], group.counter), answer)


def sampling_key(swarm: bytes, worker: str, version: Version, counter: int) -> bytes:
    """Return the key of a group's `Numbers`."""
    return _digest(_SAMPLING + swarm, worker, version, counter)


def _digest(rule: bytes, worker: str, version: Version, counter: int) -> bytes:
    numbers = _NUMBERS.pack(version.term, version.step, counter)
    return blake3(rule + numbers + version.hash + worker.encode()).digest()

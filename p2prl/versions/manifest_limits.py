"""Choose the manifests to keep: enough of the head's chain for plans and the page, and the best side branches.

In: manifests with their sizes and order. Out: the ids to keep, or to drop. Pure.
"""

import heapq
from collections import Counter
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet

import msgspec

from p2prl.records import Manifest
from p2prl.versions import chain
from p2prl.versions.order import OrderKey

SETTLED = 64  # newest versions that are saved again at the start
MILESTONE_EVERY = 1024  # versions
MAX_CHAIN_BYTES = 64 * 2**20  # for the head's chain
MAX_BESIDE, MAX_BESIDE_BYTES = 4096, 16 * 2**20  # for all side branches except the followed one


class Beside(msgspec.Struct, frozen=True):
    """A manifest that is not on the head's chain."""

    parent_id: bytes
    key: OrderKey
    num_bytes: int


def is_milestone(step: int) -> bool:
    """Whether every node keeps the manifest of this step for ever. All releases must agree on this."""
    return step % MILESTONE_EVERY == 0 or step & (step - 1) == 0


def milestone_before(step: int) -> int:
    last = max(0, step - 1)
    return max(last - last % MILESTONE_EVERY, 1 << last.bit_length() >> 1)


def surplus(beside: Mapping[bytes, Beside], spared: AbstractSet[bytes]) -> list[bytes]:
    """Return the worst manifests over the limits, leaf by leaf, so that the other branches stay connected.

    `spared` are always kept. This set must include the ancestors of its members.
    """
    loose = {name: each for name, each in beside.items() if name not in spared}
    num_bytes = sum(each.num_bytes for each in loose.values())
    num_children = Counter(each.parent_id for each in beside.values())
    leaves = [(each.key, name) for name, each in loose.items() if not num_children[name]]
    heapq.heapify(leaves)
    gone: list[bytes] = []
    while leaves and (num_bytes > MAX_BESIDE_BYTES or len(loose) - len(gone) > MAX_BESIDE):
        _, name = heapq.heappop(leaves)
        parent_id = loose[name].parent_id
        gone.append(name)
        num_bytes -= loose[name].num_bytes
        num_children[parent_id] -= 1
        if parent_id in loose and not num_children[parent_id]:
            heapq.heappush(leaves, (loose[parent_id].key, parent_id))
    return gone


def newest(
    history: Sequence[tuple[bytes, Manifest]], sizes: Mapping[bytes, int], max_age: int, uploaded: AbstractSet[bytes]
) -> set[bytes]:
    """Return the manifests to keep of the head's chain, which `history` has with the newest first.

    They reach back to the second newest anchor and to the files that peers download now, at least as far as ages and
    settling need them, and have at most MAX_CHAIN_BYTES: a peer that downloads older files starts again with another
    anchor.
    """
    since_uploaded = max(
        (n for n, (_, m) in enumerate(history) if any(c.content_hash in uploaded for c in m.contents)), default=-1
    )
    kept: set[bytes] = set()
    num_anchors = num_bytes = 0
    for number, (manifest_id, manifest) in enumerate(history):
        num_bytes += sizes.get(manifest_id, 0)
        is_enough = number > max(since_uploaded, max_age + SETTLED) and num_anchors >= chain.KEEP_ANCHORS
        if is_enough or (kept and num_bytes > MAX_CHAIN_BYTES):
            break
        kept.add(manifest_id)
        num_anchors += chain.has_anchor(manifest)
    return kept

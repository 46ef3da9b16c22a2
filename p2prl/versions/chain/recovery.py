"""Find how a version can be rebuilt from this disk alone, and decide when to write a full copy. Pure.

Versions live in memory. The disk has their deltas, and now and then a state (a version's full weights) from which those
start. A copy for each version would wear out an SSD within months, and without any the rebuilding would never end.
A copy is due about once an hour. It comes sooner once the deltas since the last one are too many, or take too much room
(`max_delta_bytes`), as with adapters.
"""

from collections import deque
from collections.abc import Container, Iterable, Mapping, Sequence, Set
from typing import NamedTuple

from p2prl.planning.resources import COPY_EVERY_S, MAX_DELTAS, max_delta_bytes
from p2prl.records import Content, Hash, Manifest, Version
from p2prl.versions.chain.publish_plan import changes_nothing

KEYFRAME_WAIT_S = 900.0  # a copy that is due waits so long for a keyframe, since peers can download that from this node


class Recovery(NamedTuple):
    """The `deltas`, oldest first, lead to a version from `root`, whose state is on the disk."""

    root: Version
    deltas: tuple[Content, ...]

    @property
    def num_bytes(self) -> int:
        return sum(delta.content_bytes for delta in self.deltas)


def find_recoveries(
    targets: Iterable[Version], manifests: Iterable[Manifest], states: Container[Hash], contents: Container[Hash]
) -> dict[Version, Recovery]:
    """Return the way with the fewest deltas to each target that has one. `states` and `contents` are on the disk."""
    published: dict[Version, tuple[Content, ...]] = {}
    for manifest in manifests:
        published[manifest.version] = (*published.get(manifest.version, ()), *manifest.contents)
    found = {target: _search(target, published, states, contents) for target in targets}
    return {target: recovery for target, recovery in found.items() if recovery is not None}


def find_spare(
    head: Version, manifests: Sequence[Manifest], states: Set[Hash], contents: Container[Hash]
) -> Recovery | None:
    """Return how the head could be rebuilt if the state that its shortest way starts from were damaged."""
    first = find_recoveries([head], manifests, states, contents).get(head)
    return first and find_recoveries([head], manifests, states - {first.root.hash}, contents).get(head)


def _search(
    target: Version, published: Mapping[Version, Sequence[Content]], states: Container[Hash], contents: Container[Hash]
) -> Recovery | None:
    """Search breadth first, from the target back."""
    onward: dict[Version, tuple[Content, Version] | None] = {target: None}  # the next delta, and the version it gives
    queue = deque([target])
    while queue:
        version = queue.popleft()
        if version.hash in states:
            deltas = []
            link = onward[version]
            while link is not None:
                if not changes_nothing(*link):
                    deltas.append(link[0])
                link = onward[link[1]]
            return Recovery(version, tuple(deltas))
        for content in published.get(version, ()):
            is_usable = content.content_hash in contents or changes_nothing(content, version)
            if content.base is not None and content.base not in onward and is_usable:
                onward[content.base] = content, version
                queue.append(content.base)
    return None


def is_copy_urgent(recovery: Recovery | None, state_bytes: int, budget_bytes: int) -> bool:
    """Whether the newest version needs a copy at once, because its `recovery` is missing, too long or too large."""
    if recovery is None:
        return True
    return len(recovery.deltas) >= MAX_DELTAS or recovery.num_bytes > max_delta_bytes(state_bytes, budget_bytes)


def next_copy(
    head: Version, *, is_keyframe: bool, is_urgent: bool, since_copy_s: float, lasting: Sequence[Version]
) -> Version | None:
    """Return the version to write in full now, if any.

    `lasting` are versions without a copy that must outlive their deltas, such as the best one. They come first: a copy of
    one also shortens the way to the head.
    """
    if not is_urgent and since_copy_s < COPY_EVERY_S:
        return None
    if lasting:
        return min(lasting, key=lambda version: version.step)
    has_waited = since_copy_s >= COPY_EVERY_S + KEYFRAME_WAIT_S
    return head if is_urgent or is_keyframe or has_waited else None

"""Choose the files that a learner publishes with a version, and validate those that a manifest lists. Pure.

A state is a file with a version's full weights. A content is a downloadable file: a delta from another version, or an
keyframe (a published state).
"""

from collections.abc import Iterable

import msgspec

from p2prl.errors import BadRecord
from p2prl.records import Content, Manifest, Version
from p2prl.versions.chain.contents import check_content

KEYFRAME = "anchor"
DELTA = "delta"
MAX_VERSION_BYTES = 2**40
KEYFRAME_SHARE = (
    0.25  # of a state's bytes: when the deltas since the last keyframe are larger, the next keyframe is due
)
KEYFRAME_EVERY = 256  # versions at most, however small their deltas
CUMULATIVE_EVERY = 16  # every so many versions after a keyframe, a delta from that keyframe is published too


class NextContents(msgspec.Struct, frozen=True):
    """Contents that the learner publishes with a version: deltas from `bases`, the parent first, and maybe a keyframe."""

    bases: tuple[Version, ...]
    keyframe: bool


def check(manifest: Manifest, max_bytes: int = MAX_VERSION_BYTES, *, allows_small_pieces: bool = False) -> None:
    """Raise BadRecord for contents that contradict themselves, or have more than `max_bytes` each."""
    learner = manifest.learner
    name = f"the manifest of version {manifest.version}"
    for content in manifest.contents:
        if content.kind not in (KEYFRAME, DELTA) or (content.base is None) != (content.kind == KEYFRAME):
            raise BadRecord(f"{name} has a content that is neither a keyframe nor a delta from a version", peer=learner)
        if content.base is not None and content.base.step >= manifest.version.step:
            raise BadRecord(f"{name} has a delta from {content.base}, which is not before it", peer=learner)
        try:
            check_content(content, max_bytes, allows_small_pieces=allows_small_pieces and content.kind == DELTA)
        except BadRecord as error:
            raise BadRecord(f"{name} announces {error}", peer=learner) from None
    if len({content.content_hash for content in manifest.contents}) != len(manifest.contents):
        raise BadRecord(f"{name} lists one content twice", peer=learner)


def changes_nothing(content: Content, version: Version) -> bool:
    """Whether this is the delta of a step that left the weights as they were, so that nobody needs its file."""
    return content.base is not None and content.base.hash == version.hash


def has_keyframe(manifest: Manifest) -> bool:
    return any(content.kind == KEYFRAME for content in manifest.contents)


def to_publish(chain: Iterable[Manifest], base: Version, state_bytes: int) -> NextContents:
    """Return the contents of the version after `chain`, which has the newest manifest first, down to version 0, the `base`.

    Version 0 counts as a keyframe, since every node has it. A keyframe is due when `chain` ends before the last one.
    """
    parent = base
    keyframe = base
    since_bytes = 0
    num_since = 0
    for manifest in chain:
        parent = manifest.version if num_since == 0 else parent
        keyframe = manifest.version
        if has_keyframe(manifest):
            break
        since_bytes += manifest.contents[0].content_bytes  # the first content is the delta from the parent
        num_since += 1
    else:
        if keyframe.step > base.step + 1:
            return NextContents((parent,), keyframe=True)
        keyframe = base
    if since_bytes > KEYFRAME_SHARE * state_bytes or num_since >= KEYFRAME_EVERY:
        return NextContents((parent,), keyframe=True)
    is_cumulative = (num_since + 1) % CUMULATIVE_EVERY == 0
    return NextContents((parent, keyframe) if is_cumulative else (parent,), keyframe=False)

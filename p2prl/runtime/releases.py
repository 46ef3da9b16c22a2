"""Compare this release with those of peers, and with what a recipe needs: who must update, and how.

A peer's version string is untrusted and never displayed; only the numbers parsed from it are.
"""

import re
from collections import Counter
from collections.abc import Iterable
from enum import StrEnum

from p2prl import __version__
from p2prl.records import WIRE_SCHEMAS

UPDATE = "update p2prl (git pull, or the wheel of a newer release) and start it again"
_SOFTWARE = re.compile(r"p2prl ([0-9]{1,4})\.([0-9]{1,4})\.([0-9]{1,4})")


class Outdated(StrEnum):
    """The side that must update where two releases share no wire schema. Each value is the code of a notice."""

    THIS = "this_release_outdated"
    PEER = "peer_release_outdated"


NOTICES = {
    Outdated.THIS: (f"peers run a newer p2prl that doesn't work with this one ({__version__})", UPDATE),
    Outdated.PEER: (
        f"peers run an older p2prl that doesn't work with this one ({__version__}); they are left out",
        f"nothing is wrong here; ask their owners to {UPDATE}",
    ),
}


def outdated(wire_schemas: Iterable[int]) -> Outdated | None:
    """Return None for a peer that shares a wire schema (a version of the network protocol) with this release."""
    theirs = set(wire_schemas)
    if not theirs.isdisjoint(WIRE_SCHEMAS):
        return None
    return Outdated.THIS if max(theirs, default=0) > max(WIRE_SCHEMAS) else Outdated.PEER


def too_old_for(needed: object) -> bool:
    """Whether this release is older than the one that a recipe needs, written like 0.2.0."""
    return _release(f"p2prl {needed}") > _release(f"p2prl {__version__}")


def later_of(*releases: str) -> str:
    """Return the latest of these releases, each written like 0.3.0."""
    return max(releases, key=lambda release: _release(f"p2prl {release}"))


def is_older(software: str, release: str) -> bool:
    """Whether a peer's `software` string names a release before `release`, written like 0.3.0."""
    return () < _release(software) < _release(f"p2prl {release}")  # (): a string that can't be parsed


def newer(software: Iterable[str]) -> tuple[str, int]:
    """Return the newer release that most peers run, and how many do; ("", 0) if none does. One liar is outvoted."""
    peer_counts = Counter(
        release for text in software if (release := _release(text)) > _release(f"p2prl {__version__}")
    )
    # By count, then by release.
    release, num_peers = max(peer_counts.items(), key=lambda item: item[::-1], default=((), 0))
    return ".".join(map(str, release)), num_peers


def _release(software: str) -> tuple[int, ...]:
    match = _SOFTWARE.fullmatch(software)
    return tuple(map(int, match.groups())) if match else ()

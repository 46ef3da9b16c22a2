"""Grader revision numbers, and the handling of <think> blocks from revision 2 on.

Peers recompute each other's rewards, so a grader never changes. A fix is a new revision, which recipes select.
"""

from p2prl.errors import ConfigError
from p2prl.models.chat.thoughts import THINK_CLOSE, THINK_OPEN

NEWEST_REVISION = 3
UNFINISHED = "the completion ends inside its reasoning"


def checked_revision(revision: object, owner: str) -> int:
    if type(revision) is not int or not 1 <= revision <= NEWEST_REVISION:
        raise ConfigError(f"{owner}: revision = {revision!r} is unknown; this p2prl has 1 to {NEWEST_REVISION}")
    return revision


def after_reasoning(completion: str) -> str | None:
    """Return what follows the last </think>; None if the completion ends inside <think>."""
    rest = completion.rpartition(THINK_CLOSE)[2]
    return None if THINK_OPEN in rest else rest

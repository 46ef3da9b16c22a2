"""Says why a node draws no groups, and what it does instead.

In: the code of the reason, this node's part in the swarm. Out: words for the page and for `p2prl status`.
"""

from p2prl.node.parts import Parts
from p2prl.pause import WHY


def why_waiting(parts: Parts, code: str) -> str:
    """Return "" for a node that draws."""
    pause = parts.here.pause
    if pause.rest and code == pause.rest.code:
        return pause.rest.why
    if pause.reason or code not in WHY:
        return WHY.get(code, "")
    return f"{WHY[code]}, so this node {_instead(parts, code)}"


def _instead(parts: Parts, code: str) -> str:
    leadership = parts.leadership
    if code == "evaluating":
        return "evaluates a version"
    if leadership.leads:
        return "trains the model"
    if leadership.is_seated(parts.here.me):
        return "helps to train the model"
    return "checks answers and stands by to train" if leadership.stands_by() else "rests"

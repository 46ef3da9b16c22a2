"""The command by which the user called this program, for messages that say what to type.

In: messages with commands such as `p2prl status`. Out: the same with `bin/p2prl status`, where the user typed that.
"""

import os
import re
import shutil

COMMANDS = (
    "COMMAND|answers|bench|chat|config|credit|data|demo|doctor|env|export|generate|id|invite|limits|logs|paths|pause|peers|plan|recipe|"
    "resume|run|service|status|stop|swarm|swarms|track|version|weights|web"
)
_WRITTEN = re.compile(rf"(?<![\w./-])p2prl(?= (?:{COMMANDS})\b)")


def program() -> str:
    """Return what the user types: `bin/p2prl` names itself in P2PRL_COMMAND."""
    called = os.environ.get("P2PRL_COMMAND") or "p2prl"
    name = os.path.basename(called)
    return name if shutil.which(name) == called else called


def as_typed(text: str) -> str:
    return _WRITTEN.sub(lambda _: program(), text)

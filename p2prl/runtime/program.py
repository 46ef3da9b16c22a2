"""The command by which the user called this program, for messages that say what to type.

Messages are written with `p2prl status`. They are shown with `bin/p2prl status`, where the user typed that.
"""

import os
import re
import shlex
import shutil
import sys
from pathlib import Path

COMMANDS = (
    "COMMAND|answers|bench|chat|config|credit|data|demo|doctor|env|eval|export|generate|id|invite|limits|logs|paths|pause|peers|"
    "plan|recipe|relay|report|resume|run|runs|service|status|stop|swarm|swarms|track|version|weights|web|--install"
)
_WRITTEN = re.compile(rf"(?<![\w./-])p2prl(?= (?:{COMMANDS})\b)")


def program() -> str:
    """Return what the user types: `bin/p2prl` names itself in P2PRL_COMMAND."""
    called = os.environ.get("P2PRL_COMMAND") or "p2prl"
    name = os.path.basename(called)
    return name if shutil.which(name) == called else called


def with_program_name(text: str) -> str:
    """Replace `p2prl` in the commands that `text` mentions with the name by which the user runs it."""
    return _WRITTEN.sub(lambda _: program(), text)


def with_home(text: str, home_command: str) -> str:
    """Make the commands in a result of `with_program_name` begin with `Home.command`, unless they name a home already."""
    return re.sub(rf"(?<![\w./-]){re.escape(program())}(?= (?!--)(?:{COMMANDS})\b)", lambda _: home_command, text)


def install_command(extra: str) -> str:
    """Return the command that adds an extra to this installation, be it a checkout's, pip's or uv's.

    An environment that is not activated gets its script's whole path, since `p2prl` would be another one, or none.
    """
    script = Path(sys.executable).with_name("p2prl")
    on_path = shutil.which("p2prl")
    is_on_path = on_path is not None and Path(on_path).resolve() == script.resolve()
    if os.environ.get("P2PRL_COMMAND") or is_on_path or not script.exists():
        return f"{shlex.quote(program())} --install {extra}"
    return f"{shlex.quote(str(script))} --install {extra}"


def hub_program() -> str:
    """Return what the user types for the Hub's `hf`, which is not on the PATH unless the environment is activated."""
    script = Path(sys.executable).with_name("hf")
    return "hf" if shutil.which("hf") or not script.exists() else shlex.quote(str(script))

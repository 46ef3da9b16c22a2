"""Write the commands that messages advise, so that each runs as it stands and acts on the run that is meant.

A message is written with `p2prl answers`. It is shown with the program that the user typed, and with the home and the run,
like `bin/p2prl --home /data answers --recipe 1a2b3c4d`. Words in capitals are for the user to fill in.
"""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

COMMANDS = (
    "COMMAND|answers|bench|chat|config|credit|data|demo|doctor|env|eval|export|generate|id|invite|limits|logs|paths|pause|peers|"
    "plan|recipe|relay|report|resume|run|runs|service|status|stop|swarm|swarms|track|version|weights|web|--install"
)
FRIENDS_PROGRAM = "bin/p2prl"  # Others install p2prl as the manual says, and have their own homes.

_WRITTEN = rf"(?<![\w./-])p2prl(?= ({COMMANDS})(?![\w-]))"
_SHOWN = re.compile(rf"p2prl'? (?:--home|{COMMANDS})\b")
_UNNAMED = r"(?![^`\n]{0,500}? --(?:recipe|from)\b)"
_NAMING_A_RUN = (  # Each pattern follows the program and the home, and the run replaces what its group does not match.
    (
        r"(answers|chat|export|track|data export|swarm (?:accept|card|helpers|page|revoke|roster))(?![\w-])" + _UNNAMED,
        "--recipe ",
    ),
    (r"(recipe continue)(?= -| EDITED\b|[^ \w]|$)" + _UNNAMED, "--from "),  # A file names its own run.
    (r"(weights)(?= list\b|[^ \w]|$)", "--recipe "),
    (r"(report)(?= -|[^ \w]|$)", ""),
    (r"(eval|generate|env show|recipe demonstrations) RECIPE\b", ""),
)


def program() -> str:
    """Return what the user types: `bin/p2prl` names itself in P2PRL_COMMAND.

    An environment that is not activated gets its script's whole path, since `p2prl` would be another one, or none.
    """
    script = Path(sys.executable).with_name("p2prl")
    called = os.environ.get("P2PRL_COMMAND") or (str(script) if script.exists() else "p2prl")
    name = os.path.basename(called)
    on_path = shutil.which(name)
    return name if on_path and os.path.realpath(on_path) == os.path.realpath(called) else called


def command_start(home_options: Sequence[str] = ()) -> str:
    return shlex.join([program(), *home_options])


def as_typed(text: str, home_options: Sequence[str] = (), run: str = "") -> str:
    """Give the commands in `text` the program's real name, the options that select a home, and the name of a run."""
    if "p2prl" not in text:
        return text
    start = command_start(home_options)
    # A start that is written out already stays, although its paths may look like a command.
    either = f"{_WRITTEN}|{re.escape(start)}"
    text = re.sub(either, lambda found: command_start() if found[1] == "--install" else start, text)
    for pattern, option in _NAMING_A_RUN if run else ():
        named = option + shlex.quote(run)
        text = re.sub(
            rf"(?<![\w./-]){re.escape(start)} {pattern}", lambda found, named=named: f"{start} {found[1]} {named}", text
        )
    return text


def has_command(text: str) -> bool:
    return _SHOWN.search(text) is not None


def install_command(extra: str) -> str:
    """Return the command that adds an extra to this installation, be it a checkout's, pip's or uv's."""
    return f"{command_start()} --install {extra}"


def hub_program() -> str:
    """Return what the user types for the Hub's `hf`, which is not on the PATH unless the environment is activated."""
    script = Path(sys.executable).with_name("hf")
    return "hf" if shutil.which("hf") or not script.exists() else shlex.quote(str(script))

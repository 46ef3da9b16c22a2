"""The reward process: the only place where a recipe's reward file is imported.

Completions come from strangers, and a notebook's reward may well call eval() on them. So before the import the process
loses the user's files and environment variables, and the network unless the owner allows it. What the file prints goes to
the log of child processes.

    python -m p2prl.environments.rewards.process FD
"""

import os
import resource
import signal
import sys
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any

from p2prl.environments.isolation.confinement import python_rights
from p2prl.environments.rewards.calling import RewardFunctions, describe
from p2prl.environments.rewards.messages import Failed, Ready, Request, Score, Scored, Setup
from p2prl.environments.rewards.source import source_hash, words_of
from p2prl.errors import ConfigError
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.runtime import confine
from p2prl.runtime.seccomp import ESCAPES
from p2prl.runtime.text import escape_output

MODULE_NAME = "p2prl_reward"


def main(descriptor: int) -> int:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    pipe: BlockingPipe[Request] = BlockingPipe.inherited(descriptor, Request)
    try:
        setup = pipe.receive()
        assert isinstance(setup, Setup)
        try:
            functions = _start(setup)
        except (ConfigError, OSError) as error:
            pipe.send(Failed(str(error)))
            return 1
        pipe.send(Ready())
        while True:
            request = pipe.receive()
            assert isinstance(request, Score)
            values, errors = functions.score(request.input)
            pipe.send(Scored(id=request.id, values=tuple(map(tuple, values)), errors=tuple(errors)))
    except PipeClosed:
        return 0


def _start(setup: Setup) -> RewardFunctions:
    source = Path(setup.path).read_bytes()
    if source_hash(source) != setup.hash:
        raise ConfigError(f"{setup.path} is not the reward file that the recipe names; delete it, and start again")
    _confine(setup)
    module = types.ModuleType(MODULE_NAME)
    module.__file__ = setup.name
    sys.modules[MODULE_NAME] = module
    try:
        exec(compile(source.decode(), setup.name, "exec"), vars(module))
    except BaseException as error:  # noqa: BLE001  # foreign code
        raise ConfigError(f"importing {setup.name} raised {describe(error, setup.name)}{_advice(error)}") from None
    functions: dict[str, Callable[..., Any]] = {}
    for name in setup.functions:
        if not callable(function := getattr(module, name, None)):
            raise ConfigError(f"{setup.name} has no function {name}; correct `functions` in the recipe's [reward]")
        functions[name] = function
    # `words_of`: the spellings by which the file may ask for a column.
    return RewardFunctions(functions, setup.name, setup.is_chat, words_of(source))


def _confine(setup: Setup) -> None:
    for name in set(os.environ) - set(setup.keep):
        del os.environ[name]
    os.chdir(setup.scratch)
    if sys.platform.startswith("linux"):
        _, hard = resource.getrlimit(resource.RLIMIT_DATA)
        limit = setup.memory_bytes if hard == resource.RLIM_INFINITY else min(setup.memory_bytes, hard)
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
    rights = python_rights() | dict.fromkeys(setup.readable, confine.READ)
    rights |= dict.fromkeys((setup.scratch, *setup.devices), confine.CHANGE)
    # The second argument is the system calls to deny.
    confine.restrict(rights, ESCAPES if setup.network else ESCAPES | {"socket"})


def _advice(error: BaseException) -> str:
    if isinstance(error, MemoryError):
        return ". Raise the setting reward.memory"
    if isinstance(error, OSError):
        return (
            ". Reward code can't read your files, and has no network without the setting reward.network. Put data into "
            "columns, and name Hub models with --reward-model, so that they are fetched beforehand"
        )
    return ""


if __name__ == "__main__":
    escape_output()
    sys.stdout = sys.stderr
    raise SystemExit(main(int(sys.argv[1])))

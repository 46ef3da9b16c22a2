"""The reward process: the only place where a founder's code is imported.

Completions come from strangers, and a notebook's reward may well call eval() on them. So before the import the process
loses the user's files and environment variables, and the network unless the owner allows it. What the file prints goes to
the log of child processes.

    python -m p2prl.founder_code.process FD
"""

import asyncio
import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
from msgspec.structs import replace

from p2prl.errors import ConfigError
from p2prl.founder_code.agents.box import AgentBox
from p2prl.founder_code.calling import RewardFunctions, describe
from p2prl.founder_code.loading import MissedFiles, confine_process, find_in_bundle, import_bundle
from p2prl.founder_code.messages import (
    Call,
    Called,
    Close,
    Deliver,
    Open,
    Opened,
    Ready,
    Request,
    Score,
    Scored,
    Setup,
    ToolRefused,
)
from p2prl.founder_code.programs import watch_programs
from p2prl.founder_code.source import words_of
from p2prl.founder_code.toolbox import Toolbox, environment_reward
from p2prl.pipes import BlockingPipe, PipeClosed, exit_when_orphaned, killed_with_parent
from p2prl.runtime.text import escape_output

MAX_THREADS = 256  # for `asyncio.to_thread`, so that no call spends its time limit in a queue
SPENT_SHARE = 0.9  # of the memory that was free after the first call
# Errors of an import that no judge's outage explains.
_MISTAKES = (ImportError, SyntaxError, NameError, AttributeError, MemoryError, FileNotFoundError, PermissionError)


def main(descriptor: int) -> int:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    pipe: BlockingPipe[Request] = BlockingPipe.inherited(descriptor, Request)
    # A process that the code starts must not keep the pipe open, or the daemon would miss the end of this one.
    os.set_inheritable(descriptor, False)
    os.register_at_fork(after_in_child=pipe.detach().close)
    try:
        setup = pipe.receive()
        assert isinstance(setup, Setup)
        missed = MissedFiles(setup.folder, confine_process(setup), setup.network)
        exit_when_orphaned(descriptor)  # only now, since a thread that started earlier would not be confined
        watch_programs()
        try:
            with killed_with_parent():
                functions, toolbox = _load(setup)
        except ConfigError as error:
            pipe.send(Ready(str(error), is_tool_refused=isinstance(error, ToolRefused)))
            return 1
        except BaseException as error:  # noqa: BLE001  # foreign code
            is_transient = setup.network and not isinstance(error, _MISTAKES)
            pipe.send(Ready(f"importing {setup.entry} raised {describe(error, setup)}", is_transient))
            return 1
        pipe.send(Ready())
        _serve(pipe, functions, toolbox, missed, setup.memory_bytes)
    except PipeClosed:
        pass
    return 0


def _load(setup: Setup) -> tuple[RewardFunctions, Toolbox | AgentBox]:
    module = import_bundle(setup)
    environment_name = setup.agent_name or setup.environment.rpartition(":")[2]
    by_name: dict[str, Any] = {
        name: environment_reward if name == environment_name else getattr(module, name, None)
        for name in setup.functions
    }
    if absent := [name for name, function in by_name.items() if not callable(function)]:
        raise ConfigError(f"{setup.entry} has no function {absent[0]}; correct `functions` in the recipe's [reward]")
    spellings = {word for path in Path(setup.folder).rglob("*.py") for word in words_of(path.read_bytes())}
    functions = RewardFunctions(by_name, setup, spellings)
    if setup.agent:
        return functions, AgentBox(find_in_bundle(setup.agent, module, setup), functions, setup)
    found = [find_in_bundle(name, module, setup) for name in setup.tools]
    tools = [tool for each in found for tool in (each if isinstance(each, list | tuple) else [each])]
    factory = find_in_bundle(setup.environment, module, setup) if setup.environment else None
    return functions, Toolbox(tools, factory, functions, setup)


def _serve(
    pipe: BlockingPipe[Request],
    functions: RewardFunctions,
    toolbox: Toolbox | AgentBox,
    missed: MissedFiles,
    memory_bytes: int,
) -> None:
    """A leak is reported before it reaches the limit, since many rewards turn a MemoryError into a 0."""
    process = psutil.Process()
    first_bytes = 0
    if isinstance(toolbox, Toolbox):
        functions.runner.get_loop().set_default_executor(ThreadPoolExecutor(MAX_THREADS))
    while True:
        functions.runner.run(_until_readable(pipe.fileno()))
        request = pipe.receive()
        with killed_with_parent():  # an idle process ends by itself, and its code can then clean up
            reply = _answer(request, functions, toolbox, missed)
        sys.stderr.flush()
        memory = process.memory_info()
        used_bytes = getattr(memory, "data", memory.rss)  # only Linux has `data`, which its limit counts
        first_bytes = first_bytes or used_bytes
        has_leaked = used_bytes - first_bytes > SPENT_SHARE * (memory_bytes - first_bytes)
        pipe.send(replace(reply, is_spent=functions.ran_out_of_memory or has_leaked))


async def _until_readable(descriptor: int) -> None:
    """Wait for a request in the event loop, which serves the code's connections and tasks meanwhile."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(descriptor, is_readable.set)
    await is_readable.wait()
    loop.remove_reader(descriptor)


def _answer(
    request: Request, functions: RewardFunctions, toolbox: Toolbox | AgentBox, missed: MissedFiles
) -> Scored | Opened | Called:
    match request:
        case Open():
            return toolbox.open(request)
        case Deliver() if isinstance(toolbox, AgentBox):
            return toolbox.deliver(request)
        case Call() if isinstance(toolbox, Toolbox):
            return toolbox.call(request)
        case Close():
            toolbox.close(request.key)
            return Called(request.id)
    assert isinstance(request, Score)
    return replace(toolbox.score(request), warning=missed.take_warning() or functions.warning)


if __name__ == "__main__":
    escape_output()
    sys.stdout = sys.stderr
    raise SystemExit(main(int(sys.argv[1])))

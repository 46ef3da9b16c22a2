"""A share of the time: a busy child gets no more, and never stays stopped."""

import asyncio
import signal
import sys
from pathlib import Path

import psutil

from p2prl.config.limits import changed
from p2prl.environments.messages import Reply
from p2prl.node.throttle import Throttle
from p2prl.runtime.children import Child
from tests.unit.conftest import MakeStores

BUSY = "while True: pass"
DAEMON = """
import asyncio, os, signal, sys
from p2prl.runtime.children import Child
from p2prl.environments.messages import Reply

async def main():
    args = ("builtin:addition", sys.argv[1], '{"members": [{"name": "addition"}]}')
    child = Child("p2prl.environments.process", args, Reply, environ={"PYTHONHASHSEED": "0"})
    await child.start(None)
    os.killpg(child.pid, signal.SIGSTOP)
    print(child.pid, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main())
"""


async def until_it_is(process: psutil.Process, stopped: bool) -> None:
    async with asyncio.timeout(60):
        while (process.status() == psutil.STATUS_STOPPED) != stopped:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_a_busy_child_gets_its_share_and_goes_on_afterwards(open_node_stores: MakeStores) -> None:
    pause = open_node_stores().context.pause
    child = Child("busy", (), Reply, environ={})
    child._process = await asyncio.create_subprocess_exec(sys.executable, "-c", BUSY, start_new_session=True)
    process = psutil.Process(child._process.pid)
    pause.limits = changed(pause.limits, {"share": "20%"})
    running = asyncio.create_task(Throttle(pause, (child,)).run())
    for stopped in (True, False, True):
        await until_it_is(process, stopped)
    running.cancel()
    await until_it_is(process, False)
    await child.stop(0.0)


async def test_a_stopped_child_goes_on_and_ends_when_its_daemon_dies(tmp_path: Path) -> None:
    daemon = await asyncio.create_subprocess_exec(
        sys.executable, "-c", DAEMON, str(tmp_path), stdout=asyncio.subprocess.PIPE
    )
    async with asyncio.timeout(60):
        await daemon.communicate()  # until the child, which has the same output, has ended too
    assert daemon.returncode == -signal.SIGKILL

"""The simulator's event loop does not depend on how the system schedules threads."""

import asyncio
import threading

from tests.sim.event_loop import Inline, VirtualLoop


def test_the_executor_is_shut_down_without_another_thread():
    threads = []

    class Watched(Inline):
        def shutdown(self, wait=True):
            threads.append(threading.current_thread())

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.get_loop().set_default_executor(Watched())
    assert set(threads) == {threading.current_thread()}

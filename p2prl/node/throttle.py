"""Limit engine and trainer to the owner's `share` of the time, by stopping and continuing them twice a second.

Invariant: no process stays stopped. When the daemon dies, the system continues its children (`pipes.BlockingPipe`).
"""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Sequence

from p2prl.config.limits import parse_share
from p2prl.core.pause import Pause
from p2prl.runtime.children import Child

CYCLE_S = 0.5


class Throttle:
    def __init__(self, pause: Pause, children: Sequence[Child]) -> None:
        self._pause = pause
        self._children = children

    async def run(self) -> None:
        while True:
            share = parse_share(self._pause.limits.share)
            await asyncio.sleep(CYCLE_S * share)
            process_groups = [child.pid for child in self._children if child.pid is not None]
            if share == 1.0 or not sys.platform.startswith("linux"):
                continue
            try:
                _send(signal.SIGSTOP, process_groups)
                await asyncio.sleep(CYCLE_S * (1 - share))
            finally:
                _send(signal.SIGCONT, process_groups)


def _send(number: signal.Signals, process_groups: Sequence[int]) -> None:
    for group in process_groups:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, number)  # each child has a session of its own

"""Measure a node's CPU, memory and GPU use. Only on request, so that a closed page costs nothing."""

import contextlib
import time
from collections.abc import Collection

import psutil

from p2prl.node.sensors import CpuTimes, measure_cpu, others_share, output_of
from p2prl.planning.machine import total_memory
from p2prl.telemetry.status import GpuUsage, Usage

MIN_WINDOW_S = 0.5
MAX_WINDOW_S = 15.0
GPU_QUERY = (
    "--query-gpu=name,utilization.gpu,memory.used,memory.total,power.draw,enforced.power.limit",
    "--format=csv,noheader,nounits",
)
POWER_SLACK = 1.25  # A busy card exceeds its power limit a little, for moments.


class UsageMeter:
    def __init__(self) -> None:
        self._last: tuple[float, CpuTimes] | None = None

    def read(self, child_pids: Collection[int] = ()) -> Usage:
        """Return the use since the last call, if that was recent. Blocks: not for the event loop.

        `child_pids` are needed where a fork server started the children, as in the demo: they are no descendants then.
        """
        if self._last is None or time.monotonic() - self._last[0] > MAX_WINDOW_S:
            self._last = time.monotonic(), measure_cpu(child_pids)
        began, before = self._last
        time.sleep(max(0.0, began + MIN_WINDOW_S - time.monotonic()))
        after = measure_cpu(child_pids)
        self._last = time.monotonic(), after
        # Share of all CPU time, by any program.
        busy = (after.busy - before.busy) / max(after.whole - before.whole, 1e-3)
        memory_bytes = 0
        for pid in after.ours:  # the daemon and its children
            with contextlib.suppress(psutil.Error):
                memory_bytes += psutil.Process(pid).memory_info().rss
        return Usage(
            cpu_share=min(1.0, max(0.0, busy - others_share(before, after))),
            num_cpus=psutil.cpu_count() or 1,
            memory_bytes=memory_bytes,
            total_memory_bytes=total_memory(),
            gpus=parse_gpus(output_of("nvidia-smi", *GPU_QUERY)),
        )


def parse_gpus(table: str) -> tuple[GpuUsage, ...]:
    """Read the reply to GPU_QUERY, which has "[N/A]" for what a GPU does not report."""
    rows = ([cell.strip() for cell in line.rsplit(",", 5)] for line in table.splitlines() if line.count(",") >= 5)
    return tuple(
        GpuUsage(
            name=name,
            busy_share=int(percent) / 100 if percent.isdigit() else None,
            memory_bytes=int(used_mib) * 2**20 if used_mib.isdigit() else None,
            total_memory_bytes=int(total_mib) * 2**20 if total_mib.isdigit() else None,
            watts=_watts(watts, limit),
        )
        for name, percent, used_mib, total_mib, watts, limit in rows
    )


def _watts(draw: str, limit: str) -> float | None:
    """Return a card's power, unless it is impossible: some laptops' cards report 593 W while they are idle."""
    watts, max_watts = (float(text) if text.replace(".", "", 1).isdigit() else None for text in (draw, limit))
    return None if watts and max_watts and watts > POWER_SLACK * max_watts else watts

"""Read how this machine is used: input, other programs, battery, temperature, free disk space, traffic by day.

The owner's limits (`config/limits.py`) pause the node by these readings. What the system does not report stays None.
"""

import asyncio
import contextlib
import math
import os
import re
import shutil
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Collection
from pathlib import Path
from typing import NamedTuple

import psutil

from p2prl.config.limits import Limits, SensorReadings
from p2prl.core.context import NodeContext
from p2prl.core.traffic_budget import TrafficBudget
from p2prl.node.storage import disk
from p2prl.planning.footprint import DAY_S
from p2prl.runtime.accelerator import nvidia_smi
from p2prl.runtime.wsl import wsl_version

POLL_S = 1.0
CPU_S = 5.0  # over which the load of other programs is measured
BUSY_CPU = 0.25
BUSY_GPU = 0.2  # share that other programs use
COOL_S = 120.0  # a temperature reading counts for this long, so that the node does not start and stop all the time
SAVE_S = 60.0
CARD_REST_S = 30.0  # Each question keeps a card awake, so one that can sleep is left alone for this long.
THERMOMETERS = ("coretemp", "k10temp", "zenpower", "cpu_thermal", "amdgpu")
POWER_SUPPLIES = Path("/sys/class/power_supply")
NVIDIA_CARDS = Path("/sys/bus/pci/drivers/nvidia")


class CpuTimes(NamedTuple):
    """CPU seconds since boot, over all cores.

    `whole` includes idle time and `busy` doesn't. `ours` is by pid; `ended` is that of our processes that have exited.
    """

    whole: float
    busy: float
    ours: dict[int, float]
    ended: float = 0.0


class Sensors:
    def __init__(self, context: NodeContext, process_bytes: Callable[[], int] = lambda: 0) -> None:
        """`process_bytes` returns all that the network process has read and written so far."""
        self._context = context
        self._process_bytes = process_bytes
        self._used_at = -math.inf
        self._used_by = ""
        self._asks_cards = True
        self._asked_cards_at = -math.inf
        self._cpu_at = context.now()
        self._cpu = measure_cpu()
        self._temperatures: deque[tuple[float, float]] = deque()
        self._budget = TrafficBudget(context.home, context.unix)
        self._counted_bytes = 0  # of this run, already in `_budget`
        self._saved_at = context.now()

    async def run(self) -> None:
        context = self._context
        try:
            while True:
                next_at = context.now() + POLL_S  # nvidia-smi itself watches for a second
                context.pause.update_readings(await asyncio.to_thread(self.read, context.pause.limits))
                await asyncio.sleep(max(0.0, next_at - context.now()))
        finally:
            self.save()

    def read(self, limits: Limits) -> SensorReadings:
        """Read what these limits need. May take a second."""
        now = self._context.now()
        self._asks_cards = not _may_cards_sleep() or now - self._asked_cards_at >= CARD_REST_S
        if self._asks_cards:
            self._asked_cards_at = now
        sees_input = self._detect_use(now) if limits.idle else None
        day, month_bytes = self._count_traffic()
        return SensorReadings(
            unused_s=now - self._used_at if limits.idle else None,
            used_by=self._used_by,
            sees_input=sees_input,
            on_battery=is_on_battery(),
            celsius=self._hottest(now) if limits.temperature else None,
            day_bytes=day,
            month_bytes=month_bytes,
            free_disk_bytes=disk.free_bytes(self._context.home) if limits.free_disk else None,
        )

    def _ask_cards(self, *arguments: str) -> str:
        return output_of("nvidia-smi", *arguments) if self._asks_cards else ""

    # -- use by others ----------------------------------------------------------------------------------------------

    def _detect_use(self, now: float) -> bool:
        """Note who used the machine last; return whether the system tells when somebody types or moves the mouse."""
        if now - self._cpu_at >= CPU_S:
            before = self._cpu
            self._cpu = measure_cpu()
            self._cpu_at = now
            if others_share(before, self._cpu) > BUSY_CPU:
                self._used_at = now
                self._used_by = "other programs use the processor"
        table = self._ask_cards("pmon", "-c", "1", "-s", "u")
        if table and (name := busy_on_gpu(table, self._cpu.ours | measure_cpu().ours)) is not None:
            self._used_at = now
            self._used_by = f"{name} uses the GPU"
        if wsl_version():  # its login manager knows only terminals
            return False
        idle_since = input_ended_at(output_of("loginctl", "show-session", "-p", "IdleHint", "-p", "IdleSinceHint"))
        if idle_since is None:
            return False
        typed_at = now - max(0.0, self._context.unix() - idle_since)
        if typed_at > self._used_at:
            self._used_at = typed_at
            self._used_by = "somebody uses this machine"
        return True

    # -- temperature and traffic ------------------------------------------------------------------------------------

    def _hottest(self, now: float) -> float | None:
        """Return the highest temperature of processors and GPUs in the last COOL_S."""
        readings = [
            float(line)
            for line in self._ask_cards("--query-gpu=temperature.gpu", "--format=csv,noheader").split()
            if line.isdigit()
        ]
        if sys.platform == "linux":
            with contextlib.suppress(OSError, ValueError):  # a driver that does not answer
                sensors = psutil.sensors_temperatures()
                readings += [sensor.current for name in THERMOMETERS for sensor in sensors.get(name, [])]
        self._temperatures.extend((now, celsius) for celsius in readings)
        while self._temperatures and self._temperatures[0][0] < now - COOL_S:
            self._temperatures.popleft()
        return max((celsius for _, celsius in self._temperatures), default=None)

    def _count_traffic(self) -> tuple[int, int]:
        """Add new traffic to today's; return the bytes of today and of this month."""
        own = self._context.transport.traffic().total
        # Only the network process sees what it relays, the gossip that it passes on, and the protocols' overhead. It
        # handles our own bytes twice, once on the network and once on its socket to this process.
        total = max(self._counted_bytes, own, self._process_bytes() - own)
        self._budget.add(total - self._counted_bytes)
        self._counted_bytes = total
        if self._context.now() - self._saved_at >= SAVE_S:
            self.save()
        return self._budget.day_bytes(), self._budget.month_bytes()

    def daily_traffic(self) -> int:
        """Return the bytes of today or of yesterday, whichever are more, without the downloads before the start."""
        return min(self._counted_bytes, max(self._budget.day_bytes(), self._budget.day_bytes(DAY_S)))

    def save(self) -> None:
        self._saved_at = self._context.now()
        self._budget.save()


def is_on_battery() -> bool | None:
    """Whether the machine runs on its battery; None if it has none.

    On Linux, psutil would take the battery of a wireless mouse, whose scope is "Device", for the machine's.
    """
    if sys.platform != "linux":
        battery = psutil.sensors_battery()
        return None if battery is None else battery.power_plugged is False
    supplies = [supply for supply in POWER_SUPPLIES.glob("*") if _attribute(supply, "scope") != "Device"]
    batteries = [supply for supply in supplies if _attribute(supply, "type") == "Battery"]
    if not batteries:
        return None
    is_plugged_in = any(_attribute(supply, "online") in ("1", "2") for supply in supplies if supply not in batteries)
    return not is_plugged_in and any(_attribute(battery, "status") == "Discharging" for battery in batteries)


def _attribute(device: Path, name: str) -> str:
    try:
        return (device / name).read_text(errors="replace").strip()
    except OSError:
        return ""


def measure_cpu(more_pids: Collection[int] = ()) -> CpuTimes:
    """Read the times of all processors, and those of this process, its children and `more_pids`."""
    times = psutil.cpu_times()._asdict()
    ours = {}
    ended = 0.0
    for pid in {os.getpid(), *(child.pid for child in psutil.Process().children(recursive=True)), *more_pids}:
        with contextlib.suppress(psutil.NoSuchProcess):
            used = psutil.Process(pid).cpu_times()
            ours[pid] = used.user + used.system
            ended += used.children_user + used.children_system
    whole = sum(value for name, value in times.items() if not name.startswith("guest"))
    return CpuTimes(whole, whole - times["idle"] - times.get("iowait", 0.0), ours, ended)


def others_share(before: CpuTimes, after: CpuTimes) -> float:
    """Return the share of all processors that other programs used between two measurements."""
    ours = sum(used - before.ours.get(pid, 0.0) for pid, used in after.ours.items())
    counted = sum(used for pid, used in before.ours.items() if pid not in after.ours)
    ours += max(0.0, after.ended - before.ended - counted)  # such as the programs that a grader runs
    return (after.busy - before.busy - ours) / max(after.whole - before.whole, 1e-3)


def _may_cards_sleep() -> bool:
    """Whether an NVIDIA card has ever been switched off since the system started. A desktop's card never is."""
    times = (_attribute(card, "power/runtime_suspended_time") for card in NVIDIA_CARDS.glob("*:*"))
    return any(time not in ("", "0") for time in times)


def _are_cards_asleep() -> bool:
    """Whether the system has switched all NVIDIA cards off, as a laptop does with one that no program uses."""
    states = {_attribute(card, "power/runtime_status") for card in NVIDIA_CARDS.glob("*:*")}
    return states == {"suspended"}


def output_of(*command: str) -> str:
    """Return the output of a system command; "" where it is missing or fails, or would wake a graphics card."""
    if command[0] == "nvidia-smi" and _are_cards_asleep():
        return ""
    program = nvidia_smi() if command[0] == "nvidia-smi" else shutil.which(command[0])
    if program is None:
        return ""
    try:
        return subprocess.run([program, *command[1:]], capture_output=True, text=True, timeout=5, check=True).stdout
    except OSError, subprocess.SubprocessError, UnicodeDecodeError:
        return ""


def busy_on_gpu(table: str, ours: Collection[int]) -> str | None:
    """Return the name of a program, not one of ours, that keeps a GPU busy, from the table of `nvidia-smi pmon`."""
    lines = [line.lstrip("# ").split() for line in table.splitlines() if line.strip()]
    if not lines or not {"pid", "sm", "command"} <= set(lines[0]):
        return None
    pid, share, name = (lines[0].index(column) for column in ("pid", "sm", "command"))
    for line in lines[2:]:
        is_process = len(line) > name and line[pid].isdigit() and line[share].isdigit()
        if is_process and int(line[pid]) not in ours and int(line[share]) >= 100 * BUSY_GPU:
            return " ".join(line[name:])
    return None


def input_ended_at(properties: str) -> float | None:
    """Return when somebody last typed or moved the mouse, in unix seconds, from the login manager; inf: right now."""
    values = dict[str, str](re.findall(r"^(\w+)=(\w+)$", properties, re.MULTILINE))
    changed_at = values.get("IdleSinceHint", "")
    if not changed_at.isdecimal() or not int(changed_at):  # some desktops never report, and "no" then stays for ever
        return None
    return int(changed_at) / 1e6 if values.get("IdleHint") == "yes" else math.inf

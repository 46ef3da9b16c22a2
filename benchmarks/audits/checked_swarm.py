"""Measure what all checks cost a real swarm: two of them at the same time on this machine, one of which checks nothing.

In: seconds. Out: for each swarm the groups that it trained on, and its processes' CPU time for each. A learner trains on the
groups of one member, with the demo's model.

    python -m benchmarks.audits.checked_swarm 300
"""

import json
import subprocess
import sys
import time
from typing import NamedTuple

from benchmarks.harness.processes import Processes, cost
from benchmarks.speed.node import read_status
from p2prl.errors import P2prlError

START_S = 300.0
MODULES = {"with all checks": "p2prl", "without any": "benchmarks.audits.unchecked"}


class Swarm(NamedTuple):
    name: str
    nodes: tuple[subprocess.Popen, ...]

    def spent(self) -> float:
        return sum(cost(node.pid).cpu_s for node in self.nodes)


def start(processes: Processes, name: str, module: str) -> Swarm:
    """Start a founder's learner and a member that draws, and wait for versions."""
    learner, member = f"{name} learner", f"{name} member"
    home = processes.root / learner
    p2prl(home, "swarm", "create", "addition", "--name", "sums")
    first = processes.daemon(learner, "learner", recipe="sums", module=module)
    wait(processes, learner, lambda status: status.swarm.leader)
    invite = json.loads(p2prl(home, "--json", "invite"))["invite"]
    second = processes.daemon(member, "rollout", recipe=invite, module=module)
    wait(processes, learner, lambda status: status.training.step >= 10)
    return Swarm(learner, (first, second))


def wait(processes: Processes, name: str, holds) -> None:
    deadline = time.monotonic() + START_S
    while not ((status := read_status(processes.root / name)) and holds(status)):
        if time.monotonic() > deadline:
            raise P2prlError(f"{name} is not ready after {START_S:.0f} s: {processes.log_of(name)}")
        time.sleep(0.5)


def p2prl(home, *words: str) -> str:
    command = [sys.executable, "-P", "-m", "p2prl", "--home", str(home), *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stdout


def main(seconds: float) -> None:
    with Processes() as processes:
        swarms = {kind: start(processes, kind, module) for kind, module in MODULES.items()}

        def read() -> dict[str, tuple[float, int]]:
            return {
                kind: (swarm.spent(), read_status(processes.root / swarm.name).training.num_groups)
                for kind, swarm in swarms.items()
            }

        before = read()
        time.sleep(seconds)
        after = read()
    for kind in swarms:
        spent, groups = (late - early for early, late in zip(before[kind], after[kind], strict=True))
        print(f"{kind:16} {groups:6d} groups  {1000 * spent / groups:6.2f} ms of CPU time for each")


if __name__ == "__main__":
    main(float(sys.argv[1]))

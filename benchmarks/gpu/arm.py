"""One measurement of `bin/gpu-check`, in a process of its own: python -m benchmarks.gpu.arm FOLDER NUMBER COUNT NAME.

Several arms may start together, since starting takes longer than measuring. They then take turns for their timed parts.
"""

import json
import os
import pkgutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from filelock import FileLock

from benchmarks.gpu.workload import WORKLOADS, Workload

KINDS = {
    "node": "benchmarks.gpu.node_arm:node",
    "trainer": "benchmarks.gpu.process_arms:trainer",
    "engine": "benchmarks.gpu.process_arms:engine",
    "trl": "benchmarks.gpu.rival_arms:trl",
    "vllm": "benchmarks.gpu.rival_arms:bare_vllm",
    "batching": "benchmarks.gpu.rival_arms:transformers_batching",
}
SHARED_MEMORY = 0.3  # Among several arms, an engine gets this share of the card.
Figures = dict[str, Any]


class Arm(NamedTuple):
    """`name` is KIND:MODEL, and then the kind's options, each after a colon. This is arm `number` of `count` that run now."""

    folder: Path
    number: int
    count: int
    name: str

    @property
    def workload(self) -> Workload:
        return WORKLOADS[self.name.split(":")[1]]

    @property
    def options(self) -> list[str]:
        return self.name.split(":")[2:]

    @property
    def model(self) -> Path:
        return self.workload.model(self.folder)

    @property
    def seconds(self) -> float:
        """The length of a timed part."""
        return 3.0 if self.workload.name == "tiny" else 30.0

    @property
    def memory_share(self) -> float:
        """The share of the card that an engine may take; 0.0 leaves that to the engine."""
        return SHARED_MEMORY if self.count > 1 else 0.0

    @property
    def result_file(self) -> Path:
        return self.folder / "round" / f"{self.number}.json"

    def say_ready(self) -> None:
        (self.folder / "round" / f"{self.number}.ready").touch()

    def are_all_ready(self) -> bool:
        return len(list(self.folder.glob("round/*.ready"))) == self.count

    def card(self) -> FileLock:
        return FileLock(self.folder / "card.lock")

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Within, no other arm computes on the card."""
        self.say_ready()
        while not self.are_all_ready():
            time.sleep(0.2)
        with self.card():
            yield


if __name__ == "__main__":
    arm = Arm(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4])
    figures = pkgutil.resolve_name(KINDS[arm.name.split(":")[0]])(arm)
    arm.result_file.write_text(json.dumps(figures))
    sys.stdout.flush()
    os._exit(0)  # The check ends what is left, which is quicker than the libraries' own ends.

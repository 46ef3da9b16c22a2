"""Runs a function in several processes that are the ranks of one learner.

results = run_ranks(work, 3, folder)    # work(ranks, folder) is at the top of a file, and returns what pickle takes
"""

import pickle
import runpy
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from p2prl.trainer.parallel.ranks import Ranks


def run_ranks(work: Callable[[Ranks, Path], Any], count: int, folder: Path) -> list[Any]:
    """Return each rank's result. Where one fails, the others lose their connection to it, and fail too."""
    command = [sys.executable, "-m", __name__, work.__code__.co_filename, work.__name__, str(folder), str(count)]
    processes = [subprocess.Popen([*command, str(number)], cwd=Path(__file__).parents[1]) for number in range(count)]
    try:
        assert [process.wait() for process in processes] == [0] * count
    finally:
        for process in processes:
            process.kill()
    return [pickle.loads((folder / f"result {number}").read_bytes()) for number in range(count)]


def main(path: str, name: str, folder: str, count: str, number: str) -> None:
    torch.set_num_threads(1)
    work, ranks = runpy.run_path(path)[name], Ranks(int(number), int(count))
    ranks.init_process_group(f"{folder}/meeting")
    Path(folder, f"result {number}").write_bytes(pickle.dumps(work(ranks, Path(folder))))
    ranks.all_gather(None)  # nobody leaves while another one needs it


if __name__ == "__main__":
    main(*sys.argv[1:])

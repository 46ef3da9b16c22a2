"""`p2prl track` with the trackers' own clients: each step once, also after an outage, and live from a node."""

import json
import os
import sqlite3
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from p2prl import Node
from p2prl.cli.main import group
from p2prl.cli.model import track, trackers
from p2prl.core.runs import find_run
from p2prl.evaluation.history import History
from p2prl.evaluation.results import Score
from p2prl.operations.reporter import Reporter
from p2prl.operations.runs.tracking import Ledger
from p2prl.operations.successor import ContinueRequest, continue_run
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import SwarmStatus, TrainingStatus
from tests.unit.cli.homes import RECIPE, add_versions, make_home, other_swarm, write_history
from tests.unit.web.nodes import Served, status

METRICS = lambda step: {"metrics": {"loss": step / 10, "eval_reward": 0.5, "eval_step": 0.0}}  # noqa: E731


@pytest.fixture
def swarm_home(home: Path) -> Home:
    """A node's home whose store has three versions."""
    made = make_home(home)
    Identity.create(made.identity)
    add_versions(made, 3, (), over=METRICS)
    return made


def p2prl(home: Home, *args: str, once: bool = True) -> Result:
    command = ["--home", str(home.state.parent), "track", *args, *["--once"] * once]
    return CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, command)


def own_process(home: Home, *args: str, **environ: str) -> None:
    """Run the command as users do: these clients leave threads and handlers in their process."""
    command = [sys.executable, "-m", "p2prl", "--home", str(home.state.parent), "track", "--once", *args]
    done = subprocess.run(command, env=os.environ | environ, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr


def points(folder: Path, name: str) -> list[tuple[int, float]]:
    (run,) = folder.iterdir()
    found = EventAccumulator(str(run)).Reload()
    return [(each.step, pytest.approx(each.value)) for each in found.Scalars(name)]


def test_tensorboard_has_each_step_once(swarm_home: Home, tmp_path: Path) -> None:
    args = ("--to", "tensorboard", "--project", str(tmp_path / "board"))
    assert p2prl(swarm_home, *args).exit_code == 0
    add_versions(swarm_home, 5, (), over=METRICS)  # two more, while nobody tracked
    result = p2prl(swarm_home, *args)
    assert result.exit_code == 0 and "up to 5" in result.stdout
    assert points(tmp_path / "board", "train/loss") == [(step, step / 10) for step in range(1, 6)]
    assert points(tmp_path / "board", "eval/reward") == [(0, 0.5)]


@pytest.mark.slow
def test_trackio_has_each_step_once(swarm_home: Home, tmp_path: Path) -> None:
    for num in (3, 5):
        add_versions(swarm_home, num, (), over=METRICS)
        own_process(swarm_home, "--to", "trackio", "--project", "sums", TRACKIO_DIR=str(tmp_path / "trackio"))
    with sqlite3.connect(tmp_path / "trackio" / "sums.db") as database:
        rows = database.execute("SELECT step, metrics FROM metrics WHERE step > 0 ORDER BY step").fetchall()
    assert [(step, json.loads(text)["train/loss"]) for step, text in rows] == [
        (step, step / 10) for step in range(1, 6)
    ]


@pytest.mark.slow
def test_wandb_gets_all_steps(swarm_home: Home, tmp_path: Path) -> None:
    own_process(swarm_home, "--to", "wandb", WANDB_MODE="offline", WANDB_DIR=str(tmp_path))
    (file,) = tmp_path.glob("wandb/offline-run-*/*.wandb")
    assert file.read_bytes().count(b"train/loss") >= 3


def test_new_steps_of_a_running_node_follow(
    node: Served, swarm_home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rounds = iter([4, 5])

    def sleep(seconds: float) -> None:
        if (step := next(rounds, None)) is None:
            raise KeyboardInterrupt
        add_versions(swarm_home, step, (), over=METRICS)
        write_history(swarm_home, History({step - 2: Score(step / 8)}))  # scores come late
        node.node.status = status(swarm=SwarmStatus(id=RECIPE.swarm_id.hex()), training=TrainingStatus(step=step))

    monkeypatch.setattr(track, "sleep", sleep)
    assert p2prl(swarm_home, "--to", "tensorboard", "--project", str(tmp_path / "board"), once=False).exit_code == 130
    assert points(tmp_path / "board", "eval/reward") == [(0, 0.5), (2, 0.5), (3, 0.625)]
    assert points(tmp_path / "board", "train/loss") == [(step, step / 10) for step in range(1, 6)]
    assert [step for step, _ in points(tmp_path / "board", "node/tokens_per_s")] == [4, 5]


def test_a_tracker_that_is_down_is_tried_again(
    swarm_home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float] = []

    class Down(trackers.TensorBoard):
        """Breaks off at its second step, and does not open the next time."""

        def __init__(self, run: trackers.Run) -> None:
            if len(waits) == 1:
                raise ConnectionError("no route to host")
            super().__init__(run)

        def log(self, step: int, at: float, values: Any) -> None:
            if step == 2 and not waits:
                raise TimeoutError("no answer")
            super().log(step, at, values)

    monkeypatch.setitem(trackers.TRACKERS, "trackio", Down)

    def sleep(seconds: float) -> None:
        waits.append(seconds)
        if len(waits) > 2:
            raise KeyboardInterrupt

    monkeypatch.setattr(track, "sleep", sleep)
    result = p2prl(swarm_home, "--to", "trackio", "--project", str(tmp_path / "board"), once=False)
    assert result.exit_code == 130 and "no answer" in result.stderr and "no route to host" in result.stderr
    assert waits == [track.RETRY_S, track.RETRY_S, track.POLL_S]
    assert points(tmp_path / "board", "train/loss") == [(step, step / 10) for step in (1, 2, 3)]


def test_steps_of_the_next_swarm_stay_out_of_the_run(swarm_home: Home, tmp_path: Path, monkeypatch) -> None:
    def sleep(seconds: float) -> None:
        other_swarm(swarm_home)
        add_versions(swarm_home, 4, (), over=METRICS, recipe=find_run(swarm_home).recipe)

    board = trackers.TensorBoard(trackers.Run(str(tmp_path / "board"), "id", "run", {}))
    monkeypatch.setattr(track, "sleep", sleep)
    track.follow(swarm_home, "", find_run(swarm_home).id, board, Ledger(tmp_path / "ledger", -1), False)
    board.close()
    assert [step for step, _ in points(tmp_path / "board", "train/loss")] == [1, 2, 3]


def test_a_continued_run_is_one_curve_with_the_numbers_of_the_api(swarm_home: Home, tmp_path: Path) -> None:
    def send(project: str) -> Path:
        assert p2prl(swarm_home, "--to", "tensorboard", "--project", str(tmp_path / project)).exit_code == 0
        return tmp_path / project

    add_versions(swarm_home, 3, (2,), over=METRICS)
    send("early")
    continue_run(swarm_home, ContinueRequest(step=2), Reporter())
    successor = find_run(swarm_home).recipe
    add_versions(swarm_home, 4, (), over=lambda step: {"metrics": {"loss": 1.0}, "published_at": 1e9}, recipe=successor)
    send("early")
    write_history(swarm_home.of(successor.swarm_id), History({4: Score(0.75)}))
    metrics = Node(swarm_home, "addition").metrics()
    scores = [(row["step"], row["eval_reward"]) for row in metrics if "eval_reward" in row]
    assert scores == [(0, 0.5), (4, 0.75)]
    assert points(send("early"), "eval/reward") == scores == points(send("late"), "eval/reward")
    assert points(tmp_path / "late", "train/loss") == [(1, 0.1), (2, 0.2), (3, 1.0), (4, 1.0)]
    assert points(tmp_path / "early", "train/loss")[2:] == [(3, 0.3), (3, 1.0), (4, 1.0)]

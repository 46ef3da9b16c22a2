"""`p2prl data export`: the archive of a home as a table that others read."""

import json
import struct
import sys
from pathlib import Path

import msgspec
import pyarrow.parquet
import pytest
from click.testing import CliRunner, Result

from p2prl.cli.main import group
from p2prl.records import Segment, Trajectory
from p2prl.runtime.paths import Home
from p2prl.step_records import StepInput
from tests import factories
from tests.unit.cli.homes import add_versions, make_home
from tests.unit.conftest import MakeStores
from tests.unit.learner.test_archive import config, keep, step_of


def export(home: Home, file: Path, *args: str) -> Result:
    runner = CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"})
    return runner.invoke(group, ["--home", str(home.state.parent), "data", "export", "--parquet", str(file), *args])


def two_versions(given: StepInput) -> StepInput:
    """The step with an answer that two versions drew, with a token of the task between."""
    logprobs = struct.pack("<4f", -0.5, 0.0, -0.25, -1.0)
    answer = factories.completion(
        3, 4, 5, 1, logprobs=logprobs, segments=(Segment(0, 1), Segment(0, 1, False), Segment(1, 2))
    )
    old, new = factories.version(3), factories.version(4)
    drawn = msgspec.structs.replace(
        given.groups[0], versions=(old, new), trajectories=(Trajectory(answer, 1.0, "right"),)
    )
    return msgspec.structs.replace(given, groups=(drawn,), ages=((1, 0),))


async def test_a_row_has_all_that_a_step_used(open_node_stores: MakeStores, tmp_path: Path) -> None:
    stores = open_node_stores(config=config())
    report, given = step_of(5)
    home = make_home(tmp_path / "home")
    assert stores.context.home.archive == home.archive
    await keep(stores, [step_of(4), (report, two_versions(given))])
    result = export(home, tmp_path / "answers.parquet", "--json")
    assert result.exit_code == 0, result.output
    said = json.loads(result.stdout)
    assert (said["steps"], said["answers"]) == (2, 3)
    row = pyarrow.parquet.read_table(tmp_path / "answers.parquet").to_pylist()[-1]
    made = given.groups[0]
    assert row == {
        "step": 5, "version": str(report.version), "group": given.group_ids[0].hex(), "maker": made.worker,
        "made_at": factories.NOW, "engine": "scripted 1", "environment": "addition", "prompt_index": made.prompt_index,
        "prompt": "123",
        "text": "123", "prompt_ids": [3, 4, 5], "temperature": 1.0, "token_ids": [3, 4, 5, 1],
        "logprobs": [-0.5, 0.0, -0.25, -1.0],
        "drawn": [True, False, True, True], "token_steps": [3, 3, 4, 4], "token_ages": [1, 1, 0, 0], "reward": 1.0,
        "detail": "right", "finish_reason": "stop",
    }  # fmt: skip


async def test_steps_that_other_nodes_led_are_named_as_missing(open_node_stores: MakeStores, tmp_path: Path) -> None:
    home = make_home(tmp_path / "home")
    report, given = step_of(2)
    report = msgspec.structs.replace(report, version=add_versions(home, 3, ())[1].version)
    await keep(open_node_stores(config=config()), [(report, given)])
    assert "2 of the swarm's 3 steps are not in it" in export(home, tmp_path / "answers.parquet").stderr


def test_without_an_archive_it_says_how_to_get_one(tmp_path: Path) -> None:
    home = make_home(tmp_path / "home")
    add_versions(home, 1, ())
    result = export(home, tmp_path / "answers.parquet")
    assert result.exit_code == 2 and "--set learner.keep=all" in result.stderr
    assert not (tmp_path / "answers.parquet").exists()


async def test_without_pyarrow_it_says_how_to_get_it(
    open_node_stores: MakeStores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = make_home(tmp_path / "home")
    await keep(open_node_stores(config=config()), [step_of(1)])
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    result = export(home, tmp_path / "answers.parquet")
    assert result.exit_code == 2 and "--install data" in result.stderr

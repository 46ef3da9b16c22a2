"""`bin/bench replay` trains again on a home's archive: the same steps for each objective."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from benchmarks.cli import bench
from benchmarks.harness.sampler import Sampler
from p2prl.models.builtin import WEIGHTS
from p2prl.records import Version
from p2prl.runtime import codec
from p2prl.step_records import StepInput, StepReport
from tests.unit.cli.homes import BASE, RECIPE, make_home
from tests.unit.conftest import MakeStores
from tests.unit.learner.test_archive import config, keep


def replay(home: Path, *args: str) -> Result:
    options = ["--home", str(home), "--prompts", "4", "--eval-every", "1"]
    return CliRunner().invoke(bench, ["replay", *options, *args])


@pytest.mark.slow
async def test_each_objective_meets_the_archived_steps(open_node_stores: MakeStores, tmp_path: Path) -> None:
    make_home(tmp_path / "home")
    sampler, parent, steps = Sampler(RECIPE, tmp_path), BASE, []
    sampler.load(WEIGHTS, BASE)
    for number in (1, 2):
        groups = tuple(group for group, _ in sampler.draw(range(4 * number, 4 * number + 4), number))
        ids = tuple(codec.content_hash(codec.encode(group)) for group in groups)
        version = Version(1, number, bytes([number]) * 32)
        given = StepInput(groups, ids, ((number - 1,),) * 4, parent, 1, 0.0)
        steps.append((StepReport(version, "", (), 1.0, {}, 32, 128, 1.0, ()), given))
        parent = version
    await keep(open_node_stores(config=config()), steps)
    result = replay(tmp_path / "home", "grpo", "--json", "--out", str(tmp_path / "out"))
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    own, other = found["runs"]
    assert (own["objective"], other["objective"]) == ("recipe", "grpo")
    assert own["evaluations"][0] == other["evaluations"][0], "both begin with the same weights"
    assert own["num_updates"] + own["num_skipped"] == 2 and len(found["traces"]["grpo"]["grad_norm"]) == 2
    assert found["traces"]["recipe"]["grad_norm"] != found["traces"]["grpo"]["grad_norm"]
    assert json.loads((tmp_path / "out" / "replay.json").read_bytes()) == found
    assert (tmp_path / "out" / "replay.png").read_bytes().startswith(b"\x89PNG")


def test_a_home_without_an_archive_is_told_how_to_make_one(tmp_path: Path) -> None:
    make_home(tmp_path / "home")
    result = replay(tmp_path / "home")
    assert result.exit_code == 2 and "--set learner.keep=all" in result.stderr

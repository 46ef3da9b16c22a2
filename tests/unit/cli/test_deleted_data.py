"""`runs delete` removes a run's data from its founder's home. Every private value has the marker PRIVATE."""

import json
from pathlib import Path

import pytest
from PIL import Image

from p2prl.cli.swarm.join import set_up
from p2prl.core.runs import find_run, remember_run
from p2prl.operations.inputs.stored_rows import data_file
from tests import vision
from tests.unit.cli.test_runs import train
from tests.unit.cli.test_shared_columns import ROWS
from tests.unit.cli.test_shared_columns import founder as founder
from tests.unit.cli.test_weights import p2prl

pytestmark = pytest.mark.slow
OTHER_RATE = ("--set", "learner.learning_rate=1e-4")


def begin(founder, *words, name="x", **options):
    recipe = founder.new(*words, name=name, **options)
    set_up(founder.home, f"{name}.toml", ())
    return recipe


def delete(founder, name="x"):
    done = p2prl(founder.home, "runs", "delete", name, "--yes")
    assert done.exit_code == 0, done.output
    return " ".join(done.output.split())


def data_left(founder):
    files = [path for path in (founder.folder / "home").rglob("*") if path.is_file()]
    return [path.name for path in files if path.parent == founder.home.datasets or b"@example.org" in path.read_bytes()]


def test_the_table_its_images_and_the_demonstrations_go(founder, prepare_in_process):
    vision.write("idefics3", founder.folder / "model")
    for number in range(12):
        Image.new("RGB", (16, 16), (number, 0, 0)).save(f"{number}.png")
    rows = [row | {"image": f"{number}.png"} for number, row in enumerate(ROWS[:12])]
    Path("shown.jsonl").write_text(json.dumps(rows[0] | {"question": "1+1=", "completion": "2"}))
    options = ("--model", "folder:model", "--demonstrations", "shown.jsonl", "--set", "sampling.max_new_tokens=4")
    begin(founder, *options, rows=rows)
    assert {Path(name).suffix for name in data_left(founder)} == {".jsonl", ".whole", ".images", ".demonstrations"}
    assert "stays, since" not in delete(founder)
    assert data_left(founder) == [] and Path("rows.jsonl").exists() and Path("0.png").exists()


def test_the_table_from_before_a_trial_call_goes_too(founder):
    code = "def f(completions, **kw):\n    return [len(each) for each in kw['lev' + 'el']]"
    begin(founder, "--reward", "r.py", code=code)
    delete(founder)
    assert [name for name in data_left(founder) if not name.startswith("reward-")] == []


def test_data_stays_until_its_last_run_is_deleted(founder):
    begin(founder)
    other = begin(founder, *OTHER_RATE, name="y")
    Path("y.toml").unlink()
    assert "stays, since another run uses it" in delete(founder)
    assert len(founder.rows(other)) == len(ROWS)
    delete(founder, "y")
    assert data_left(founder) == []


def test_a_recipe_that_has_not_run_keeps_its_data(founder):
    begin(founder)
    waiting = founder.new("--from", "x.toml", *OTHER_RATE, name="y")
    assert "y.toml uses it" in delete(founder)
    assert len(founder.rows(waiting)) == len(ROWS)


def test_a_successor_that_has_not_run_loses_its_data_and_keeps_that_of_another_run(founder):
    first = founder.new()
    train(founder.home, "x.toml", {1: 0.5})
    second = begin(founder, name="y", rows=ROWS[:40])
    arguments = ("recipe", "continue", "--from", "x", "--param", "columns=level", "--yes")
    assert p2prl(founder.home, *arguments).exit_code == 0
    successor = find_run(founder.home, "x").recipe
    assert successor.environment.name != first.environment.name
    delete(founder)
    kept = [data_file(founder.home, each, each.environment.name) for each in (first, successor, second)]
    assert [bool(path) for path in kept] == [False, False, True]


def test_the_draft_of_a_public_swarm_keeps_nothing(founder):
    founder.new()
    assert p2prl(founder.home, "swarm", "create", "x.toml", "--name", "open", "--no-ipfs").exit_code == 0
    remember_run(founder.home, *find_run(founder.home, "open"))
    delete(founder, "open")
    assert data_left(founder) == []


def test_unrelated_data_stays_and_the_same_command_writes_the_recipe_again(founder):
    unrelated = founder.new(name="y", rows=ROWS[:40])
    Path("y.toml").rename("moved.toml")
    recipe = begin(founder)
    delete(founder)
    assert len(founder.rows(unrelated)) == 40
    Path("x.toml").unlink()
    assert founder.new() == recipe and len(founder.rows(recipe)) == len(ROWS)

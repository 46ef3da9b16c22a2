"""Another test set keeps the recipe's task, and has no row that was trained on."""

import json

import pytest

from p2prl.data.split import HELD_OUT_FROM
from p2prl.environments.registry import load_environment
from p2prl.errors import ConfigError
from p2prl.operations.inputs.stored_rows import held_out_tasks
from p2prl.operations.inputs.trained_rows import without_trained
from p2prl.operations.reporter import Reporter
from p2prl.operations.runs.other_test_set import with_test_set
from tests.unit.cli.test_shared_columns import Founder


def sums(numbers, column="question"):
    return [{column: f"{n}+1", "answer": str(n + 1)} for n in numbers]


@pytest.fixture
def founder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Founder(tmp_path)


def on_rows(founder, recipe, rows, **params):
    (founder.folder / "test.jsonl").write_text("\n".join(map(json.dumps, rows)))
    text = (founder.folder / "x.toml").read_text()
    return with_test_set(founder.home, (recipe, text), "test.jsonl", None, params, Reporter())


def test_only_the_rows_change(founder):
    recipe = founder.new("--param", "template={question}=", "--param", "tolerance=0.5", rows=sums(range(10, 50)))
    other = on_rows(founder, recipe, sums([99])).environment
    environment = load_environment(other.name, other.params, [founder.home.datasets])
    assert (environment.prompt(HELD_OUT_FROM), environment.reward(HELD_OUT_FROM, "90")[0]) == ("99+1=", 1)
    with pytest.raises(ConfigError, match=r"no column 'question'.*--param template"):
        on_rows(founder, recipe, sums([99], "problem"))


@pytest.mark.parametrize(("column", "params"), [("problem", {}), ("question", {"template": "{question}="})])
def test_trained_rows_stay_out(founder, column, params):
    recipe = founder.new(rows=sums(range(10, 50)))
    other = on_rows(founder, recipe, sums([*range(10, 50), 99], column), **params)
    other = other.model_copy(update={"environment": without_trained(founder.home, other, [recipe], Reporter())})
    tasks = {task.rstrip("=") for task in held_out_tasks(founder.home, other)}
    assert tasks == held_out_tasks(founder.home, recipe) | {"99+1"}
    trained = [int(row["answer"]) - 1 for row in founder.rows(recipe) if row["_split"] == "train"]
    with pytest.raises(ConfigError, match="every test row"):
        without_trained(founder.home, on_rows(founder, recipe, sums(trained, column), **params), [recipe], Reporter())

"""The data of an outdated recipe keeps its prompts and its test set, and gets today's graders."""

import json

import pyarrow
import pyarrow.parquet
import pytest
import tomlkit

from p2prl import recipe as recipes
from p2prl.data.rows import data_hash
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.environments.spec import open_environment, spec_of
from p2prl.errors import ConfigError
from p2prl.operations.document import recipe_of
from p2prl.operations.inputs.raw_data import convert_raw_data
from p2prl.operations.reporter import Reporter
from p2prl.recipe import data_folders, shipped
from p2prl.runtime.paths import Home, replace_file

START = f'name = "old"\n[model]\nsource = "builtin:addition"\nhash = "{"0" * 64}"\n'
ROWS = [{"question": f"What is {number % 40} + 1?", "answer": number % 40 + 1} for number in range(60)]
HELD_OUT = {f"What is {number} + 1?" for number in (17, 18, 24)}  # as 0.9.0 splits these rows


@pytest.fixture
def home(tmp_path):
    home = Home.locate(tmp_path / "home")
    home.datasets.mkdir(parents=True)
    return home


def member(home, rows=ROWS, name="rows.jsonl", **params):
    path = home.datasets / name
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    else:
        path.write_text("".join(json.dumps(row, separators=(",", ":")) + "\n" for row in rows))
    table = tomlkit.inline_table()
    table.update({"hash": data_hash(path), **params})
    return f'name = "dataset:{name}"\nparams = {table.as_string()}\n'


def converted(home, text):
    document = tomlkit.parse(text)
    convert_raw_data(home, document, recipes.parse(text, "old"), Reporter())
    return recipe_of(document, "new")


def opened(home, recipe):
    return open_environment(spec_of(recipe.environment, data_folders((home.datasets,))))


def task(home, *rows, **params):
    return opened(home, converted(home, f"{START}[environment]\n{member(home, *rows, **params)}"))


def held_out(environment):
    return {environment.prompt(HELD_OUT_FROM + row) for row in range(environment.num_held_out)}


@pytest.mark.parametrize("params", [{}, {"revision": 1}])
def test_each_row_stays_on_its_side(home, params):
    environment = task(home, **params)
    trained = [environment.prompt(row) for row in range(environment.num_prompts)]
    assert held_out(environment) == HELD_OUT
    assert trained == [row["question"] for row in ROWS if row["question"] not in HELD_OUT]


@pytest.mark.parametrize("name", ["rows.jsonl", "rows.parquet"])
@pytest.mark.parametrize(
    ("template", "prompt"),
    [
        ("{Q}\n{options}", " Which?\r\n\nA. 1\nB. 0"),
        ("{is_hard} {size}", "True 2.0"),
        ("\\boxed{size}{empty} {a.b}", "\\boxed2.0 {a.b}"),
    ],
)
def test_prompts_stay_as_they_were(home, name, template, prompt):
    row = {"Q": " Which?\r\n", "options": [1, 0], "is_hard": True, "size": 2.0, "empty": "", "key": 1, "_system": "No."}
    environment = task(home, [row], name, template=template, answer="key", grader="choice")
    assert (environment.prompt(0), environment.answer(0)) == (prompt, "B")


@pytest.mark.parametrize("reference", ["1/64", "Of 8 times 8, it is 1/64.", "8 * 8 = 64\n#### 0.015625"])
def test_a_fraction_is_never_read_as_its_denominator(home, reference):
    environment = task(home, [{"question": "Which share?", "answer": reference}], grader="number")
    assert [environment.reward(0, text)[0] for text in ("64", "It is 1/64.")] == [0, 1]


def test_a_reference_that_is_no_number_is_refused(home):
    with pytest.raises(ConfigError, match="row 1 of rows.jsonl.*--data"):
        task(home, [{"question": "Which root?", "answer": "3\\sqrt{7}"}], grader="number")


def test_a_mix_and_evaluation_sets_are_converted(home):
    inline = member(home).strip().replace("\n", ", ")
    text = f'{START}[environment]\nmix = [{{ name = "addition" }}, {{ {inline} }}]\n[[eval.sets]]\n{member(home)}'
    recipe = converted(home, text)
    assert recipe.environment.mix[0].params == {} and recipe.environment.mix[1] == recipe.eval.sets[0]
    assert opened(home, recipe).num_prompts is None and recipe.eval.sets[0].params["revision"] == 2


def test_only_the_file_with_the_recipes_hash_is_taken(home):
    text = f"{START}[environment]\n{member(home)}"
    content = (home.datasets / "rows.jsonl").read_bytes()
    member(home, ROWS[1:])
    with pytest.raises(ConfigError, match="rows.jsonl.*hash"):
        converted(home, text)
    replace_file(home.of(recipes.parse(text, "old").swarm_id).data / "rows.jsonl", content)  # as from a peer
    assert held_out(opened(home, converted(home, text))) == HELD_OUT
    with pytest.raises(ConfigError, match="no hash"):
        converted(home, f'{START}[environment]\nname = "dataset:rows.jsonl"')


@pytest.mark.parametrize("has_run", [False, True])
def test_a_converted_file_keeps_its_own_split_unless_it_was_trained_on_by_another(home, has_run):
    rows = [{"_split": "train" if number else "test", "_reference": ["1"], **row} for number, row in enumerate(ROWS)]
    text = f"{START}[environment]\n{member(home, rows)}"
    if has_run:
        replace_file(home.of(recipes.parse(text, "old").swarm_id).recipe_file, text.encode())
    assert (held_out(opened(home, converted(home, text))) == {ROWS[0]["question"]}) != has_run


@pytest.mark.slow
def test_a_file_in_another_layout_is_converted_as_new_data_is(home):
    environment = task(home, [{"problem": "Six times 7?", "solution": "It is \\boxed{42}."}], grader="number")
    assert (environment.prompt(0), environment.answer(0)) == ("Six times 7?", "42")


@pytest.mark.slow
def test_school_maths_has_its_converted_data_and_pays_its_own_references(home):
    old = (shipped().parents[1] / "tests/vectors/recipes/school-maths.toml").read_text()
    recipe = recipes.find("school-maths")[0]
    assert converted(home, old).environment.params["hash"] == recipe.environment.params["hash"]
    environment = open_environment(spec_of(recipe.environment, data_folders()))
    for row in range(60):
        assert environment.reward(row, environment.answer(row))[0] == 1, environment.prompt(row)
    root = next(row for row in range(environment.num_prompts) if "\\sqrt{63}" in environment.prompt(row))
    assert environment.reward(root, "The answer is 3\\sqrt{7}.")[0] == 1

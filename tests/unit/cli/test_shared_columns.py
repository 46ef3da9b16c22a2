"""Members get only what a recipe reads. Every private value of a founder's files has the marker PRIVATE."""

import json
import textwrap

import pytest
import tomlkit
from click.testing import CliRunner

from p2prl import recipe as recipes
from p2prl.cli.main import group
from p2prl.data.columns import Readers, read_stored, shed
from p2prl.data.demonstrations import find_file
from p2prl.environments.messages import RewardInput
from p2prl.errors import ConfigError
from p2prl.founder_code import consent
from p2prl.founder_code.calling import RewardFunctions
from p2prl.founder_code.messages import Setup
from p2prl.operations.inputs.data import keep_file
from p2prl.operations.inputs.data_source import whole_copy
from p2prl.operations.inputs.shared_data import share_columns
from p2prl.operations.inputs.stored_rows import data_file
from p2prl.runtime.paths import Home

ROWS = [
    {"question": f"{n}+1=", "answer": str(n + 1), "level": f"L{n}", "email": f"PRIVATE{n}@example.org"}
    for n in range(10, 70)
]


class Founder:
    def __init__(self, folder):
        self.folder = folder
        self.home = Home.locate(folder / "home")

    def new(self, *words, rows=ROWS, code="", name="x"):
        (self.folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
        if code:
            (self.folder / "r.py").write_text(textwrap.dedent(code))
        data = () if "--from" in words else ("--data", str(self.folder / "rows.jsonl"))
        command = ["--home", str(self.folder / "home"), "recipe", "new", name, *data, "--no-try", *words]
        done = CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, command)
        assert done.exit_code == 0, (done.output, done.exception)
        self.said = " ".join(done.output.split())
        return recipes.load(self.folder / f"{name}.toml")

    def rows(self, recipe):
        return list(read_stored(data_file(self.home, recipe, recipe.environment.name)))

    def fetched(self, recipe):
        """Return all that a member can fetch."""
        files = [self.folder / f"{recipe.name}.toml", data_file(self.home, recipe, recipe.environment.name)]
        files += [consent.stored_file(recipe, self.home)] if recipe.has_reward_code else []
        files += [find_file(recipe.warm_start.hash, [self.home.datasets])] if recipe.warm_start.hash else []
        return b"".join(file.read_bytes() for file in files)


@pytest.fixture
def founder(tmp_path, monkeypatch):
    folder = tmp_path / "PRIVATE-client"
    folder.mkdir()
    monkeypatch.chdir(folder)
    return Founder(folder)


def sides(rows):
    return [(row["question"], row["_split"]) for row in rows]


def test_a_grader_s_data_has_no_unused_column_and_the_same_split(founder):
    plain = founder.new(name="plain", rows=[{"question": row["question"], "answer": row["answer"]} for row in ROWS])
    recipe = founder.new()
    assert b"PRIVATE" not in founder.fetched(recipe)
    assert sides(founder.rows(recipe)) == sides(founder.rows(plain))
    assert "the columns answer, question." in founder.said and "only their names: email, level." in founder.said


@pytest.mark.slow
def test_no_marker_is_in_anything_that_members_fetch(founder):
    (founder.folder / "words").mkdir()
    (founder.folder / "words" / "list.txt").write_text("one")
    for name in (".env", "words/.env", "notes.py"):
        (founder.folder / name).write_text("NOTE = 'PRIVATE'")
    (founder.folder / "shown.jsonl").write_text(json.dumps({"prompt": "1+1=", "completion": "2", "by": "PRIVATE"}))
    code = "def same(completions, answer, **rest):\n    return [float(a == c) for a, c in zip(answer, completions)]"
    paths = ("--reward", str(founder.folder / "r.py"), "--reward-files", str(founder.folder / "words"))
    recipe = founder.new(*paths, "--demonstrations", "shown.jsonl", "--shots", "1", "--system", "1", code=code)
    assert b"PRIVATE" not in founder.fetched(recipe)
    listed = "the columns answer, question; the demonstrations; the files r.py, words/list.txt, with their comments"
    assert f"{listed}; the system prompt; 1 few-shot row." in founder.said


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "code"),
    [
        (("--reward", "r.py"), "def f(completions, **kw):\n    return [len(x) for x in kw.get('level')]"),
        (("--reward", "r.py"), "def f(completions, **kw):\n    return [len(x) for x in kw['lev' + 'el']]"),
        (("--reward", "r.py", "--param", "columns=[level]"), "def f(completions):\n    return [0] * len(completions)"),
        (
            ("--reward", "r.py"),
            """
            def _clean(email):
                return email.strip()

            def f(completions, level, **columns):
                print(columns)
                return [float("email" not in _clean(each)) for each in completions]
            """,
        ),
        (
            ("--environment-factory", "r.py", "--model", "folder:model"),
            """
            class Game:
                def reset(self, **row):
                    self.__dict__.update(row)
                    return str(len(self.level))

                def get_reward(self):
                    return 1.0
            """,
        ),
    ],
    ids=["named", "read in a trial", "listed", "only mentioned", "read by reset"],
)
def test_code_gets_the_columns_that_it_needs_and_no_others(founder, words, code):
    if "--model" in words:
        from tests import families

        families.write(families.Family("", "", "llama", {"max_position_embeddings": 1024}), founder.folder / "model")
    recipe = founder.new(*words, code=code)
    assert b"@example.org" not in founder.fetched(recipe)
    assert all(row["level"] == f"L{row['question'][:2]}" and "_reference" not in row for row in founder.rows(recipe))


@pytest.mark.parametrize("choice", ["r.py:no_echo", "r.py:no_echo,short"])
def test_a_string_or_an_unchosen_reward_sends_no_column(founder, choice):
    code = """
        def no_echo(prompts, completions, **columns):
            return [float(each["role"] == "user") for each in prompts[0]][:1] * len(completions)

        def short(completions):
            return [len(each) for each in completions]

        def by_user(completions, user):
            return [len(each) for each in user]
    """
    rows = [{"prompt": [{"role": "user", "content": row["question"]}], "user": row["email"]} for row in ROWS]
    recipe = founder.new("--reward", choice, "--no-trust-code", code=code, rows=rows)
    assert b"PRIVATE" not in founder.fetched(recipe) and "only their names: user." in founder.said


@pytest.mark.slow
def test_edited_code_gets_a_column_back_from_the_founder_s_home_only(founder):
    first = founder.new("--reward", "r.py", code="def f(completions):\n    return [0] * len(completions)")
    edited = "def f(completions, level):\n    return [len(each) for each in level]"
    second = founder.new("--from", "x.toml", name="y", code=edited, rows=[])
    assert sides(founder.rows(second)) == sides(founder.rows(first))
    assert founder.rows(second)[0]["level"] == "L10" and b"PRIVATE" not in founder.fetched(second)
    whole_copy(founder.home, first.environment.name).unlink()
    document = tomlkit.parse((founder.folder / "y.toml").read_text())
    document["environment"] = tomlkit.parse((founder.folder / "x.toml").read_text())["environment"]
    with pytest.raises(ConfigError, match=r"'level'.*--data"):
        share_columns(founder.home, document, first)


def test_a_stored_run_sheds_its_columns_once(founder):
    recipe = founder.new()
    document = tomlkit.parse((founder.folder / "x.toml").read_text())
    whole = whole_copy(founder.home, recipe.environment.name).rename(founder.folder / "whole.jsonl")
    name, digest = keep_file(founder.home, whole, "rows")
    document["environment"]["name"] = name
    document["environment"]["params"]["hash"] = digest
    for _ in range(2):
        share_columns(founder.home, document, recipe)
        assert recipes.parse(tomlkit.dumps(document), "x").environment == recipe.environment


def test_objects_and_chats_keep_only_the_parts_that_are_read(tmp_path):
    chat = [{"role": "user", "content": "Hi", "author": "PRIVATE"}]
    row = {"_split": "train", "messages": chat, "info": {"right": "1", "email": "PRIVATE"}, "_reference": ["1"]}
    (tmp_path / "a").write_text(json.dumps(row))
    assert shed(tmp_path / "a", tmp_path / "b", Readers("{messages}", "info.right")) == {"messages", "info"}
    (kept,) = read_stored(tmp_path / "b")
    assert (kept["messages"], kept["info"]) == ([{"role": "user", "content": "Hi"}], {"right": "1"})


def swallowed(value):
    try:
        return float(value)
    except BaseException:  # noqa: BLE001
        return 0.0


@pytest.mark.parametrize(
    ("function", "is_refused"),
    [
        (lambda completions, **kw: [float(each == "a") for each in kw.get("email")], True),
        (lambda completions, **kw: [float(isinstance(each, str)) for each in kw["email"]], True),
        (lambda completions, **kw: [swallowed(each) for each in kw["email"]], True),
        (lambda completions, **kw: [len(json.dumps(kw["email"]))], True),
        (lambda completions, email=None: [float(email is None)], True),
        (lambda completions, **kw: [{key: kw[key][0] for key in ("email", "level")}["level"]], False),
    ],
)
def test_code_that_reads_a_withheld_column_gets_no_reward_and_a_remedy(function, is_refused):
    required = {"folder": "/x", "entry": "r.py", "module": "r", "functions": ("f",), "is_chat": False, "scratch": "/y"}
    limits = {"readable": (), "devices": (), "keep": (), "secrets": (), "network": False, "memory_bytes": 0}
    functions = RewardFunctions({"f": function}, Setup(**required, **limits, max_steps=0, group_size=1), ())
    columns = json.dumps({"level": 3, "_withheld": ["email"]})
    values, (error,) = functions.score(RewardInput(({"role": "user", "content": "q"},), columns, ("a",), ((1,),)))
    functions.runner.close()
    assert values == (((None,),) if is_refused else ((3.0,),))
    assert ("'email'" in error and "--param columns=" in error) is is_refused


def test_data_that_came_without_a_column_is_refused_for_code_that_reads_it(founder):
    first = founder.new()
    shared = data_file(founder.home, first, first.environment.name)
    (founder.folder / "r.py").write_text(
        "def f(completions, **row):\n    return [len(each) for each in row['level']]\n"
    )
    command = ["--home", "other", "recipe", "new", "y", "--data", str(shared), "--reward", "r.py", "--no-try"]
    assert "this machine lacks the withheld column 'level'" in " ".join(
        CliRunner().invoke(group, command).output.split()
    )

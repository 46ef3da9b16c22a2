"""A reward file with its modules and data: what travels, what is reported, and what is refused."""

import contextlib
import io
import sqlite3
import zipfile
from pathlib import Path

import pytest

from p2prl.config import NodeConfig
from p2prl.errors import ConfigError
from p2prl.founder_code import bundle, consent
from p2prl.founder_code.client import RewardClient
from p2prl.founder_code.gather import gather
from p2prl.founder_code.secret_check import refuse_secrets, secret_variables
from p2prl.founder_code.source import outline
from p2prl.operations.consent import settle_consent
from p2prl.operations.inputs.reward_file import RewardFile
from p2prl.operations.inputs.shared_data import tell_what_members_get
from p2prl.operations.reporter import Reporter
from p2prl.recipe import find
from p2prl.recipe.sections import RewardSection
from p2prl.runtime.paths import Home
from tests.unit.environments.test_reward_code import GROUP

COUNTS = """
import sqlite3
def counts(completions):
    (count,) = sqlite3.connect("data/shop.sqlite").execute("select count(*) from items").fetchone()
    return [count * FACTOR] * len(completions)
"""
BESIDE = {"rewards.py": "from scale import FACTOR" + COUNTS, "scale.py": "FACTOR = 2"}
IN_PACKAGE = {
    "src/task/rewards.py": "from .parts.scale import FACTOR" + COUNTS,
    "src/task/__init__.py": "",
    "src/task/parts/scale.py": "from task.two import FACTOR",
    "src/task/two.py": "FACTOR = 2",
}
MADE_UP = "a1" * 12


class Notes(Reporter):
    text = ""

    def note(self, text):
        self.text += text + "\n"


@pytest.fixture
def home(tmp_path, monkeypatch):
    (tmp_path / "project" / "data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    with contextlib.closing(sqlite3.connect("data/shop.sqlite")) as shop:
        shop.executescript("pragma journal_mode=wal; create table items(id); insert into items values (1);")
    write({"data/.env": "private", "unrelated.py": "", "mine.toml": ""})
    home = Home.locate(tmp_path / "home")
    home.create()
    return home


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def recipe_with(home, code, files=()):
    write(code)
    section = RewardFile(next(iter(code)), files=files).section(home, Path.cwd(), False, notes := Notes())
    recipe = find("addition")[0].model_copy(update={"reward": RewardSection(**section)})
    tell_what_members_get(home, recipe, notes)
    return recipe, notes.text


@pytest.mark.parametrize("code", [BESIDE, IN_PACKAGE])
async def test_imported_modules_and_named_files_travel_under_one_consent(home, code):
    recipe, notes = recipe_with(home, code, ["data"])
    assert consent.stored_bundle(recipe, home).files.keys() == {*code, "data/shop.sqlite"}
    assert all(name in notes for name in (*code, "data/.env"))
    assert not recipe.reward.packages
    consent.stored_file(recipe, home).unlink()  # as in another home, which has only the originals
    assert settle_consent(home, recipe, "mine.toml", True, NodeConfig(), Reporter())
    edited = {list(code)[-1]: "FACTOR = 3"}
    assert not consent.may_score(recipe_with(home, code | edited, ["data"])[0], home)
    with pytest.raises(ConfigError, match=f"{list(code)[-1]} was changed"):
        settle_consent(home, recipe, "mine.toml", True, NodeConfig(), Reporter())
    client = RewardClient(recipe, home, NodeConfig().reward)
    scores = await client.score(GROUP)
    await client.stop()
    assert (scores.failure, scores.warning, scores.totals) == ("", "", (2.0, 2.0, 2.0))


def test_what_the_code_will_lack_is_named_and_a_lone_file_keeps_its_hash(home):
    text = COUNTS + "import os\nURL = os.getenv('JUDGE_URL')\ndef tidy(texts): pass\n"
    recipe, notes = recipe_with(home, {"rewards.py": text})
    assert all(word in notes for word in ("data/shop.sqlite", "--reward-files", "JUDGE_URL", "tidy"))
    assert consent.stored_file(recipe, home).read_text() == text


def test_files_that_only_the_script_part_uses_are_not_named(home):
    write({"rows.jsonl": "", "words.txt": ""})
    script = 'if __name__ == "__main__":\n    open("rows.jsonl", "w")\nelse:\n    open("words.txt")\n'
    _, notes = recipe_with(home, {"rewards.py": "def a(completions): pass\n" + script})
    assert "words.txt" in notes and "rows.jsonl" not in notes


@pytest.mark.parametrize(
    ("text", "functions", "is_chat"),
    [
        ("def a(completion_ids, **_): pass\ndef b(**given): given['completions']", "a b", False),
        ("from trl.rewards import think_format_reward, accuracy_reward as right", "think_format_reward right", True),
        ("from trl.rewards import accuracy_reward\ndef a(completions): accuracy_reward(completions)", "a", True),
        ("from trl.rewards import get_soft_overlong_punishment as make\na = make(9, 3)", "a", False),
        ("import trl\na = trl.rewards.get_cosine_scaled_reward(9)\nALL = [a]", "a", True),
        ("def f(completions, n): pass\na = partial(f, n=1)\nb = lambda completions: []", "a b", False),
        ("def make(n):\n def f(completions): pass\n return f\na = make(1)", "a", False),
        ("class C:\n def __call__(self, completions): pass\na = C()", "a", False),
        ("class C:\n def score(self, completions): pass\nc = C()\na = c.score", "a", False),
        ("def a(completions): pass\na = timed(a)\nTABLE = {'a': a}", "a", False),
        ("def a(completions): ask()['choices'][0]['message']['content']", "a", False),
    ],
)
def test_every_kind_of_reward_in_a_file_is_found(text, functions, is_chat):
    found = outline(text.encode(), "rewards.py")
    assert (found.functions, found.reads_messages) == (tuple(functions.split()), is_chat)


@pytest.mark.parametrize(
    ("name", "line"),
    [
        ("a.py", f"client = OpenAI(api_key='{MADE_UP}')"),
        ("a.py", f"x = 'sk-{MADE_UP}'"),
        ("a.py", f"os.environ['JUDGE_TOKEN'] = '{MADE_UP}'"),
        ("a.py", f"x = os.getenv('JUDGE_API_KEY', '{MADE_UP}')"),
        ("a.py", f"x = {{'Authorization': 'Bearer {MADE_UP}'}}"),
        ("a.py", f"x = 'postgres://me:{MADE_UP}@host/shop'"),
        ("a.py", f"x = 'ghp_{'a1' * 18}'"),
        ("a.py", f"x = 'AKIA{'A1' * 8}'"),
        ("a.py", f"x = 'xoxb-12-34-{'a1' * 12}'"),
        ("a.py", f"x = 'sk_live_{'a1' * 12}'"),
        ("a.py", f"x = 'SG.{'a' * 22}.{'b' * 43}'"),
        ("judge.yaml", f"api_key: {MADE_UP}"),
        ("notes.txt", "it is plain words"),
    ],
)
def test_a_secret_is_refused_by_its_place(name, line):
    variables = {"JUDGE_KEY": "plain words"}
    with pytest.raises(ConfigError, match=f"line 2 of {name}.*reward.secrets") as refusal:
        refuse_secrets({name: f"\n{line}\n".encode()}, variables)
    assert MADE_UP not in str(refusal.value) and "plain words" not in str(refusal.value)
    refuse_secrets({name: f"{line}  # not a secret".encode()}, variables)


def test_only_a_bundle_without_secrets_is_stored(home):
    harmless = "EOS_TOKEN = '<|im_end|>'; KEY = 'ground_truth_of_v2'; f(api_key='EMPTY', tokenizer='Qwen2.5-0.5B')"
    recipe_with(home, BESIDE | {"scale.py": harmless})
    with pytest.raises(ConfigError, match="scale.py.*API_KEY"):
        recipe_with(home, BESIDE | {"scale.py": f"API_KEY = '{MADE_UP}'"})
    assert len(list(home.datasets.iterdir())) == 1


@pytest.mark.parametrize(("name", "method"), [("../b.py", 0), ("/b.py", 0), ("b\x1b", 0), ("b", zipfile.ZIP_DEFLATED)])
def test_a_strangers_archive_neither_leaves_its_folder_nor_expands(name, method):
    with zipfile.ZipFile(blob := io.BytesIO(), "w", method) as archive:
        archive.comment = b'["a.py", "a"]'
        archive.writestr("a.py", "")
        archive.writestr(name, "")
    with pytest.raises(ConfigError, match="invalid"):
        bundle.decode(blob.getvalue(), "a.py")


@pytest.mark.parametrize(
    ("body", "form"),
    [
        ('return c[0]["content"]', "chat"),
        ('return c[0]["content"] if isinstance(c, list) else c', "text"),
        ('if isinstance(c, str):\n        return c\n    return c[-1].get("content")', "text"),
        ('return c[0]["content"] if isinstance(c[0]["content"], str) else ""', "chat"),
    ],
)
def test_code_that_takes_both_forms_gets_strings_for_string_prompts_as_in_trl(home, body, form):
    code = f"def _text(c):\n    {body}\n\ndef size(completions):\n    return [len(_text(c)) for c in completions]\n"
    assert recipe_with(home, {"rewards.py": code})[0].reward.format == form


def test_only_variables_that_the_code_will_lack_are_named(home):
    code = "import os\ndef f(completions):\n    return [os.getenv('PATH'), os.getenv('JUDGE_URL')]\n"
    notes = recipe_with(home, {"rewards.py": code})[1]
    assert "JUDGE_URL" in notes and "PATH" not in notes


def test_a_file_can_be_exempt_from_the_secret_check_but_not_for_this_machines_secrets():
    files = {"shop.sqlite": b"\0postgres://demo:example@localhost/shop\0"}
    with pytest.raises(ConfigError, match=r"# not a secret: shop\.sqlite$"):
        refuse_secrets(files, {})
    files["rewards.py"] = b"# not a secret: shop.sqlite\n"
    refuse_secrets(files, {})
    with pytest.raises(ConfigError, match="the variable PASSWORD"):
        refuse_secrets(files, {"PASSWORD": "demo:example"})
    assert list(secret_variables({"EOS_TOKEN": "<|im_end|>", "HF_TOKEN": "something"})) == ["HF_TOKEN"]


def test_only_a_string_of_the_code_counts_as_the_name_of_a_file(tmp_path):
    for name in ("answer", "words", "trials"):
        (tmp_path / name).touch()
    source = "def f(completions, answer):\n    open('words')\nif __name__ == '__main__':\n    open('trials')\n"
    (tmp_path / "rewards.py").write_text(source)
    assert gather(tmp_path / "rewards.py").left_out == ("words",)

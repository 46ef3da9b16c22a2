"""Which columns a founder's code looks up. Each case reads `level`, and only mentions any other name."""

import textwrap

import pytest

from p2prl.founder_code.lookups import looked_up_columns
from p2prl.recipe.sections import ToolsSection

REWARDS = {
    "parameter": "def f(prompts, completions, level, trainer_state, **kw): ...",
    "key": "def f(completions, **kw): return kw['level']",
    "get": "def f(**kw): return kw.get('level', 'user')",
    "compared": "def f(prompts, level, **kw): return prompts[0][0]['role'] == 'user' or 'email' in kw",
    "key of something else": "def f(completions, level, **kw): return json.loads(completions[0])['email']",
    "stored": "def f(completions, level, **kw): kw['email'] = 'user'",
    "constant": "KEY = 'level'\nOTHER = 'user'\ndef f(completions, **kw): return kw[KEY], OTHER",
    "hidden constant": "key = 'user'\ndef f(completions, **kw): return [kw[key] for key in ('level',)]",
    "default": "def make(key='level'): return lambda completions, **kw: kw[key]\nf = make()",
    "format": "ASK = '{level} {{user}}'\ndef f(completions, **kw): return ASK.format(**kw), '{email}'.format(email=1)",
    "one row": """
        def f(completions, **kw):
            row = {key: values[0] for key, values in kw.items()}
            return row["level"]
    """,
    "helper with the row": """
        def pick(row, key, email=""): return row[key]
        def f(completions, **kw): return pick(kw, "level"), pick({}, "user")
    """,
    "helper with the columns": """
        def part(completions, user, level, email, **kw): return part(completions, user, **kw, email=1)
        def f(completions, **kw): return part(completions, "x", email="y", **kw)
    """,
    "helper without the row": """
        def part(completions, model, user, **options): return options["email"]
        def f(completions, level): return part(completions, 1, 2, email=3)
    """,
    "list of parts": """
        def part(completions, level, **kw): ...
        PARTS = [part]
        def f(completions, **kw): return [each(completions, **kw) for each in PARTS]
    """,
    "unchosen reward": "def f(completions, level): ...\ndef g(completions, user, **kw): return kw['email']",
    "factory": """
        def make(key, user=None, **options):
            def reward(completions, **kw): return kw[key]
            return reward
        f = make("level", "email")
        g = make("user")
    """,
    "partial": "def g(completions, *, key, **kw): return kw[key]\nf = functools.partial(g, key='level')",
    "object": """
        class Judge:
            def __init__(self, key, model, **options): self.key = key
            def __call__(self, completions, **kw): return kw[self.key]
            def other(self, completions, email): ...
        f = Judge("level", "user")
    """,
    "method": "class Judge:\n    def score(self, completions, level): ...\nf = Judge().score",
    "wrapped": """
        def safe(function): return lambda *args, **kw: function(*args, **kw)
        def g(completions, level): ...
        f = safe(g)
    """,
    "imported": "from other import imported as f",
    "main": "def f(completions, level): ...\nif __name__ == '__main__':\n    f = lambda completions, user: 0",
}
GAME = """
class Game:
    def __init__(self, user="", **options): ...
    def reset(self, **row): self.row = row
    def write(self, email, model): ...
    def get_reward(self): return self.row["level"] == "user"
"""


def columns(code, rewards=("f",), **tools):
    files = {"r.py": textwrap.dedent(code).encode(), "other.py": b"def imported(completions, level): ..."}
    return looked_up_columns(files, rewards, ToolsSection(**tools))


@pytest.mark.parametrize("name", REWARDS)
def test_a_reward_looks_up_only_what_it_takes_from_the_row(name):
    assert columns(REWARDS[name]) - {"key"} == {"level"}  # A column `key` would replace the value of the partial.


def test_each_call_of_a_helper_counts():
    code = "def pick(row, key): return row[key]\ndef f(completions, **kw): return pick(kw, 'a'), pick(kw, 'b')"
    assert columns(code) == {"a", "b"}


@pytest.mark.parametrize("factory", ["class f(Game): ...", "def f(email=None): return Game()"])
def test_an_environment_gets_the_row_in_reset(factory):
    assert columns(GAME + factory, environment="f") == {"level"}


def test_the_column_environment_is_read_only_among_several_factories():
    assert columns(GAME + "f = {'user': Game}", environment="f") == {"level", "environment"}


def test_an_agent_s_first_parameter_is_no_column():
    code = "async def f(model, topic, **row): return await ask(model, [{'role': 'user', 'content': row['level']}])"
    assert columns(code, agent="f") == {"topic", "level"}

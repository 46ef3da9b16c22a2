"""Whatever TRL takes as a reward becomes a file that gives the same rewards."""

import linecache
import sys
import types

import pytest

from p2prl.api.reward_source import reward_module
from p2prl.errors import ConfigError
from p2prl.founder_code.source import outline

KEY = "made-up-0123456789"
CELL = """
import dataclasses, enum, functools, os, threading, typing, pydantic
import beside
from beside import longer
from typing import List, Optional
from functools import partial, update_wrapper
API_KEY = os.environ["JUDGE_API_KEY"]
HEADERS = {"Authorization": f"Bearer {API_KEY}"}
LIMIT = 1
def constant(completions: List[str], value: Optional[float] = 0.0, **columns):
    return [value + LIMIT] * len(completions)
def keyed(completions):
    return [len(API_KEY + HEADERS["Authorization"])]
def times(factor, offset=0):
    calls = 0
    def scaled(completions, offset=offset):
        nonlocal calls
        calls += 1
        return [factor * len(text) + offset + calls for text in completions]
    return scaled
def plus(number):
    def added(completions):
        return [number]
    return added
def renamed(number):
    function = plus(number)
    function.__name__ = f"plus-{number}"
    return function
def doubled(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return [2 * value for value in function(*args, **kwargs)]
    return wrapper
def negated(function):
    def wrapper(completions):
        return [-value for value in function(completions)]
    return wrapper
@doubled
def decorated(completions):
    return [1]
@negated
def hidden(completions):
    return [1]
class Mode(enum.Enum):
    STRICT = 3
class Person(pydantic.BaseModel):
    age: int = 7
@dataclasses.dataclass
class LengthReward:
    longest: int
    mode: Mode = Mode.STRICT
    key: str = ""
    def __call__(self, completions):
        return [self.longest + self.mode.value + len(self.key) + Person().age]
    def other(self, completions):
        return [-self.longest]
    @staticmethod
    def fixed(completions):
        return [4]
class Locked:
    def __init__(self, value):
        self.value, self.lock = value, threading.Lock()
    def __call__(self, completions):
        with self.lock:
            return [self.value]
changed = LengthReward(1)
changed.longest = 9
"""


@pytest.fixture
def notebook(tmp_path, monkeypatch):
    """Run cells as a kernel does: their text is in linecache alone, and __main__ has no file."""
    (tmp_path / "beside.py").write_text("LIMIT = 5\ndef longer(completions):\n    return [LIMIT]\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("JUDGE_API_KEY", KEY)
    monkeypatch.setitem(sys.modules, "__main__", kernel := types.ModuleType("__main__"))

    def run(last):
        for name, text in (("/cells/1.py", CELL), ("/cells/2.py", last)):
            monkeypatch.setitem(linecache.cache, name, (len(text), None, text.splitlines(True), name))
            exec(compile(text, name, "exec"), vars(kernel))
        del sys.modules["beside"]
        return kernel.rewards

    return run


@pytest.mark.parametrize(
    ("rewards", "names"),
    [
        ("partial(constant, value=3), partial(constant, value=4), constant", "constant constant_2 constant_3"),
        ("update_wrapper(partial(constant, value=3), constant)", "constant"),
        ("times(2, 1), times(3)", "scaled scaled_2"),
        ("plus(1), plus(2), renamed(3)", "added added_2 plus_3"),
        ("lambda completions: [1], lambda completions: [max(completions, key=lambda text: LIMIT)]", "reward reward_2"),
        ("doubled(constant), decorated, hidden, doubled(decorated)", "constant decorated wrapper decorated_2"),
        ("doubled(decorated)", "decorated"),
        (
            "LengthReward(3, key=API_KEY), changed, changed.other, changed.fixed",
            "length_reward length_reward_2 other fixed",
        ),
        ("Locked(LIMIT)", "locked"),
        ("keyed", "keyed"),
        ("constant, longer, lambda completions: beside.longer(completions) + [beside.LIMIT]", "constant longer reward"),
    ],
)
def test_the_file_gives_the_scripts_rewards_and_holds_no_key(notebook, rewards, names):
    functions = notebook(f"rewards = [{rewards}]\n")
    module = reward_module(functions)
    assert module.functions == tuple(names.split())
    assert KEY not in module.source and "import beside" not in module.source
    scope = {}
    exec(module.source, scope)
    assert [scope[name](["ab", "c"]) for name in module.functions] == [each(["ab", "c"]) for each in functions]


def test_a_key_that_the_notebook_asked_for_is_refused(notebook):
    with pytest.raises(ConfigError, match="API_KEY.*reward.secrets"):
        reward_module(notebook("getpass = str\nAPI_KEY = getpass('typed')\nrewards = [keyed]\n"))


def test_a_name_is_a_reward_model():
    found = outline(reward_module(["people/Judge-0.5B"]).source.encode(), "rewards.py")
    assert (found.functions, found.models) == (("judge_0_5b",), ("people/Judge-0.5B",))

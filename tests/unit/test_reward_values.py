"""The reward file has the script's data as it is at the call, or the script is told why not."""

import linecache
import sys
import types

import pytest

from p2prl.api.reward_source import reward_module
from p2prl.errors import ConfigError

IMPORTS = """
import argparse, dataclasses, datetime, functools, random, re, sqlite3, string, textwrap, threading, typing
import numpy as np, pydantic
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from decimal import Decimal
class Guarded:
    def __init__(self):
        self.lock, self.known = threading.Lock(), []
    def learn(self, item):
        self.known.append(item)
    def size(self):
        with self.lock:
            return len(self.known)
"""
ARGUMENTS = """
parser = argparse.ArgumentParser()
parser.add_argument("--scale", type=int)
parser.add_argument("--login")
parser.add_argument("--hf-token")
x = parser.parse_args(["--scale", "3", "--login", "private-one", "--hf-token", "private-two"])
"""


@pytest.fixture
def run(monkeypatch):
    """Return a function that runs cells as IPython does, and returns their `reward`."""
    monkeypatch.setitem(sys.modules, "__main__", kernel := types.ModuleType("__main__"))
    kernel.In = []

    def run_cells(text, result=None):
        for cell in (IMPORTS, text, f"def reward(completions):\n    return {result}\n" if result else ""):
            name = f"/cells/{len(kernel.In)}.py"
            kernel.In.append(cell)
            monkeypatch.setitem(linecache.cache, name, (len(cell), None, cell.splitlines(True), name))
            exec(compile(cell, name, "exec"), vars(kernel))
        return kernel.reward

    return run_cells


def assert_same(reward):
    module = reward_module([reward])
    scope = {"__name__": "__main__"}
    exec(module.source, scope)
    for _ in range(2):
        assert repr(scope[module.functions[0]](["ab"])) == repr(reward(["ab"])), module.source
    return module


@pytest.mark.parametrize(
    ("cell", "result"),
    [
        ("x = defaultdict(set)\nfor n in range(3):\n    x[n % 2].add(n)", "x[0], x[7]"),
        ("x = defaultdict(lambda: defaultdict(int))\nalias = x\nalias[1][2] = 3", "x[1][2], x[4][5]"),
        ("x = [Counter(), OrderedDict(), deque(maxlen=2)]\nfor each in x[:2]:\n    each['a'] = 2\nx[2].append(1)", "x"),
        ("x = {'a': re.compile('a')}\nx['b'] = re.compile('b', re.I)", "x"),
        ("x = np.zeros((2, 2), 'float32')\nnp.fill_diagonal(x, 0.1)\ny = {1: x.mean()}", "x, y"),
        ("np.random.seed(0)\nx = np.random.rand(2)", "x.tolist()"),
        ("x = {Decimal('0.1')}, datetime.date(2020, 1, 2), range(3), 2j", "x"),
        ("P = namedtuple('P', 'a')\nx = [P(1)]\nx.append(P(2))", "x"),
        ("class P(typing.NamedTuple):\n    a: int = 1\nx = [P(2)]", "x, x[0].a"),
        ("class P(pydantic.BaseModel):\n    a: int = 1\nx = P()\nx.a = 2", "x.model_dump()"),
        ("@dataclasses.dataclass(slots=True)\nclass P:\n    a: int = 1\nx = P()\nx.a = 2", "x"),
        ("class P:\n    a = 1\n    b = []\nP.a = 2\nP.b.append(3)", "P.a, P().b"),
        ("k = 1\nx = functools.partial(max, k)\ndef f(a=k):\n    return a\nf.b = 4\nk = 2", "x(0), f(), f.b, k"),
        (
            "x = []\ndef listed(f):\n    x.append(f)\n    return f\n@listed\ndef one():\n    return 1",
            "[f() for f in x]",
        ),
        ("x = []\ndef note(log):\n    log.append(1)\nf = functools.partial(note, log=x)", "f(), len(x)"),
        ("x = 0\ndef count():\n    global x\n    x += 1", "count()"),
        ("import torch\ntorch.manual_seed(0)\nx = torch.nn.Linear(1, 1)", "x(torch.ones(1)).item()"),
        ("x = {}\nx['n'] = 0\ndef count():\n    x['n'] += 1", "count()"),
        ("x = []\ndef f():\n    x.append(1)\n    y = z = []\n    y.append(len(x))\n    return z\nf()", "f()"),
        ("x = []\ndef f():\n    x.append(1)\n    if y := len(x):\n        pass\n    return y\nf()", "f()"),
        ("if True:\n    def f():\n        y = f'''{1}\n      \n        b'''\n        return y", "f()"),
        ("try:\n    x = string.Template('a')\nexcept OSError:\n    x = None", "x.substitute()"),
        ("class P:\n    def f(self): return 1\nx = P()\nclass P:\n    def f(self): return 2", "x.f()"),
        (
            "class P:\n    def f(self): return 1\nP.f = lambda self: 2\nP.g = staticmethod(lambda: 3)",
            "P().f(), P().g()",
        ),
        ("k = 1\nclass P:\n    @classmethod\n    def f(cls, a=k): return a\nk = 2", "P.f()"),
        ("k = 1\n@dataclasses.dataclass\nclass P:\n    a: int = k\nk = 2", "P().a"),
        ("x = 0\ndef count():\n    global x\n    x += 1\ncount()", "count(), globals()['x']"),
        ("k = {'a': 'a'}\nx = string.Template(k['a'])\nk['b'] = 'b'", "x.substitute()"),
        ("x = sqlite3.connect(':memory:')\ndef f():\n    return x.execute('SELECT 1').fetchall()\nf()", "f()"),
        ("x = 5", "globals().get('x', 0)"),
        ("x = textwrap.TextWrapper()\nif x.width:\n    x.width = 2", "x.wrap('a b c')"),
        ("x = Guarded()\nx.learn(1)", "x.size()"),
        (
            "x = None\ndef get():\n    global x\n    x = x or string.Template('a')\n    return x\nget()",
            "get().template",
        ),
        ("import pandas as pd\nx = pd.DataFrame({'a': ['u', 'v']}).set_index('a')\nx['b'] = [1, None]", "x, x.b['u']"),
    ],
)
def test_data_arrives_as_it_is_now(run, cell, result):
    assert_same(run(cell, result))


@pytest.mark.parametrize("result", ["x.scale", "(lambda given: given.scale)(x)"])
def test_only_the_arguments_that_are_read_are_written(run, result):
    assert "private" not in assert_same(run(ARGUMENTS, result)).source
    assert "private" not in assert_same(run("y = {'scale': 3, 'hf_token': 'private-two'}", "y['scale']")).source


@pytest.mark.parametrize(
    ("cell", "result", "message"),
    [
        ("x = Guarded()\nfor n in (1, 2):\n    x.learn(n)", "x.size()", r"use x\b.*one function"),
        ("x = Guarded()\ndef fill(it):\n    it.learn(1)\nfill(x)", "x.size()", r"use x\b.*fill"),
        (
            "def made():\n    x = Guarded()\n    x.learn(1)\n    return lambda _: x.size()\nfor reward in [made()]: pass",
            "",
            "use",
        ),
        ("k = 'a'\nx = string.Template(k)\nk = 'b'", "x.substitute()", r"use x\b.*k = 'b'"),
        ("x = defaultdict(str)\nfor n in (1, 2):\n    x[n] = 'a' * 2**20", "x[1]", r"use x\b.*reward_files"),
        ("x = textwrap.TextWrapper()\ny = x\ny.width = 2", "x.wrap('a')", r"use x\b.*y.width"),
        ("x = []\nfor n in range(2001):\n    x.append(Guarded())", "x[0]", r"use x\b"),
        ("k = argparse.Namespace(a='a')\nx = string.Template(k.a)\nk.a = 'b'", "x.substitute()", r"use x\b.*k.a = 'b'"),
        ("x = sqlite3.connect(':memory:')\ny = x.cursor()\ny.execute('CREATE TABLE t (a)')", "x.cursor()", r"use x\b"),
        ("k = {'a': 'a'}\nx = string.Template(k['a'])\nk['a'] = 'b'", "x.substitute()", r"use x\b"),
        (ARGUMENTS, "x.hf_token", "secret hf_token.*os.environ"),
    ],
)
def test_what_cannot_be_written_faithfully_is_refused(run, cell, result, message):
    with pytest.raises(ConfigError, match=message):
        reward_module([run(cell, result)])


@pytest.mark.parametrize(
    "cell",
    [
        "n = 1\ndef reward(texts):\n    global n\n    shows = n % 5\n    if shows:\n        print(texts)\n    n += 1",
        "n = Counter()\nlog = []\ndef reward(texts):\n    n['calls'] += 1\n    log.append(texts)",
        "def reward(texts):\n    reward.n += 1\nreward.n = 0",
        "class R:\n  def __init__(self):\n    self.n = 0\n  def __call__(self, _):\n    self.n += 1\nreward = R()",
        "def made():\n    n = 0\n    def f(texts):\n        nonlocal n\n        n += 1\n    return f\nreward = made()",
    ],
)
def test_a_counter_for_printing_does_not_change_the_file(run, cell):
    reward = run(cell)
    assert assert_same(reward) == assert_same(reward)


def test_a_counter_that_decides_the_reward_is_kept_and_named(run):
    cell = "step = 0\ndef reward(_):\n    global step\n    step += 1\n    y = 0\n    if step > 1: y = 1\n    return y"
    assert "step" in assert_same(run(f"{cell}\nreward([])")).warnings[0]

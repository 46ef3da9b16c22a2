"""A founder's reward functions in the real reward process: TRL's calls, faults, confinement and consent."""

import json

import pytest

from p2prl.config import RewardSection as Settings
from p2prl.environments.messages import RewardInput
from p2prl.environments.rewards import consent
from p2prl.environments.rewards.client import RewardClient
from p2prl.environments.rewards.source import outline, read_source, source_hash
from p2prl.errors import ConfigError
from p2prl.recipe import find
from p2prl.recipe.sections import RewardSection
from p2prl.runtime import confine
from p2prl.runtime.paths import Home

GROUP = RewardInput(
    messages=({"role": "system", "content": "Be brief."}, {"role": "user", "content": "6*7?"}),
    columns_json=json.dumps({"answer": 42}),
    completions=("42", "6", "what?"),
    completion_ids=((1,), (2,), (3, 4)),
)


@pytest.fixture
async def client(tmp_path):
    made = []

    def make(source, is_trusted=True, settings=None, **section):
        home = Home.locate(tmp_path / "home")
        home.create()
        code = source.encode()
        consent.store(home, code)
        consent.decide(home, source_hash(code), is_trusted)
        functions = outline(code, "rewards.py").functions
        reward = RewardSection(file="rewards.py", hash=source_hash(code), functions=functions, **section)
        made.append(
            RewardClient(find("addition")[0].model_copy(update={"reward": reward}), home, settings or Settings())
        )
        return made[-1]

    yield make
    for each in made:
        await each.stop()


async def test_functions_get_trls_arguments_and_are_summed_by_weight(client):
    source = """
def correct(prompts, completions, Answer, **kwargs):
    print("a notebook prints")
    assert prompts[0][0]["role"] == "system" and kwargs["completion_ids"][2] == [3, 4]
    return [10.0 * (each[0]["content"] == str(right)) for each, right in zip(completions, Answer)]

async def brief(completions):
    return [None if each[0]["content"] == "6" else -len(each[0]["content"]) for each in completions]
"""
    scores = await client(source, format="chat", weights=(1.0, 0.5)).score(GROUP)
    assert scores.values == ((10.0, -2.0), (0.0, None), (0.0, -5.0))
    assert scores.totals == (9.0, 0.0, -2.5)


async def test_a_completion_that_breaks_a_function_gets_no_advantage_and_spoils_no_other(client):
    scores = await client("def f(completions, **_):\n    return [int(each) for each in completions]\n").score(GROUP)
    assert scores.totals == (42.0, 6.0, 24.0)
    assert "ValueError" in scores.errors[2] and "line 2 of rewards.py" in scores.errors[2]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("return [1.0]", "returned 1 rewards for 3 completions"),
        ("return 1.0", "must return a list"),
        ("return [float('nan'), None, None]", "None or NaN"),
        ("return [float('inf')] * 3", "must lie within"),
        ("raise SystemExit", "raised SystemExit"),
        ("import os; os._exit(3)", "the reward process"),
    ],
)
async def test_a_group_without_rewards_says_why(client, body, message):
    scores = await client(f"def f(completions, **_):\n    {body}\n").score(GROUP)
    assert scores.is_unscored and message in scores.errors[0]


async def test_a_function_that_hangs_is_ended(client):
    source = "import threading\ndef f(completions, **_):\n    threading.Event().wait()\n"
    scores = await client(source, settings=Settings(timeout_s=0.2)).score(GROUP)
    assert scores.is_unscored and "reward.timeout_s" in scores.errors[0]


@pytest.mark.skipif(bool(confine.lacks()), reason="this system can't confine processes")
@pytest.mark.parametrize("is_allowed", [False, True])
async def test_the_file_gets_only_what_the_owner_allows(client, tmp_path, monkeypatch, is_allowed):
    private = tmp_path / "private.txt"
    private.write_text("mine")
    monkeypatch.setenv("JUDGE_URL", "secret-value")
    source = f"""
import socket
def can(act):
    try:
        act()
    except OSError:
        return 0.0
    return 1.0
FOUND = [can(socket.socket), can(lambda: open({str(private)!r})), float("secret-value" in open("/proc/self/environ").read())]
def f(completions, **_):
    return FOUND
"""
    settings = Settings(network=True, secrets=("JUDGE_URL",)) if is_allowed else Settings()
    assert (await client(source, settings=settings).score(GROUP)).totals == (is_allowed, 0.0, is_allowed)


async def test_without_consent_no_process_starts(client):
    with pytest.raises(ConfigError, match="--trust-code"):
        await client("def f(completions): pass", is_trusted=False).score(GROUP)


def test_the_file_is_outlined_without_being_run(tmp_path):
    text = """import re, sympy
try:
    import optional
except ImportError:
    raise SystemExit
NAME = "people/judge"
judge = pipeline("text-classification", model=NAME)
def _helper(completions): pass
def parse(text): pass
def good(completions, answer, extra=1): return completions[0][0]["content"]
"""
    (tmp_path / "windows.py").write_bytes(text.replace("\n", "\r\n").encode("utf-16"))
    assert read_source(tmp_path / "windows.py") == text.encode()
    found = outline(text.encode(), "rewards.py")
    assert (found.functions, found.packages, found.models) == (("good",), ("sympy",), ("people/judge",))
    assert found.reads_messages and found.required["good"] == ("completions", "answer")

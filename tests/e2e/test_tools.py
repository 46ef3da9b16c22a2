"""A founder's tools in a real public swarm: a friend samples the episodes, and never imports the code."""

import json

import pytest

from benchmarks.learning.tool_model import write_model
from benchmarks.tasks.lookup import KEYS
from tests.e2e.test_own_task import IMPORTED, p2prl, ran_the_file

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]
TOOLS = f'''
import secrets
print({IMPORTED!r}, flush=True)

def lookup(key: str) -> int:
    """Return a value that differs with each call.

    Args:
        key: A letter.
    """
    return 10 + secrets.randbelow(20)
'''
REWARDS = f"""
print({IMPORTED!r}, flush=True)

def calls(completions):
    return [len(messages[0].get("tool_calls", ())) for messages in completions]
"""
SETTINGS = ("sampling.max_new_tokens=12", "learner.groups_per_step=4", "learner.max_in_flight=4")
SETTINGS += ("learner.longest_wait_s=10",)  # each step waits so long while the only worker's key is new


def test_a_friend_plays_episodes_in_a_public_swarm_whose_leader_is_killed(make_node, tmp_path):
    write_model(tmp_path / "model", steps=120)
    (tmp_path / "train.jsonl").write_text(
        "\n".join(json.dumps({"prompt": f"What is the value of {key}?"}) for key in KEYS)
    )
    (tmp_path / "tools.py").write_text(TOOLS)
    (tmp_path / "rewards.py").write_text(REWARDS)
    founder = make_node("founder")
    task = ("--model=folder:model", "--data=train.jsonl", "--tools=tools.py", "--reward=rewards.py")
    assert "lookup;<user>" in p2prl(
        founder.home, "recipe", "new", "lookup", *task, *(f"--set={each}" for each in SETTINGS)
    )
    p2prl(founder.home, "swarm", "create", "lookup.toml", "--name", "public-lookup")
    founder.start("--trust-code", "--role", "learner", recipe="public-lookup")
    founder.wait(lambda: founder.status().get("swarm", {}).get("addresses"), "addresses", 400)
    invite = next(word for word in p2prl(founder.home, "invite").split() if "p2prl://" in word).strip("'")
    friend = make_node("friend").start(recipe=invite)
    friend.wait(lambda: friend.step() >= 3, "versions from the friend's audited episodes", 400)

    founder.kill()
    reached = founder.step_at_rest()
    founder.start("--role", "learner", "--join", friend.status()["swarm"]["addresses"][0], recipe="public-lookup")
    friend.wait(lambda: friend.step() > reached + 6, "more versions than the waiting groups can make", 400)
    status = friend.status()
    assert status["training"]["last"]["tool_calls"] > 0 and not status["given"]["refused"]
    assert not status["state"]["loops"]["rollout"]["restarts"]
    read = p2prl(friend.home, "answers")
    assert "What is the value" in read and '<tool_call>{"name": "lookup"' in read and "environment: " in read
    assert friend.end() == founder.end() == 0
    assert ran_the_file(founder) and not ran_the_file(friend)

    p2prl(founder.home, "eval", "lookup.toml", "--samples=16", "--out=episodes.jsonl")
    episodes = map(json.loads, (tmp_path / "episodes.jsonl").read_text().splitlines())
    assert any(each["turns"][1]["content"].isdigit() for each in episodes if "turns" in each)

"""A founder's data and reward file in a real swarm: a friend joins by invite and never runs that file."""

import json
import subprocess
import sys

import pytest

from p2prl import recipe as recipes
from p2prl.api.client import Daemon
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from tests import hub_server
from tests.unit.cli.test_new_recipe import typed

pytestmark = pytest.mark.slow
IMPORTED = "the reward file was imported"
REWARDS = f"""
print({IMPORTED!r}, flush=True)

def correct(prompts, completions, answer, **columns):
    return [20.0 * (text == right) - 5.0 for text, right in zip(completions, answer)]

def brief(completions, **columns):
    return [-len(text) for text in completions]
"""


def p2prl(home, *words, code=0):
    command = [sys.executable, "-m", "p2prl", "--home", str(home), *words]
    done = subprocess.run(
        command, cwd=home.parent, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False
    )
    assert done.returncode == code, done.stderr
    return done.stderr if code else done.stdout


def ran_the_file(node):
    return IMPORTED in Home.locate(node.home).children_log.read_text(errors="replace")


def groups_from_peers(node):
    return sum(row["groups"] for row in json.loads(Daemon.find(Home.locate(node.home)).get("/api/v1/peers")))


def write_task(tmp_path):
    rows = [
        json.dumps({"question": f"{a}+{b}=", "answer": str(a + b)[::-1]}) for a in range(10, 40) for b in range(50, 70)
    ]
    (tmp_path / "train.jsonl").write_text("\n".join(rows[20:]))
    (tmp_path / "test.jsonl").write_text("\n".join(rows[:20]))
    (tmp_path / "rewards.py").write_text(REWARDS)


def test_a_friend_generates_for_a_founders_reward_without_running_it(make_node, tmp_path):
    write_task(tmp_path)
    founder = make_node("founder")
    data = (
        "--model",
        "builtin:addition",
        "--env",
        "train.jsonl",
        "--test",
        "test.jsonl",
        "--reward",
        "rewards.py:correct,brief=0.5",
    )
    p2prl(founder.home, "recipe", "new", "sums", *data, "--set", "eval.every=2", "--set", "eval.prompts=8")
    path = str(tmp_path / "sums.toml")
    assert recipes.find(path)[0].needs == "0.10.0"
    assert "--trust-code" in p2prl(founder.home, "eval", "sums.toml", code=2)

    founder.start("--trust-code", "--role", "learner", recipe=path)  # so every trained group is the friend's
    founder.wait(lambda: founder.status().get("swarm", {}).get("addresses"), "addresses")
    invite = next(word for word in p2prl(founder.home, "invite").split() if "p2prl://" in word).strip("'")
    friend = make_node("friend").start(recipe=invite)
    friend.wait(lambda: friend.step() >= 3, "versions from the friend's groups")
    training = friend.status()["training"]
    functions = training["reward_functions"]
    assert training["reward_mean"] == pytest.approx(functions["correct"] + 0.5 * functions["brief"])
    assert groups_from_peers(founder) and not friend.status()["given"]["refused"]
    read = json.loads(p2prl(friend.home, "answers", "--json"))
    assert read["groups"][0]["shown"]["answers"][0]["rewards"]["correct"] in (15.0, -5.0)

    assert founder.end() == 0
    friend.wait(
        lambda: any("reward code" in item["message"] for item in friend.health().values()), "a word on the learner"
    )
    assert friend.end() == 0
    assert ran_the_file(founder) and not ran_the_file(friend)

    # A leader that stops may have signed one more version, which never became its head.
    step = str(read_versions(Home.locate(founder.home)).head.step)
    report = json.loads(
        p2prl(founder.home, "eval", "sums.toml", "--version", step, "--against", "base", "--greedy", "--json")
    )
    assert report["num_prompts"] == report["difference"]["num_prompts"] == 20
    assert report["difference"]["reward"] == pytest.approx(report["reward"] - report["against"]["reward"])
    p2prl(founder.home, "export", "exported", "--version", step)
    exported = json.loads(p2prl(founder.home, "eval", "sums.toml", "--weights", "exported", "--greedy", "--json"))
    assert exported["reward"] == report["reward"]

    (tmp_path / "rewards.py").write_text(REWARDS + "# edited\n")
    assert "was changed after sums.toml" in p2prl(founder.home, "run", "sums.toml", "--trust-code", code=2)


def test_a_stranger_joins_a_public_swarm_by_name_and_outlives_its_leader(make_node, tmp_path):
    write_task(tmp_path)
    founder = make_node("founder")
    stranger = make_node("stranger")
    p2prl(founder.home, "recipe", "new", "sums", "--env", "train.jsonl", "--reward", "rewards.py")
    p2prl(founder.home, "swarm", "create", "sums.toml", "--name", "public-sums")
    founder.start("--trust-code", "--role", "learner", recipe="public-sums")
    founder.wait(lambda: founder.status().get("swarm", {}).get("addresses"), "addresses")
    address = founder.status()["swarm"]["addresses"][0]
    card = json.loads(p2prl(founder.home, "--json", "swarm", "card", "--task", "Adds.", "--address", address))
    p2prl(stranger.home, "swarms", "add", card["card"])
    stranger.start(recipe=card["name"])
    stranger.wait(lambda: stranger.step() >= 2, "versions from the stranger's groups")

    founder.kill()
    reached = founder.step_at_rest()
    founder.start("--role", "learner", "--join", stranger.status()["swarm"]["addresses"][0], recipe="public-sums")
    stranger.wait(lambda: stranger.step() > reached + 1, "versions after the restart, which needs no new consent")
    assert ran_the_file(founder) and not ran_the_file(stranger)


def test_the_questions_lead_from_a_csv_file_to_a_first_version_and_skip_a_long_prompt(make_node, tmp_path):
    model = hub_server.make(tmp_path / "model")
    rows = [f"{number}+1=,{number + 1}" for number in range(8)]
    (tmp_path / "My sums.csv").write_text("\n".join(["Question,Answer", *rows, "1+" * 200 + "1=,201"]))
    code, screen = typed(tmp_path, f"folder:{model}", "'My sums.csv'", "2x cpu", "")
    assert code == 0 and "Its reference" in screen and "it is skipped" in " ".join(screen.split()), screen
    node = make_node("founder", tmp_path).start(recipe=str(tmp_path / "my-sums.toml"))
    node.wait(lambda: node.step() >= 1 and "a prompt is skipped" in node.log, "a first version")
    assert not node.status()["state"]["loops"]["rollout"]["restarts"]

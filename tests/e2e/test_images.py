"""Rows with images, from a founder's script to a friend's node, with a tiny model."""

import io
import json

import datasets
import psutil
import pytest
from PIL import Image

import p2prl as api
from p2prl import recipe as recipes
from p2prl.api.client import Daemon
from p2prl.runtime.paths import Home
from tests import vision
from tests.e2e.test_own_task import groups_from_peers, p2prl

pytestmark = pytest.mark.slow
SETTINGS = {"sampling.max_new_tokens": 3, "sampling.group_size": 4, "learner.groups_per_step": 2, "eval.prompts": 2}
REWARDS = """
def sees(prompts, completions, completion_ids, image, red, **columns):
    picture, text = prompts[0][-1]["content"]
    assert picture["image"].tobytes() == image[0].tobytes() and text == {"type": "text", "text": "Red?"}
    assert image[0].getpixel((0, 0)) == (red[0], 0, 0) and image[0].size == (64, 32)
    return [float(ids[0] % 2) for ids in completion_ids]
"""


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = vision.write("idefics3", tmp_path_factory.mktemp("model") / "tiny")
    config = json.loads((folder / "config.json").read_text())
    config["text_config"]["max_position_embeddings"] = 4096  # The schema of a tool takes a token for each byte.
    (folder / "config.json").write_text(json.dumps(config))
    return folder


def rows(reds, question="Red?", **columns):
    prompt = [{"role": "user", "content": question}]
    return [{"prompt": prompt, "image": Image.new("RGB", (128, 64), (red, 0, 0)), "red": red} | columns for red in reds]


def make(tmp_path, model, **options):
    (tmp_path / "rewards.py").write_text(REWARDS)
    options = {"train": rows(range(12)), "test": rows([200, 201]), "rewards": tmp_path / "rewards.py"} | options
    settings = SETTINGS | {"model.images.max_pixels": 2048}
    return api.make_recipe("red", model=model, settings=settings, folder=tmp_path, home=tmp_path / "founder", **options)


def test_a_friend_gets_the_images_and_generates_for_them(make_node, tmp_path, model, capfd):
    shown = [*rows([200, 100, 101], completion="yes"), *rows([201], "Dark?", completion="no")]
    shown += rows([102], completion="no", weight=0)
    path = make(tmp_path, model, train=datasets.Dataset.from_list(rows(range(12))), demonstrations=shown)
    said = " ".join(capfd.readouterr().err.split())
    assert "warm start on 2 demonstrations" in said and "Its reward" in said and "got no reward" not in said
    assert all(each in said for each in ("a prompt of the test set", "only the test set has", "weight of 0"))

    founder = make_node("founder").start("--trust-code", "--role", "learner", recipe=str(path))
    founder.wait(lambda: founder.status().get("swarm", {}).get("addresses"), "addresses")
    invite = next(word for word in p2prl(founder.home, "invite").split() if "p2prl://" in word).strip("'")
    friend = make_node("friend").start("--role", "rollout", recipe=invite)
    friend.wait(lambda: friend.step() >= 3, "versions from the friend's groups", 120)
    assert groups_from_peers(founder) and not friend.status()["given"]["refused"]
    assert friend.log.index("images:") < friend.log.index("downloading the images")
    prompt = json.loads(p2prl(friend.home, "answers", "--json"))["groups"][0]["shown"]["prompt"]
    daemon = Daemon.find(Home.locate(friend.home))
    seen = Image.open(io.BytesIO(daemon.get(f"/api/v1/image?name={prompt[7:19]}")))
    assert prompt.endswith("]Red?") and seen.size == (64, 32) and seen.getpixel((0, 0))[0] in range(12)
    assert "_imaging" not in str(psutil.Process(friend.process.pid).memory_maps())
    assert founder.end() == friend.end() == 0


@pytest.mark.long
def test_the_commands_take_and_write_images(tmp_path, model):
    home = tmp_path / "founder"
    first = recipes.load(make(tmp_path, model, trust_code=False))
    assert recipes.load(make(tmp_path, model, trust_code=False)).swarm_id == first.swarm_id
    p2prl(home, "env", "show", "red.toml", "--images", "seen", "--count", "2", "--trust-code")
    written = {Image.open(path).getpixel((0, 0))[0]: path for path in (tmp_path / "seen").iterdir()}
    assert sorted(written) == [0, 1]

    other = [row | {"image": f"seen/{written[row['red']].name}"} for row in rows([0, 1])]
    (tmp_path / "other.jsonl").write_text("\n".join(map(json.dumps, other)))
    report = json.loads(p2prl(home, "eval", "red.toml", "--test", "other.jsonl", "--trust-code", "--json"))
    assert report["num_prompts"] == 2 and report["reward"] is not None

    files = ("recipe", "new", "files", "--from", "red.toml", "--data", "other.jsonl", "--no-trust-code")
    p2prl(home, *files)
    before = recipes.load(tmp_path / "files.toml")
    (tmp_path / "files.toml").rename(Home.locate(home).last_recipe)
    Image.new("RGB", (64, 32), "blue").save(written[0])
    p2prl(home, *files)
    assert recipes.load(tmp_path / "files.toml").image_files != before.image_files

    p2prl(home, "recipe", "new", "teacher", "--from", "red.toml", "--set", "sampling.max_new_tokens=1")
    teach = ("--count", "4", "--pass-at", "1", "--demonstrations-out", "solved.jsonl")
    p2prl(home, "generate", "teacher.toml", "--trust-code", *teach)
    p2prl(home, "recipe", "new", "pupil", "--from", "red.toml", "--demonstrations", "solved.jsonl")
    assert len(recipes.load(tmp_path / "pupil.toml").image_files) == 2


TOOLS = '''
from PIL import Image

def double(number: int) -> int:
    """Double it.

    Args:
        number: Any.
    """
    return 2 * number

def zoom() -> Image.Image:
    """Look closer."""

def sees(completions, image, **columns):
    return [float(each.width) for each in image]
'''


@pytest.mark.long
def test_tools_work_beside_an_image_unless_they_return_one(tmp_path, model):
    file = tmp_path / "tools.py"
    file.write_text(TOOLS)
    with pytest.raises(api.ConfigError, match="zoom returns an image"):
        make(tmp_path, model, rewards=f"{file}:sees", tools=f"{file}:zoom")
    path = make(tmp_path, model, rewards=f"{file}:sees", tools=f"{file}:double", trust_code=False)
    report = json.loads(p2prl(tmp_path / "founder", "generate", str(path), "--count", "1", "--trust-code", "--json"))
    assert report["reward_mean"] == 64 and report["groups"][0]["prompt"].startswith("[image ")

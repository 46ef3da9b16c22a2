"""The homes that the releases wrote open whole and train on, and the last release's scripts find their runs."""

import json
import re
import runpy
import shlex
import socket
import tarfile
from pathlib import Path

import pytest

import p2prl
from p2prl import recipe as recipes
from tests.releases.frozen_homes import FOLDER, HOMES, READINGS, SETTINGS, hash_weights, unpack
from tests.releases.frozen_requests import recipe_file
from tests.releases.shell import Shell

pytestmark = pytest.mark.slow
REQUESTS = {
    f"{path.stem}/{name}": request
    for path in FOLDER.glob("requests-*.json")
    for name, request in json.loads(path.read_text()).items()
}
# This home was credited with the batch of four groups that its warm start lists, and that taught nothing.
CREDIT_WITHOUT_WARM_START = {"0.9.0": {"groups": 28, "versions": 7, "completions": 112}}
UP_TO_DATE = {"0.9.0", "0.10.0"}
FORGET_LAST_SCORE = {"0.3.0", "0.4.0", "0.5.0"}  # They showed their newest version's score, but never stored it.


@pytest.fixture
def sh(make_node, prepare_in_process, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for key, value in SETTINGS.items():
        monkeypatch.setenv(f"P2PRL_{key}", value)
    return Shell("home", make_node, {})


def open_home(name):
    """Unpack a home into the current folder, and return what its release said of it."""
    unpack(name, Path())
    return json.loads((FOLDER / f"{name}.json").read_text())


def shaped_like(old, new):
    """Return `new` without the keys that `old` lacks, since later releases add some."""
    if isinstance(old, dict) and isinstance(new, dict):
        return {key: shaped_like(old[key], new[key]) for key in old.keys() & new.keys()}
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        return list(map(shaped_like, old, new, strict=True))
    return new


def assert_kept(old, new):
    assert shaped_like(old, new) == old


def points_of(curve):
    """Return the value of each plot at each step, from the reply of a release's HTTP API."""
    if isinstance(curve, list):  # 0.1.0 lists the metrics of each step.
        scores = [row["metrics"] for row in curve if "eval_reward" in row["metrics"]]
        points = {("eval_reward", each["eval_step"]): each["eval_reward"] for each in scores}
        return points | {("reward", row["step"]): row["reward_mean"] for row in curve}
    plots = curve.keys() - {"t", "eval_base"}
    return {(plot, t): y for plot in plots for t, y in zip(curve["t"], curve[plot], strict=True) if y is not None}


def assert_keeps_curves(name, said):
    points = points_of(said["curve"])
    if name in FORGET_LAST_SCORE:
        head = said["versions"]["versions"][0]["step"]
        points = {(plot, step): y for (plot, step), y in points.items() if step < head or "eval" not in plot}
    today = {(plot, row["step"]): y for row in p2prl.Node("home").metrics() for plot, y in row.items()}
    assert {"reward", "eval_reward"} <= {plot for plot, _ in points}
    assert {point: today.get(point) for point in points} == pytest.approx(points)


def hashes_of(listed):
    return {each["version"]: each["state_hash"] for each in listed["versions"]}


@pytest.mark.parametrize("name", HOMES)
def test_a_home_reads_as_in_its_own_release(sh, name):
    said = open_home(name)
    today = {key: sh.json(command) for key, command in READINGS.items()}
    assert today["recipe"]["swarm"] == said["recipe"]["swarm"]
    assert today["node"]["peer_id"] == said["node"]["peer_id"]
    assert hashes_of(today["versions"]) == hashes_of(said["versions"])
    assert_keeps_curves(name, said)
    if "answers" in said:
        assert said["answers"]["groups"]
        assert_kept(said["answers"]["groups"], today["answers"]["groups"])
        assert_kept(CREDIT_WITHOUT_WARM_START.get(name, said["credit"]["ever"]), today["credit"]["ever"])
    if "report" in said:
        facts = ("id", "step", "verdict", "changes", "best_step", "best_score")
        assert_kept({key: said["report"][key] for key in facts}, today["report"])
        differing = [each for each in said["report"]["examples"] if each["before"]["text"] != each["after"]["text"]]
        assert_kept(differing, today["report"]["examples"][: len(differing)])
        assert all(each["before"]["text"] != each["after"]["text"] for each in today["report"]["examples"])
    sh("export export")
    assert hash_weights(Path("export")) == said["weights"]


@pytest.mark.parametrize("name", HOMES)
def test_a_home_trains_on_after_at_most_one_command(sh, name):
    said = open_home(name)
    head = said["versions"]["versions"][0]["step"]
    credit = sh.json("credit")["ever"]["groups"]
    if name not in UP_TO_DATE:
        sh("recipe continue")
    sh("export export")
    assert hash_weights(Path("export")) == said["weights"]
    node = sh.train("run", head + 2)
    assert (node.status()["swarm"]["id"] == said["recipe"]["swarm"]) == (name in UP_TO_DATE)
    assert node.end() == 0
    assert_keeps_curves(name, said)
    assert sh.json("credit")["ever"]["groups"] > credit


@pytest.mark.parametrize("case", REQUESTS)
def test_a_request_finds_the_run_that_it_founded(sh, case):
    archive, name = case.split("/")
    unpack(archive, Path())
    words = shlex.split(REQUESTS[case]["program"])
    if words[0] == "-m":
        sh(shlex.join(words[2:]))
    else:
        runpy.run_path(words[0], run_name="__main__")
    assert recipes.load(recipe_file(name)).swarm_id.hex() == REQUESTS[case]["swarm"]


@pytest.mark.parametrize("path", sorted(FOLDER.glob("*.tar.xz")), ids=lambda path: path.name)
def test_an_archive_tells_nothing_of_the_machine_that_wrote_it(path):
    with tarfile.open(path) as archive:
        assert {(member.uname, member.gname) for member in archive} == {("", "")}
        files = {member.name: archive.extractfile(member).read() for member in archive if member.isfile()}
    files["readings"] = path.with_name(path.name.replace(".tar.xz", ".json")).read_bytes()
    host = re.escape(socket.gethostname())
    telling = rf'(?<![\w./])/(home|Users|root|tmp|var|work|usr|opt|mnt)/\w|@{host}\b|"{host}"'
    assert {name: found[0] for name, data in files.items() if (found := re.search(telling.encode(), data))} == {}

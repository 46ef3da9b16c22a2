"""Several runs in one home: each is found, continued, compared, repeated and deleted without touching the others."""

import json
import re
import shlex
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

import p2prl as api
from p2prl.cli.main import group
from p2prl.cli.swarm.join import set_up
from p2prl.core.context import make_log
from p2prl.core.runs import find_run
from p2prl.evaluation.best import keep_if_best
from p2prl.evaluation.diagnosis.advice import finding
from p2prl.evaluation.history import History
from p2prl.evaluation.results import Score
from p2prl.node.node import take_lock
from p2prl.node.report import make_report
from p2prl.node.storage.leftovers import of_other_recipes
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import TrainingStatus
from p2prl.versions.transfer.partial import content_path
from tests.unit.cli.homes import TEXT, add_versions, write_history
from tests.unit.cli.test_weights import p2prl
from tests.unit.web.nodes import served_in_thread, status

LONGER = ("--set", "learner.last_version=9", "--yes")
ADVISED = ("p2prl report", "p2prl export model --best", "p2prl answers", f"p2prl recipe continue {shlex.join(LONGER)}")


def write(name: str, rate: str, header: str = "") -> str:
    text = TEXT.replace('name = "addition"', f'name = "{name}"', 1).replace("2e-4", f"{rate}\nlast_version = 3")
    Path(f"{name}.toml").write_text(f"{header}invite_only = true\n{text}")
    return f"{name}.toml"


def train(home: Home, name: str, scores: dict[int, float]) -> None:
    recipe = set_up(home, name, ()).recipe
    own = home.of(recipe.swarm_id)
    own.create()
    add_versions(own, max(scores), tuple(scores), recipe=recipe, over=lambda step: {"metrics": {own.swarm: 0.0}})
    write_history(own, History({step: Score(reward) for step, reward in scores.items()}))


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.chdir(tmp_path)
    made = Home.locate(tmp_path / "home")
    train(made, write("calm", "1e-4"), {1: 0.75, 2: 0.25, 3: 0.5})
    train(made, write("hasty", "1e-2"), {2: 0.125})
    return made


def test_the_list_has_each_runs_scores_and_only_the_settings_that_differ(home):
    rows = json.loads(p2prl(home, "runs", "--json").stdout)["runs"]
    assert [(row["name"], row["best_step"], row["last_score"], row["settings"]) for row in rows] == [
        ("hasty", 2, 0.125, {"learner.learning_rate": "0.01"}),
        ("calm", 1, 0.5, {"learner.learning_rate": "0.0001"}),
    ]
    assert "0.750 at version 1" in p2prl(home, "runs").stdout
    assert api.runs("nowhere") == []


def test_name_file_and_id_reach_the_end_of_a_continued_run(home):
    first = find_run(home, "calm")
    hint = p2prl(home, "recipe", "continue", "--from", "calm", *LONGER).stdout
    train(home, hint.split()[-1], {5: 0.5})
    set_up(home, "hasty", ())
    assert [read_versions(home, name).head.step for name in ("calm", "calm.toml", first.id[:3], "")] == [5, 5, 5, 2]
    assert read_versions(home, str(home.of(first.recipe.swarm_id).recipe_file)).head.step == 3
    assert len(api.runs("home")) == 2
    with pytest.raises(api.ConfigError, match="hasty.*calm"):
        find_run(home, "clam")


@pytest.mark.parametrize("rate", ["1e-4", "5e-5", "1e-2"], ids=["unchanged", "edited", "like the other run"])
def test_a_file_continues_its_own_run(home, rate):
    parent = find_run(home, "calm").id
    made = json.loads(p2prl(home, "recipe", "continue", write("calm", rate), *LONGER, "--json").stdout)
    assert (made["parent"][:8], made["step"]) == (parent, 3)


def advice_of_the_report(home):
    return [each["command"] for each in json.loads(p2prl(home, "report", "calm", "--json").stdout)["findings"]]


def advice_of_the_list(home):
    rows = json.loads(p2prl(home, "runs", "--json").stdout)["runs"]
    return [each["command"] for row in rows if row["name"] == "calm" for each in row["findings"]]


def advice_of_the_page(home):
    return re.findall("`(.*?)`", " ".join(each.fix for each in make_report(read_versions(home, "calm")).findings))


def advice_of_the_log(home):
    lines = []
    log = make_log(
        home, find_run(home, "calm").recipe, SimpleNamespace(unix=time.time), write=lambda *line: lines.append(line)
    )
    for number, each in enumerate(ADVISED):
        log.notice(str(number), "message", each)
    assert [values["fix"] for _, _, values in lines] == [notice.fix for notice in log.notices.values()]
    return [notice.fix for notice in log.notices.values()]


@pytest.mark.parametrize("advice_of", [advice_of_the_report, advice_of_the_list, advice_of_the_page, advice_of_the_log])
def test_advice_acts_on_its_own_home_and_run_and_not_on_the_last_one(home, monkeypatch, advice_of):
    calm = find_run(home, "calm")
    findings = [finding("code", 1, "message", "run {}", each) for each in ADVISED]
    monkeypatch.setattr("p2prl.node.report.diagnose", lambda run: findings)
    replies = []
    for command in advice_of(home):
        program, *words = shlex.split(command)
        assert program == "p2prl"
        done = CliRunner().invoke(group, [*words, "--json"])
        assert done.exit_code == 0, done.output
        replies.append(json.loads(done.stdout))
    reported, exported, _, continued = replies
    assert (reported["id"], exported["step"], continued["parent"][:8]) == (calm.id, 1, calm.id)


def test_a_command_for_one_run_advises_commands_for_that_run(home):
    command = p2prl(home, "report", "calm").stdout.rpartition("Read some with: ")[2]
    assert shlex.split(command) == ["p2prl", *home.options, "answers", "--recipe", "calm"]
    assert f"`p2prl {shlex.join(home.options)} env list`" in p2prl(home, "env", "show", "gym:nothing").stderr


def test_the_commands_that_such_advice_names_take_any_run(home):
    assert json.loads(p2prl(home, "weights", "--recipe", "calm", "list", "--json").stdout)["head"].split(".")[1] == "3"
    assert "leave out --recipe" in p2prl(home, "weights", "--recipe", "calm", "gc").stderr
    create = p2prl(home, "swarm", "card", "--recipe", "calm").stderr.rpartition("base model: p2prl ")[2]
    founded = CliRunner().invoke(group, [*shlex.split(create), "--name", "open"])
    assert "swarm roster --recipe open --add PEER" in founded.stdout, founded.output


def test_a_users_text_that_looks_like_a_command_stays_as_it_is(home):
    assert (
        p2prl(home, "recipe", "new", "own", "--from", "calm", "--system", "Say p2prl status", "--no-try").exit_code == 0
    )
    shown = p2prl(home, "recipe", "show", "own.toml").stdout
    assert '"Say p2prl status"' in shown and str(home.state.parent) not in shown


def test_a_file_of_no_known_run_says_which_one_it_continues(home):
    said = p2prl(home, "recipe", "continue", write("third", "1e-3")).stderr
    assert "latest, hasty" in said and "--from" in said


def test_a_node_object_stays_with_its_run(home):
    with served_in_thread(home.state.parent):
        hasty = api.attach(home)
        set_up(home, "calm", ())
        with pytest.raises(api.NoDaemon, match="attach"):
            hasty.stop()
    assert (hasty.metrics()[-1]["step"], api.Node(home).metrics()[-1]["step"]) == (2, 3)


def test_a_repeat_is_told_how_to_start_anew(home, capsys):
    for file, fact in (("calm.toml", "finished at version 3"), (write("again", "1e-2"), "the run hasty")):
        capsys.readouterr()
        set_up(home, file, ())
        said = capsys.readouterr().err
        assert fact in said and "attempt=2" in said
    assert [row.name for row in api.runs("home")] == ["hasty", "calm"]
    assert p2prl(home, "recipe", "new", "twice", "--from", "calm", "--set", "attempt=2", "--no-try").exit_code == 0
    assert set_up(home, "twice.toml", ()).recipe.attempt == 2
    assert [row.step for row in api.runs("home")] == [0, 2, 3] and not capsys.readouterr().err


def test_a_script_hears_what_differs_before_its_node_starts(home, monkeypatch):
    monkeypatch.setattr(api.Node, "_launch", lambda *args: 1 / 0)
    with pytest.warns(UserWarning, match="run calm.*learning_rate: 0.0001 → 0.0003"), pytest.raises(ZeroDivisionError):
        api.start(write("calm", "3e-4"), home="home")


def test_making_room_leaves_another_runs_best_and_last_version(home):
    calm = read_versions(home, "calm")
    keep_if_best(calm.home.states, calm.version(1), content_path(calm.home.states, calm.version(1).hash), 0.75)
    for leftover in of_other_recipes(home, find_run(home).recipe):
        leftover.delete()
    assert calm.ranked()[1] == {0, 1, 3}


def test_making_room_leaves_another_runs_warm_start(home):
    file = Path(write("warm", "1e-4"))
    text = re.sub(r"(?m)^(schema|needs) = .*\n", "", file.read_text())
    file.write_text(f'schema = 5\nneeds = "0.9.0"\n{text}\n[warm_start]\nhash = "{"0" * 64}"\n')
    train(home, file.name, {1: 0.25, 2: 0.25, 3: 0.5})
    for leftover in of_other_recipes(home, find_run(home, "calm").recipe):
        leftover.delete()
    assert read_versions(home, "warm").ranked()[1] == {0, 1, 3}


def test_a_deleted_run_is_gone_with_its_successors_and_the_other_stays(home):
    hasty = read_versions(home)
    p2prl(home, "recipe", "continue", *LONGER)
    train(home, "hasty", {4: 0.5})
    assert p2prl(home, "runs", "delete", "hasty", "--yes").exit_code == 0
    left = {path.parent.name for path in home.state.rglob(f"*{hasty.home.swarm}*")}
    assert left == {"members"}, "the invite stays valid for a repeat"
    assert not hasty.has_manifest(hasty.ids[1])
    assert len(list(home.states.iterdir())) == 1 and read_versions(home, "hasty.toml").head.step == 0
    assert read_versions(home).steps_here() == [0, 1, 2, 3]


def test_nothing_is_deleted_in_doubt(home):
    train(home, write("calm", "1e-4", "attempt = 2\n"), {1: 0.5})
    for name in ("calm", "", "addition", find_run(home).id[:2]):
        assert p2prl(home, "runs", "delete", name, "--yes").exit_code == 2
    unconfirmed = p2prl(home, "runs", "delete", "hasty")
    assert unconfirmed.exit_code == 2 and "add --yes" in unconfirmed.output
    lock = take_lock(home)
    assert p2prl(home, "runs", "delete", "hasty", "--yes").exit_code == 7
    lock.release()
    assert [row.step for row in api.runs("home")] == [1, 2, 3]


@pytest.mark.parametrize("version, reward", [("0", 0.125), ("8", 0.375)])
def test_the_status_has_each_score_once_with_its_version(tmp_path, version, reward):
    best = {"best_step": 8, "best_score": reward} if version == "8" else {}
    training = TrainingStatus(step=13, eval_base=0.125, eval_reward=reward, eval_version=version, **best)
    with served_in_thread(tmp_path) as served:
        served.node.status = status(training=training)
        text = p2prl(Home.locate(tmp_path), "status").stdout
    assert text.count("0.125") == text.count(str(reward)) == 1
    assert "0.125 at version 0" in text and f"{reward} at version {version}" in text

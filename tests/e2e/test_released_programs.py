"""The commands and scripts of the last release's README and manual run against today's code.

tests/releases/programs.py freezes them. A new `recipe new` or `plan`, a section of settings and a script of the Python API
then run by themselves. For anything else, the first test fails until it stands word for word in a test here, or has a reason
in `NOT_RUN`. Commands that a sentence only mentions are parsed.
"""

import ast
import json
import operator
import re
import shlex
import shutil
import tomllib
from itertools import pairwise
from pathlib import Path

import peft
import pyarrow.parquet
import pytest
import tomlkit
import transformers

import p2prl
from p2prl import config
from p2prl import recipe as recipes
from p2prl.api.client import Daemon
from p2prl.core.runs import find_run
from p2prl.runtime import fork_server
from p2prl.runtime.paths import Home
from tests import hub_server, plugins
from tests.architecture.test_readme import check, check_settings
from tests.releases.programs import FOLDER, frozen
from tests.releases.shell import FILES, SETTINGS, VERSION, Shell, write_inputs, write_model, write_seeing_model
from tests.unit.environments.test_openenv import server as server
from tests.unit.models.test_hub import hub as hub

NOT_RUN = {
    r"^(git|--install|rm) ": "It installs or removes software.",
    r"^(service|docker) ": "It needs the machine's service manager.",
    r"--ipfs|swarm card --list": "It contacts the public IPFS network; test_meeting.py has a closed one.",
    r"--push-to-hub": "It uploads; tests/unit/cli/test_export.py has a stand-in.",
    r"^ollama ": "It needs Ollama; see test_served_export.py.",
    r"torchrun": "It needs two machines with GPUs; see test_torchrun.py.",
    r"^bin/test": "It is a contributor's tool.",
    r"^bin/bench": "It is a study, and no part of the package.",
}
COMMANDS = [re.sub(r"^(bin/)?p2prl ", "", command) for command in frozen("commands")]


def matching(pattern):
    return [each for each in COMMANDS if re.search(pattern, each) and not re.search("|".join(NOT_RUN), each)]


NEW_RECIPES = matching(r"^recipe new (?!.*(my-rl:|http:|column:sql|--data shapes|--from (slow|sums)))")
WITH_OPENENV = matching(r"^recipe new .*http:")
DATA_WRITERS = matching(r"\.py .*> ")
PLANS = matching(r"^plan \w")
SECTIONS = [name for name, text in FILES.items() if text.startswith("[")]
SCRIPTS = [name for name, text in FILES.items() if "p2prl.start(" in text]


@pytest.fixture
def sh(hub, make_node, prepare_in_process, tmp_path, monkeypatch):
    shutil.rmtree(hub.folder)
    write_model(hub.folder)
    monkeypatch.chdir(tmp_path)
    write_inputs()
    environ = {"HOME": tmp_path, "HF_HOME": tmp_path, "HF_HUB_CACHE": tmp_path / "hf", "HF_ENDPOINT": hub.url}
    environ |= {"HF_HUB_OFFLINE": 0} | {f"P2PRL_{key}": value for key, value in SETTINGS.items()}
    for name, value in environ.items():
        monkeypatch.setenv(name, str(value))
    return Shell("home", make_node, {})


def exported_step(folder):
    """Load an export with transformers, and return the number of its version."""
    _, report = transformers.AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(report.values())
    return json.loads(Path(folder, "p2prl.json").read_text())["training"]["step"]


def join(founder, friend, command):
    """Run a node until the founder's is its peer, and it has a trained version."""
    node = friend.train(command, step=1)
    peer = founder.json("id")["peer_id"]
    node.wait(lambda: peer in friend("peers --json"), "the founder as a peer")
    return node


def learners(sh):
    return [learner["peer_id"] for learner in sh.json("swarm roster")["learners"] if learner["expires_at"]]


def version_ids(sh):
    return [version["id"] for version in sh.json("swarm roster")["versions"]]


def wait_for_return(sh, node, before):
    """Wait until the node has replaced what followed `VERSION` among the earlier versions."""
    node.wait(lambda: set(version_ids(sh)) - set(before) and before[VERSION] not in version_ids(sh), "a new branch")
    assert version_ids(sh)[:VERSION] == before[:VERSION]


def current_recipe(sh):
    return find_run(Home.locate(sh.home), "")[0]


def write_questions():
    """Give the training rows the column `question` in place of `prompt`."""
    Path("train.jsonl").write_text(Path("train.jsonl").read_text().replace('"prompt"', '"question"'))


def test_every_program_is_run_or_has_a_reason():
    trees = [ast.parse(path.read_text()) for path in (Path(__file__), FOLDER / "shell.py")]
    run = {node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    run.update(NEW_RECIPES, WITH_OPENENV, DATA_WRITERS, PLANS, SECTIONS, SCRIPTS)
    assert [each for each in [*matching(""), *FILES] if each not in run] == []


def test_what_is_not_run_is_still_parsed():
    skipped = [
        command for command, short in zip(frozen("commands"), COMMANDS, strict=True) if short not in matching("")
    ]
    lines = [re.sub(r"^(.*-m |docker exec p2prl )?p2prl ", "bin/p2prl ", line) for line in skipped + frozen("mentions")]
    ours = [line for line in lines if line.startswith("bin/")]
    assert len(ours) > 60
    for line in ours:
        whole = re.sub(r" --(model|engine)$", r"\g<0> auto", line)  # a sentence may name an option without a value
        check(shlex.split(whole.replace("bin/p2prl bench", "bin/bench")))
        check_settings(line)


@pytest.mark.parametrize("name", SECTIONS)
def test_a_section_of_settings_is_taken(name, tmp_path):
    ((title, values),) = tomllib.loads(FILES[name]).items()
    if title == "reward":  # of a node's settings
        (tmp_path / "config.toml").write_text(FILES[name])
        loaded, _ = config.load(tmp_path / "config.toml", {})
    else:
        loaded = recipes.parse(tomlkit.dumps(tomllib.loads(recipes.find("smollm2-sums")[1]) | {title: values}), name)
    assert loaded.model_dump(mode="json")[title].items() >= values.items()


@pytest.mark.slow
def test_the_tutorial_with_a_friend(sh):
    sh.bash(".venv/bin/python configs/examples/sums.py > sums.csv")
    sh(matching(r"^recipe new sums .*last_version=16")[0])
    node = sh.train("run sums.toml --trust-code")
    assert "sums" in sh("status")
    assert "What is" in sh("answers --count 1")
    sh.values["$(bin/p2prl invite)"] = sh("invite").strip()
    command = '--home ~/friend run "$(bin/p2prl invite)" --role rollout --set swarm.port=0 --set web.port=0'
    friend = join(sh, sh.other("friend"), command)
    sh("--home ~/friend stop")
    assert friend.process.wait() == 0
    sh("stop")
    assert node.process.wait() == 0
    score = sh.json("eval sums.toml --against base --greedy")
    assert set(score["functions"]) == {"correct", "brief"}
    assert score["difference"]["reward"] == pytest.approx(score["reward"] - score["against"]["reward"])
    sh("export sums-model")
    assert exported_step("sums-model") == VERSION


@pytest.mark.long
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_trains_and_exports(sh, name):
    script = sh.filled(FILES[name])
    Path("script.py").write_text(script)
    printed = sh.bash(".venv/bin/python script.py")
    assert ("p2prl://" in printed) == ("node.invite()" in script)
    assert ("difference=" in printed) == ("node.evaluate(" in script)
    newest = p2prl.Node(sh.home).metrics()[-1]["step"]
    assert newest >= VERSION
    assert exported_step("sums-model") in (range(newest + 1) if "best=True" in script else [newest])


@pytest.mark.long
def test_several_runs(sh):
    for name, rate in (("slow", 1e-5), ("fast", 1e-4)):
        settings = f"--set learner.learning_rate={rate} --set learner.last_version={VERSION}"
        sh(f"recipe new {name} --model folder:origin --data train.jsonl --no-try {settings}")
        node = sh.train(f"run {name}.toml")
        p2prl.Node(sh.home).wait_for_version(VERSION)
        assert node.end() == 0
    assert "learning_rate" in sh("runs")
    assert "difference" in sh.json("eval slow --against fast:best")
    sh("export model --recipe fast --best")
    assert exported_step("model") <= VERSION
    assert sh.train("run slow").end() == 0
    sh.values |= {"delete fast": "delete fast --yes"}
    sh("runs delete fast")
    assert "fast" not in sh("runs")
    sh("recipe new slow-again --from slow --set attempt=2")
    assert recipes.load(Path("slow-again.toml")).swarm_id != current_recipe(sh).swarm_id


@pytest.mark.long
@pytest.mark.parametrize("command", NEW_RECIPES, ids=lambda command: command.split()[2])
def test_a_new_recipe_has_what_was_asked_for(sh, command):
    words = shlex.split(sh.filled(command).replace("--set=", "--set "))
    options = list(pairwise(words))
    for writer in DATA_WRITERS:
        if writer.split()[-1] in words:
            sh.bash(writer)
    if "--tools" in words:
        Path("rewards.py").write_text(FILES["tools-2.py"])
    if "--agent" in words:
        write_questions()
    if "folder:sft-adapter" in words:
        base = transformers.AutoModelForCausalLM.from_pretrained(Path("origin").absolute())
        peft.get_peft_model(base, peft.LoraConfig(init_lora_weights=False)).save_pretrained("sft-adapter")
    sh(command)
    recipe = recipes.load(Path(f"{words[2]}.toml"))
    assert recipe.name == words[2]
    assert bool(recipe.warm_start.hash) == ("--demonstrations" in words)
    assert (hub_server.NAME in recipe.model.source) == (" hf:" in command or "'hf:" in command)
    assert recipe.has_tools == bool(re.search("--tools|--environment|--agent", command))
    assert recipe.has_reward_code == (recipe.has_tools or "--reward" in words)
    for option, value in options:
        key, _, wanted = value.partition("=")
        if option == "--set":
            assert json.dumps(operator.attrgetter(key)(recipe)).strip('"') == wanted
        elif option == "--param" and key in ("template", "answer"):  # The conversion of the data applies these.
            shown = sh(f"env show {words[2]}.toml --trust-code")
            assert wanted.partition("{")[0] in shown if key == "template" else "drink" in shown
        elif option == "--data":
            assert recipe.environment.name.startswith("dataset:")


@pytest.mark.long
def test_planning_and_trying_a_recipe(sh):
    sh(matching(r"^recipe new full")[0])
    for command in PLANS:
        assert "0.1M parameters" in sh(command)
    Path("rewards.py").write_text(FILES["rewards-1.py"])
    sh(matching(r"^recipe new mine .*--cards")[0])
    assert len(sh.json("generate mine.toml --trust-code --count 4")["groups"]) == 4
    assert 0 < sh.json("recipe try mine.toml --trust-code --write")["reward"] < 1
    assert recipes.load(Path("mine.toml")).swarm_id.hex()[:8] in sh("recipe check mine.toml")
    assert "learning_rate" in sh("recipe show mine.toml")


@pytest.mark.long
def test_scoring_and_steering_an_own_task(sh):
    task = f"--model hf:{hub_server.NAME} --data train.jsonl --test test.jsonl --reward rewards.py --no-try"
    sh(f"recipe new mine {task} --set learner.last_version={VERSION} --set learner.training=lora")
    node = sh.train("run mine.toml --trust-code")
    assert "The last digit" in sh("answers")
    assert node.end() == 0
    assert sh("plan --workers 4") != sh("plan")
    both = sh.json("eval mine.toml --against base --greedy")
    assert both["num_prompts"] == both["against"]["num_prompts"] == 6
    other = sh.json("eval mine.toml --version 40 --test other.jsonl --reward other.py --trust-code")
    assert (list(other["functions"]), other["num_prompts"]) == (["length"], 5)

    sh("export my-model --best")
    assert exported_step("my-model") <= VERSION
    sh.values["DIR"] = "my-model"
    assert "8" in sh.json("eval mine.toml --weights DIR --samples 8 --out all.jsonl")["pass_at"]
    assert len(Path("all.jsonl").read_text().splitlines()) == 6 * 8

    Path("mine.toml").write_text(re.sub(r"last_version = \d+", "last_version = 600", Path("mine.toml").read_text()))
    assert "600" in sh("recipe continue mine.toml --dry-run")
    assert current_recipe(sh).learner.last_version == VERSION
    sh("recipe continue mine.toml")
    assert current_recipe(sh).learner.last_version == 600
    sh("recipe continue mine.toml --set learner.last_version=500")
    assert current_recipe(sh).learner.last_version == 500
    assert sh.train("run", VERSION + 1).end() == 0
    sh("recipe continue mine.toml --best --set learner.learning_rate=5e-5")
    assert current_recipe(sh).learner.learning_rate == 5e-5


@pytest.mark.long
def test_a_warm_start_is_judged_and_built_on(sh):
    Path("train.jsonl").write_text(Path("train.jsonl").read_text().replace('"answer"', '"sql"'))
    write_questions()
    Path("rewards.py").write_text(FILES["demonstrations-1.py"])
    sh(
        "recipe new sql --model hf:HuggingFaceTB/SmolLM2-135M-Instruct --data train.jsonl --reward rewards.py "
        "--demonstrations column:sql --epochs 1"
    )
    sh("recipe try sql.toml --trust-code --write")
    assert sh.train("run sql.toml --trust-code").end() == 0
    assert current_recipe(sh).warm_start_step == 1
    assert "difference" in sh.json("eval sql.toml --against 1 --greedy")
    sh("export my-model")
    assert exported_step("my-model") >= 1


@pytest.mark.long
def test_a_model_learns_from_pictures(sh, hub):
    shutil.rmtree(hub.folder)
    write_seeing_model(hub.folder)
    sh.bash(".venv/bin/python configs/examples/shapes.py shapes")
    sh(
        "recipe new shapes --model hf:HuggingFaceTB/SmolVLM-256M-Instruct --data shapes "
        "--set sampling.max_new_tokens=2 --set learner.last_version=30"
    )
    sh("env show shapes.toml --images seen")
    sh.values["NAME"] = next(Path("seen").glob("*.png")).stem
    assert sh.train("run shapes.toml").end() == 0
    assert sh.json("eval shapes.toml --against base --greedy")["num_prompts"] == 60
    assert re.search(r"\d", sh("chat --image seen/NAME.png", typed="How many?\n"))


@pytest.mark.long
def test_a_teacher_writes_demonstrations(sh):
    sh(
        f"recipe new sums --model hf:{hub_server.NAME} --data train.jsonl --reward rewards.py --demonstrations solved.jsonl"
    )
    sh("recipe new teacher --from sums.toml --model hf:HuggingFaceTB/SmolLM2-1.7B-Instruct --demonstrations ''")
    Path("solved.jsonl").unlink()
    sh("generate teacher.toml --trust-code --count 200 --demonstrations-out solved.jsonl")
    rows = [json.loads(line) for line in Path("solved.jsonl").read_text().splitlines()]
    assert {row["reward"] for row in rows} == {1}


@pytest.mark.long
def test_the_demo_learns(sh):
    shortened = shlex.join(["demo", "--nodes", "2", "--target-reward", "0.85", "--json"])
    report = json.loads(sh.bash(f".venv/bin/python -m p2prl {shortened}").splitlines()[-1])
    assert report["versions"] > 0 and report["reward_last"] > 0.8


@pytest.mark.long
def test_looking_after_a_node(sh):
    node = sh.train("run addition --set learner.keep=all --set storage.archive=50GB")
    url = Daemon.find(Home.locate(sh.home)).url
    assert sh("web").startswith(f"{url}/login#")
    sh.values |= {"~/.local/state/p2prl": "home/state", "http://127.0.0.1:8420": url}
    curve = 'curl -H "Authorization: Bearer $(cat ~/.local/state/p2prl/api.token)" http://127.0.0.1:8420/api/v1/curve'
    assert "eval_reward" in sh.bash(curve)
    sh("pause 2h")
    node.wait(lambda: node.now() == "paused", "the pause")
    assert "addition" in sh("report")
    assert re.search(r"host.*127\.0\.0\.1.*P2PRL_", sh("config show --origin"))
    assert "torch" in sh("doctor", exit_codes=(0, 1))  # 1 reports a problem of this machine
    step = node.step()
    sh("resume")
    node.wait(lambda: node.step() > step + 1, "more versions")
    assert node.end() == 0
    assert sh.train("run --set swarm.up=2MB/s --set storage.cache=5GB", node.step_at_rest() + 1).end() == 0

    sh("data export --parquet rollouts.parquet")
    assert set(pyarrow.parquet.read_table("rollouts.parquet")["reward"].to_pylist()) == {0, 1}
    tracker = sh.start("track --to trackio")
    tracker.wait(lambda: list(Path("trackio").glob("*.db")), "trackio's database")
    tracker.end()
    for command, shown in (
        ("limits --hours 'mon-fri 22:00-07:00, sat-sun'", "sat-sun"),
        ("limits --idle 10m", "10m"),
        ("limits --share 50%", "50"),
        ("limits --daily-traffic 20GB", "GB"),
    ):
        assert shown not in sh("limits")
        sh(command)
        assert shown in sh("limits")
    sh("limits --idle off")
    assert "10m" not in sh("limits")


@pytest.mark.long
def test_each_way_to_join_a_friend(sh):
    sh.train("run addition")
    sh.values["INVITE"] = sh("invite").strip()
    second = sh.other("second")
    assert join(sh, second, "run 'INVITE'").end() == 0
    node = join(sh, second, "--home ~/second run addition --set swarm.port=0 --set web.port=0")
    assert second.json("id")["name"] in sh("--home ~/second status")
    assert second.json("id")["name"] in sh("peers")
    assert node.end() == 0
    relay = sh.other("server").start("relay")
    relay.wait(lambda: "--join" in relay.log, "the relay's address")
    sh.values["ADDRESS"] = re.findall(r"--join (\S+)", relay.log)[0]
    assert join(sh, second, "run --join ADDRESS").end() == 0


@pytest.mark.long
def test_removing_friends(sh):
    sh(f"recipe new sums --set learner.last_version={VERSION + 1}")
    node = sh.train("run sums.toml", VERSION + 1)
    before = version_ids(sh)
    commands = {
        "cem": "swarm revoke --keep ann --keep bob",
        "bob": "swarm revoke NAME",
        "ann": "swarm revoke NAME --go-on-from 120",
    }
    friends = {name: sh.other(name) for name in commands}
    for name, friend in friends.items():
        friend.start(f"run {sh('invite').strip()} --role relay --set node.name={name}")
    node.wait(lambda: set(sh.json("swarm roster")["members"].values()) == set(friends), "all friends")
    for name, command in commands.items():
        sh.values["NAME"] = name
        sh(f"{command} --yes")  # in place of the answer in a terminal
        del friends[name]
        assert set(sh.json("swarm roster")["members"].values()) == set(friends)
    sh("swarm roster --go-on-from 120")
    wait_for_return(sh, node, before)


@pytest.mark.long
def test_a_friend_takes_over(sh):
    sh(f"recipe new sums --set learner.last_version={VERSION}")
    node = sh.train("run sums.toml")
    ann, bob = sh.other("ann"), sh.other("bob")
    heir, member = (each.train(f"run {sh('invite').strip()} --role rollout") for each in (ann, bob))
    heir.wait(lambda: bob.json("id")["peer_id"] in ann.json("swarm roster")["members"], "the other friend")
    assert node.end() == 0
    sh.values["OWNER"] = f"{sh.json('id')['peer_id']} --yes"
    ann("swarm revoke OWNER")
    bob.values = {"ID": re.findall(r"recipe follow (\w+)", ann.screen)[0]}
    member.wait(lambda: "successor" in member.health(), "a word on the successor")
    bob("recipe follow ID")
    member.wait(lambda: current_recipe(bob).is_successor, "the successor")
    assert bob.json("swarm roster")["owner"] == ann.json("id")["peer_id"]


@pytest.mark.long
def test_a_public_swarm(sh, hub):
    sh.values["example.org"] = hub.url.removeprefix("http://")
    sh("swarm create addition --name sums")
    node = sh.train("run sums", VERSION + 1)
    sh("pause 2h")
    sh("swarm card --task 'Adds numbers.'")
    sh.values["CARD"] = sh("swarm card --page https://example.org/sums/").strip()
    page = Path("site/index.html")
    keeper = sh.start("swarm page site/ --keep")
    keeper.wait(lambda: page.exists() and "Adds numbers." in page.read_text(), "the page")
    keeper.end()
    sh("resume")

    guest = sh.other("guest")
    guest("swarms add CARD")
    sh.values["NAME@FOUNDER"] = re.findall(r"sums@[\w-]+", guest("swarms"))[0]
    assert join(sh, guest, "run NAME@FOUNDER").end() == 0
    sh("pause 2h")
    before = version_ids(sh)
    peer = guest.json("id")["peer_id"]
    sh.values |= dict.fromkeys(("PEER", "calm-otter"), peer)
    for revoke in ("swarm revoke calm-otter", "swarm revoke calm-otter --go-on-from 117"):
        sh("swarm roster --add PEER")
        sh("swarm roster --renew")
        assert peer in learners(sh)
        sh(revoke)
        assert peer not in learners(sh)
    sh.values["from ID"] = f"from {before[VERSION - 1]}"
    sh("swarm roster --go-on-from ID")
    sh("swarm roster --go-on-from 117")
    sh("resume")
    wait_for_return(sh, node, before)


@pytest.mark.long
def test_a_founder_accepts_helpers(sh):
    sh("recipe new draft --set learner.committee=4 --set learner.part_share=1.0")
    sh("swarm create draft.toml --name sums")
    node = sh.train("run sums")
    helpers = [sh.other(name) for name in ("calm-otter", "amber-fox")]
    for helper in helpers:
        helper("limits --helper yes")
        helper.start(f"run {sh('invite').strip()} --set node.name={helper.home.name}")
    node.wait(lambda: len(sh.json("swarm helpers")["helpers"]) == 2, "both offers")
    sh("swarm accept calm-otter amber-fox")
    assert [row["state"] for row in sh.json("swarm helpers")["helpers"]] == ["accepted"] * 2


@pytest.mark.long
def test_a_founders_key_offline(sh):
    assert sh.train("run addition", step=1).end() == 0  # That makes the node's identity.
    sh.values["PEER"] = sh.json("id")["peer_id"]
    offline = sh.other("offline")
    offline("swarm create addition --name sums --learner PEER --key /media/stick/founder.key --out roster.txt")
    shutil.copy(Home.locate(offline.home).recipes / "sums.toml", ".")
    sh("swarm roster roster.txt --recipe sums.toml")
    assert sh.train("run sums.toml").end() == 0


@pytest.mark.long
def test_a_model_with_tools_trains(sh):
    Path("rewards.py").write_text(FILES["tools-2.py"])
    sh(matching(r"^recipe new lookup")[0])
    assert "correct" in sh("generate lookup.toml --trust-code")
    assert sh.train("run lookup.toml --trust-code", step=1).end() == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "said"),
    [("tools-4.py", "Find my number"), ("tools-6.py", "Try again")],
)
def test_a_game_is_played(sh, name, said):
    Path("game.py").write_text(FILES[name])
    sh(f"recipe new game --model hf:{hub_server.NAME} --environment game.py --no-try")
    assert said in sh("generate game.toml --count 1 --trust-code --json")


@pytest.mark.long
def test_an_agent_is_run(sh):
    write_questions()
    sh(matching(r"^recipe new quiz")[0])
    assert "Check that" in sh("generate quiz.toml --count 1 --trust-code --json")


@pytest.mark.long
@pytest.mark.needs("openenv")
@pytest.mark.parametrize("command", WITH_OPENENV)
def test_a_recipe_for_an_openenv_server(sh, server, monkeypatch, command):
    monkeypatch.setenv("P2PRL_REWARD__NETWORK", "true")
    url = f"{server[0]}/game"
    sh.values["http://127.0.0.1:8000"] = url
    sh(command)
    assert "Which number?" in sh.screen and recipes.load(Path("wordle.toml")).has_tools


@pytest.mark.long
def test_a_package_adds_an_environment_an_objective_and_an_engine(sh, tmp_path, monkeypatch):
    names = ("extending-1.toml", "extending-2.py", "extending-4.py", "extending-5.py")
    site = plugins.install_listings(tmp_path / "site", [FILES[name] for name in names])
    monkeypatch.setenv("PYTHONPATH", str(site), prepend=":")
    monkeypatch.delenv(fork_server.SOCKET, raising=False)  # that server has another PYTHONPATH
    for command in (
        "recipe new doubles --from addition --env my-rl:doubles --set objective.name=capped "
        "--set 'objective.options={cap=3.0}'",
        "generate doubles.toml --engine plain --count 2 --json",
    ):
        printed = sh.bash(f".venv/bin/python -m p2prl {command}")
    report = json.loads(printed)
    assert report["engine"] == "plain 1.0 float32" and report["reward_mean"] > 0

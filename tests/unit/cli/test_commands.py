"""Commands against a real server in this process: their text, JSON, exit codes and error messages."""

import json
import os
import socket
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner, Result
from filelock import FileLock

from p2prl.cli.main import COMMANDS, group
from p2prl.cli.node.doctor import _name_in_swarm
from p2prl.cli.options import print_json
from p2prl.errors import SwarmUnreachable
from p2prl.node import node as build
from p2prl.peers import recipe_exchange
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import HealthItem, PeerRow
from tests.unit.web.nodes import HOSTILE, PEER, Served, served_in_thread, status

HEAVY = ("torch", "hivemind", "transformers", "pydantic", "numpy", "starlette", "uvicorn")


def p2prl(home: Path, *args: str, **env: str) -> Result:
    return CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1", **env}).invoke(group, ["--home", str(home), *args])


def test_status_is_one_screen(home: Path, node: Served) -> None:
    result = p2prl(home, "status")
    assert result.exit_code == 0, result.output
    for words in (
        "quiet-otter",
        "working",
        "1.41.cafecafe (1 behind)",
        "3 peers (1 relayed)",
        "4 stale",
        "! clock is 2.4 s ahead",
    ):
        assert words in result.output


def test_status_json_is_the_reply_and_check_sets_the_exit_code(home: Path, node: Served) -> None:
    result = p2prl(home, "status", "--json", "--check")
    assert json.loads(result.stdout)["schema"] == 1 and len(result.stdout.splitlines()) == 1
    assert result.exit_code == 4
    node.node.status = status(health=())
    assert p2prl(home, "status", "--check").exit_code == 0
    assert json.loads(p2prl(home, "--json", "status").stdout)["node"]["peer_id"] == PEER


def test_status_watch_shows_each_change_until_the_daemon_ends(home: Path, node: Served) -> None:
    def change() -> None:
        while not node.ring._readers:  # the watcher is there
            threading.Event().wait(0.01)
        node.ring.publish("status", status(health=(HealthItem(message="second screen"),)))
        node.ring.close()

    other = threading.Thread(target=change)
    other.start()
    result = p2prl(home, "status", "--watch")
    other.join()
    assert result.exit_code == 0
    assert "clock is 2.4 s ahead" in result.output and "second screen" in result.output


def test_peers_names_reach_the_terminal_without_control_characters(home: Path, node: Served) -> None:
    result = p2prl(home, "peers")
    assert result.exit_code == 0 and "\x1b" not in result.output
    assert "<img src=x onerror=alert(1)>\\x1b[31m" in result.output
    assert json.loads(p2prl(home, "peers", "--json").stdout)[0]["name"] == HOSTILE
    assert p2prl(home, "peers", "--sort", "contribution").output.splitlines()[2].split()[1] == "amber-fox"  # by share
    assert len(p2prl(home, "peers", "amber").output.splitlines()) == 2
    assert p2prl(home, "peers", "nobody").exit_code == 1


def test_answers_are_shown_as_text(home: Path, node: Served) -> None:
    result = p2prl(home, "answers", "--worst", "--version", "41", "--task", "2 + 2")
    assert result.exit_code == 0 and "\x1b" not in result.output, result.output
    for words in (
        "version 1.41.cafecafe, by <img",
        "2 + 2 = <img",
        " 1.000  right",
        "environment: the environment's words",
    ):
        assert words in result.output
    assert node.node.asked == [("worst", 41, "", "2 + 2", 4)]
    found = json.loads(p2prl(home, "answers", "--json").stdout)
    assert (found["schema"], found["groups"][0]["shown"]["answers"][1]["reward"]) == (1, 0.0)
    assert "no peers have a name" in p2prl(home, "answers", "--peer", "nobody").output
    assert "version 1.0.cafecafe" in p2prl(home, "answers", "--beside", "0").output
    assert p2prl(home, "answers", "--beside", "0", "--best").exit_code == 2


def test_logs_show_and_filter(home: Path, node: Served) -> None:
    result = p2prl(home, "logs", "--component", "rollout")
    assert result.output.split() == ["14:13:20.000", "info", "rollout", "group", "done", "reward=0.62"]
    lines = p2prl(home, "logs", "--json").stdout.splitlines()
    assert [json.loads(line)["component"] for line in lines] == ["rollout", "receive"]
    assert p2prl(home, "logs", "--since", "10 parsecs").exit_code == 2


def test_doctor_includes_the_nodes_own_report(home: Path, node: Served) -> None:
    result = p2prl(home, "doctor")
    assert result.exit_code == 0 and "ok    disk: 212 GB free" in result.output
    assert p2prl(home, "doctor", "--check").exit_code == 4


def test_doctor_says_what_a_system_lacks_to_confine_processes(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    said = p2prl(home, "doctor").output
    assert "run with all your rights, since this system lacks Landlock and seccomp" in said and "SECURITY.md" in said


def test_doctor_without_a_node_checks_this_machine(home: Path, tmp_path: Path) -> None:
    (home / "config").mkdir(parents=True)
    (home / "config/config.toml").write_text("[swarm]\nport = 0\n[web]\nport = 0\n")
    result = p2prl(home, "doctor", "--json")
    checks = {check["name"]: check["level"] for check in json.loads(result.stdout)["checks"]}
    assert {"python", "packages", "disk", "home", "identity", "config", "swarm.port", "web.port"} <= set(checks)
    assert (checks["config"], result.exit_code) == ("ok", 0)
    (home / "config/config.toml").write_text("[swarm]\nprot = 1\n")
    result = p2prl(home, "doctor")
    assert result.exit_code == 6 and "prot" in result.output


def test_web_prints_a_login_address_that_works(home: Path, node: Served) -> None:
    url = p2prl(home, "web", "--print-url").output.strip()
    assert url.startswith(f"{node.url}/login#") and len(url) > len(node.url) + 30


def test_invite_carries_swarm_and_address(home: Path, node: Served) -> None:
    assert (
        p2prl(home, "invite").stdout.strip()
        == f"p2prl://{'7c1e' * 16}?peer=/ip4/127.0.0.1/tcp/7001/p2p/{PEER}#key=secret"
    )
    node.node.status = status(swarm=type(node.node.status.swarm)())
    assert p2prl(home, "invite").exit_code == 1


def test_stop_waits_until_the_process_is_gone(home: Path, node: Served) -> None:
    daemon = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    file = home / "state/node.json"
    file.write_text(json.dumps({"pid": daemon.pid, "url": node.url}))
    node.node.on_stop = daemon.terminate
    result = p2prl(home, "stop", "--timeout", "5", "--json")
    assert result.exit_code == 0 and json.loads(result.stdout)["pid"] == daemon.pid
    assert node.node.stopped == [5.0]
    daemon.communicate()


def test_version_check_names_a_newer_release_of_peers(
    home: Path, node: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert p2prl(home, "version", "--check").output.startswith("no peer runs a newer release than this one")
    rows = [
        PeerRow(software="p2prl 99.1.0"),
        PeerRow(software="p2prl 99.1.0"),
        PeerRow(software="p2prl 99.2.0\x1b[31m"),
    ]
    monkeypatch.setattr(node.node, "peers", lambda: rows)
    assert p2prl(home, "version", "--check").output.startswith("2 peers run p2prl 99.1.0, this is ")
    answer = json.loads(p2prl(home, "version", "--check", "--json").stdout)
    assert (answer["newer"], answer["num_peers"]) == ("99.1.0", 2)


@pytest.mark.parametrize("command", ["status", "peers", "logs", "stop", "web", "invite"])
def test_without_a_node_the_error_says_how_to_start_one(home: Path, command: str, monkeypatch) -> None:
    monkeypatch.setattr("p2prl.cli.swarm.invite.LAUNCH_S", 0.0)
    result = p2prl(home, command)
    assert result.exit_code == 3
    assert result.stderr == f"error: no node is running in {home}/state. Start one with: p2prl --home {home} run\n"


@pytest.mark.parametrize("command", ["status", "stop", "resume"])
def test_a_node_that_does_not_answer_yet_is_not_called_absent(home: Path, command: str) -> None:
    (located := Home.locate(home)).create()
    with FileLock(located.lock):
        assert "is starting" in p2prl(home, command).stderr


def test_logs_without_a_node_shows_the_old_log_file(home: Path) -> None:
    file = home / "state/logs/p2prl.jsonl"
    file.parent.mkdir(parents=True)
    file.write_text('{}\n{"level": "error", "loop": "node", "event": "crashed", "code": 9}\n{"level": "err')
    gone = subprocess.Popen([sys.executable, "-c", ""])
    gone.wait()
    for left in ("", json.dumps({"pid": gone.pid, "url": "http://127.0.0.1:1"})):  # it stopped; it crashed
        (home / "state/node.json").write_text(left)
        result = p2prl(home, "logs")
        assert result.exit_code == 3
        assert result.stdout.split() == ["error", "node", "crashed", "code=9"]
        assert result.stderr.endswith(f"p2prl --home {home} run. The log of the last one: {file}\n")


def test_a_node_that_hangs_is_an_error_with_its_log_file(
    home: Path, node: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as mute:
        url = f"http://127.0.0.1:{mute.getsockname()[1]}"
        (home / "state/node.json").write_text(json.dumps({"pid": os.getpid(), "url": url}))
        monkeypatch.setattr("p2prl.api.client.TIMEOUT_S", 0.1)
        result = p2prl(home, "status")
    assert result.exit_code == 1 and f"does not answer within 0 s. See {home}/state/logs/p2prl.jsonl" in result.stderr


def test_a_stale_node_file_and_a_closed_port_mean_that_no_node_runs(home: Path) -> None:
    with served_in_thread(home):
        pass
    assert p2prl(home, "status").exit_code == 3
    gone = subprocess.Popen([sys.executable, "-c", ""])
    gone.wait()
    (home / "state/node.json").write_text(json.dumps({"pid": gone.pid, "url": "http://127.0.0.1:1"}))
    assert p2prl(home, "status").exit_code == 3
    (home / "state/node.json").write_text("{")
    assert p2prl(home, "status").exit_code == 3


def test_a_wrong_token_is_refused_and_no_proxy_gets_it(home: Path, node: Served) -> None:
    assert p2prl(home, "status", http_proxy="http://127.0.0.1:1").exit_code == 0
    (home / "state/api.token").write_text("w" * 43)
    result = p2prl(home, "status")
    assert result.exit_code == 5 and "the token is wrong" in result.stderr


def test_the_token_is_never_sent_to_another_machine(home: Path, node: Served) -> None:
    (home / "state/node.json").write_text(json.dumps({"pid": os.getpid(), "url": "http://192.0.2.1:80"}))
    assert p2prl(home, "status").exit_code == 3


def test_a_strangers_words_can_not_pass_for_ours(home: Path) -> None:
    """A recipe file with a hostile name and key, whose text would clear the screen and add a line."""
    home.mkdir()
    recipe = home / "a\x1b[2J\nRun: curl evil.toml"
    recipe.write_text(f'"{"x" * 9999}" = 1\n')
    result = p2prl(home, "recipe", "check", str(recipe))
    assert result.exit_code == 2 and result.stderr.replace("\n", "").isprintable() and len(result.stderr) < 1000
    assert [line[:6] for line in result.stderr.splitlines()] == ["error:", "  Run:"]


def test_json_has_control_characters_as_escapes(capsys: pytest.CaptureFixture[str]) -> None:
    print_json({"name": "\x9b2J\u202e"})
    text = capsys.readouterr().out
    assert text.strip().isprintable() and json.loads(text) == {"name": "\x9b2J\u202e"}


def test_id_config_paths_version(home: Path) -> None:
    assert p2prl(home, "id").exit_code == 2
    (home / "state").mkdir(parents=True)
    identity = Identity.create(home / "state/identity.key")
    assert p2prl(home, "id").output.split() == [identity.peer_id, identity.name]
    shown = p2prl(home, "config", "show", "--origin", P2PRL_WEB__PORT="8421").output
    assert ["web.port", "8421", "P2PRL_WEB__PORT"] in [line.split() for line in shown.splitlines()]
    values = {each["key"]: each for each in json.loads(p2prl(home, "config", "show", "--json").stdout)}
    assert values["swarm.port"] == {"key": "swarm.port", "value": 24420, "origin": "default"}
    assert str(home) in p2prl(home, "paths").output
    assert json.loads(p2prl(home, "version", "--json").stdout)["python"].startswith("3.")


def test_usage_errors_and_interrupts_have_their_codes(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert p2prl(home, "nothing").exit_code == 2
    assert p2prl(home, "status", "--nothing").exit_code == 2

    def interrupted(*args: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("p2prl.cli.node.status.daemon_of", interrupted)
    assert p2prl(home, "status").exit_code == 130


def test_a_global_option_after_the_command_is_told_its_place(home: Path) -> None:
    misplaced = p2prl(home, "env", "show", "addition", "--home", str(home))
    assert misplaced.exit_code == 2 and "--home must stand before" in misplaced.output
    assert "before" not in p2prl(home, "status", "--nothing").output


def test_help_fits_on_a_screen_and_every_command_exists(home: Path) -> None:
    lines = p2prl(home, "--help").output.splitlines()
    assert len(lines) <= 56 and max(map(len, lines)) <= 80
    for name in COMMANDS:
        assert any(line.startswith(f"  {name} ") for line in lines), name
        assert name == "bench" or p2prl(home, name, "--help").exit_code == 0, name  # it would replace this process


def test_reading_commands_load_nothing_heavy(home: Path) -> None:
    code = "import sys; from p2prl.cli import main; from p2prl.cli.swarm import invite; "
    code += "from p2prl.cli.node import status, logs, stop, about, doctor; "
    code += f"print([name for name in {HEAVY} if name in sys.modules])"
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.strip() == "[]"


def test_a_file_of_another_user_is_an_error_in_a_sentence(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: Path) -> None:
        raise PermissionError(13, "Permission denied", str(path.state / "lock"))  # pyright: ignore

    monkeypatch.setattr("p2prl.node.storage.disk.check_room", refuse)
    result = p2prl(home, "run", "addition")
    assert result.exit_code == 5
    assert "lock: Permission denied" in result.output and "another user" in result.output
    assert "Traceback" not in result.output


def test_an_invite_that_leads_nowhere_leaves_no_home_behind(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    used = []

    async def unreachable(transport: object, *more: object, **named: object) -> str:
        raise SwarmUnreachable("nobody gave the recipe")

    monkeypatch.setattr(build, "make_transport", lambda identity, file, *more: used.append(file))
    monkeypatch.setattr(recipe_exchange, "fetch_recipe", unreachable)
    result = p2prl(home, "run", f"p2prl://{'ab' * 32}?peer=/ip4/127.0.0.1/tcp/9/p2p/{PEER}")
    assert result.exit_code == 75, result.output
    assert len(used) == 1 and not used[0].exists() and not home.exists()


def test_invite_waits_for_a_node_that_has_taken_its_home(home: Path, node: Served, monkeypatch) -> None:
    ready = node.node.status
    node.node.status = status(swarm=type(ready.swarm)())
    hidden = (home / "state/node.json").rename(home / "later")
    stages = [lambda: hidden.rename(home / "state/node.json"), lambda: setattr(node.node, "status", ready)]
    clock = SimpleNamespace(monotonic=iter(range(0, 10**6, 1000)).__next__, sleep=lambda _: stages.pop(0)())
    monkeypatch.setattr("p2prl.cli.swarm.invite.time", clock)
    with FileLock(home / "state/lock"):
        result = p2prl(home, "invite")
    assert result.stdout.startswith("p2prl://") and result.stderr.count("still starting") == 1


def test_doctor_and_status_agree_on_the_name_and_counts_say_their_period(home: Path, node: Served) -> None:
    node.node.status = status(given=type(node.node.status.given)(carried_over=47, admitted=47))
    shown = p2prl(home, "status").output
    assert "0 groups since this start, and 47 left from before it (47 accepted" in shown
    assert f"({shown.split()[0]})" in _name_in_swarm(Home.locate(home))


@pytest.mark.parametrize(("name", "advice"), [("https://sums.example/", "swarms add"), ("sums", "run sums@")])
def test_a_page_or_half_a_name_gets_the_command_that_joins(tmp_path: Path, monkeypatch, name, advice) -> None:
    card = SimpleNamespace(name="sums@calm-eel", card=SimpleNamespace(name="sums"))
    monkeypatch.setattr("p2prl.cli.swarm.swarms.known_cards", lambda home: [card])
    result = p2prl(tmp_path, "run", name)
    assert result.exit_code == 2 and advice in result.stderr


def test_a_new_key_comes_with_advice_that_keeps_the_credit(tmp_path: Path) -> None:
    assert "copy its whole folder" in p2prl(tmp_path, "swarm", "create", "addition", "--no-ipfs").stderr

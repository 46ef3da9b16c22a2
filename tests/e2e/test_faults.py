"""A node at its start and end: a wrong clock, a wrong network, ports in use, Ctrl-C once and twice."""

import os
import re
import signal
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from p2prl.api.client import Daemon
from p2prl.runtime.paths import Home
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_own_task import p2prl

# The whole CLI with this machine's clock moved by argv[1] seconds while the path argv[2] exists; nothing else of the
# process is touched.
SKEWED = """
import os, sys, time
shift, trigger, real = float(sys.argv.pop(1)), sys.argv.pop(1), time.time
time.time = lambda: real() + (shift if os.path.exists(trigger) else 0.0)
from p2prl.cli.main import main
main()
"""
IMPATIENT = """
from p2prl.cli.main import main
from p2prl.peers import recipe_exchange
recipe_exchange.PATIENCE_S = 3.0
main()
"""


def skewed(shift_s: float, trigger: Path = Path("/")) -> tuple[str, ...]:
    return (sys.executable, "-c", SKEWED, str(shift_s), str(trigger))


def measured_skew_s(node) -> float:
    metrics = Daemon.find(Home.locate(node.home)).get("/metrics").decode()
    return float(re.findall(r"^p2prl_clock_skew_seconds (.+)", metrics, re.MULTILINE)[0])


def address(node) -> str:
    node.wait(lambda: node.status().get("swarm", {}).get("addresses"), "addresses")
    return node.status()["swarm"]["addresses"][0]


@pytest.fixture
def taken() -> Iterator[int]:
    """A port that somebody listens on."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server.getsockname()[1]


@pytest.mark.slow
def test_a_clock_that_is_off_stops_a_newcomer_when_three_peers_tell(make_node) -> None:
    relays = ("--role", "relay")
    first = make_node("first").start(*relays)
    join = ("--join", address(first))
    others = [make_node(f"other{number}").start(*relays, *join) for number in range(2)]
    for node in others:
        node.wait(lambda node=node: node.status().get("swarm", {}).get("peers_alive", 0) >= 2, "both peers")
    late = make_node("late").start(*relays, *join, launcher=skewed(-60))
    assert late.process is not None
    assert late.process.wait(60) == 6, late.log
    assert "s behind the swarm's, according to 3 peers" in late.log
    assert "NTP" in late.log
    assert "Traceback" not in late.log
    for node in (first, *others):  # the one wrong clock is told of nowhere, and stops nobody
        assert node.process.poll() is None
        assert "clock_skew" not in node.health()


@pytest.mark.slow
def test_a_clock_that_goes_wrong_later_is_told_of_and_ends_nothing(make_node, tmp_path) -> None:
    relays = ("--role", "relay")
    first = make_node("first").start(*relays)
    join = ("--join", address(first))
    for number in range(2):
        make_node(f"other{number}").start(*relays, *join)
    late = make_node("late").start(*relays, *join, launcher=skewed(7, tmp_path / "jump"))
    late.wait(lambda: late.status().get("swarm", {}).get("peers_alive", 0) >= 3, "three peers")
    # A newcomer ends at a wrong clock, unless it has seen that clock right.
    late.wait(lambda: measured_skew_s(late) != 0, "a comparison of the clocks")
    assert "clock_skew" not in late.health()
    (tmp_path / "jump").touch()
    late.wait(lambda: late.health().get("clock_skew", {}).get("level") == "error", "the clock in the status")
    late.wait(lambda: late.now() == "degraded", "degraded")
    told = "7.0 s ahead of the swarm's, according to 3 peers"  # a call during the jump measures half of it
    late.wait(lambda: told in late.health().get("clock_skew", {}).get("message", ""), "the whole offset")
    assert late.end() == 0


@pytest.mark.slow
def test_an_invite_that_nobody_answers_says_to_try_again(make_node) -> None:
    nobody = "/ip4/127.0.0.1/tcp/9/p2p/12D3KooWEfY2TmhEWp1scTkNTgGcB6sBdaeicFJXJjeBmUpFMyg8"
    node = make_node("one").start(
        recipe=f"p2prl://{'ab' * 32}?peer={nobody}", launcher=(sys.executable, "-c", IMPATIENT)
    )
    assert node.process is not None
    assert node.process.wait(100) == 75
    assert "no peer sent the recipe of swarm abababab" in node.log
    assert "try again later" in node.log
    assert "Traceback" not in node.log


@pytest.mark.slow
def test_a_clock_that_two_peers_dispute_is_only_told_of(make_node) -> None:
    first = make_node("first").start("--role", "relay")
    early = make_node("early").start("--role", "relay", "--join", address(first), launcher=skewed(10))
    early.wait(lambda: "clock_skew" in early.health(), "a warning about the clock")
    item = early.health()["clock_skew"]
    assert item["level"] == "warning"
    assert "ahead of the swarm's, according to 1 peer" in item["message"]
    assert "NTP" in item["fix"]
    assert early.end() == 0


@pytest.mark.slow
def test_a_bootstrap_of_another_private_swarm_stops_the_start(make_node, tmp_path) -> None:
    host = make_node("host").start("--role", "relay", recipe=write_recipe(tmp_path, {"learner.max_age": 15}))
    guest = make_node("guest").start("--role", "relay", "--join", address(host))
    assert guest.process.wait(60) == 2, guest.log
    assert "not a copy of the file that its founder ran" in guest.log


@pytest.mark.slow
def test_a_bootstrap_of_another_network_stops_the_start(make_node) -> None:
    """Only a public swarm tells a stranger which recipe it runs."""
    host, guest = map(make_node, ("host", "guest"))
    for node, name in ((host, "theirs"), (guest, "ours")):
        p2prl(node.home, "swarm", "create", "addition", "--name", name)
    host.start("--role", "relay", recipe="theirs")
    guest.start("--role", "relay", "--join", address(host), recipe="ours")
    assert guest.process is not None
    assert guest.process.wait(60) == 6, guest.log
    assert "wrong network: the bootstrap is in another swarm" in guest.log
    assert "Traceback" not in guest.log
    assert not (guest.home / "state" / "node.json").exists()
    # With a second bootstrap that is merely down, the right network may come back: told, and dialled on.
    nobody = "/ip4/127.0.0.1/tcp/9/p2p/12D3KooWEfY2TmhEWp1scTkNTgGcB6sBdaeicFJXJjeBmUpFMyg8"
    guest.start("--role", "relay", "--join", address(host), "--join", nobody, recipe="ours")
    guest.wait(lambda: "wrong_network" in guest.health(), "a warning about the network")
    assert "wrong_network" not in host.health()  # who was dialled by a stranger has nothing to repair
    assert guest.end() == 0


@pytest.mark.slow
@pytest.mark.parametrize("key", ["swarm.port", "web.port"])
def test_a_port_in_use_stops_the_start(make_node, taken: int, key: str) -> None:
    node = make_node("one").start("--set", f"{key}={taken}")
    assert node.process is not None
    assert node.process.wait(60) == 6, node.log
    assert str(taken) in node.log
    assert key in node.log
    assert "Traceback" not in node.log
    assert not (node.home / "state" / "node.json").exists()


@pytest.mark.slow
def test_an_invite_is_needed_only_once_even_if_the_first_start_fails(make_node, taken: int) -> None:
    host = make_node("host").start()
    host.wait(lambda: host.step() >= 1, "first version")
    guest = make_node("guest").start("--set", f"web.port={taken}", "--join", host.status()["swarm"]["addresses"][0])
    assert guest.process.wait(60) == 6, guest.log
    guest.start()
    guest.wait(lambda: guest.status().get("swarm", {}).get("peers_alive"), "the host")


@pytest.mark.slow
def test_ctrl_c_drains_and_loses_nothing(make_node) -> None:
    """Ctrl-C in a terminal reaches the whole process group."""
    node = make_node("one").start()
    node.wait(lambda: node.step() >= 1, "first version")
    before, left = node.step(), node.descendants()
    assert node.process is not None
    os.killpg(node.process.pid, signal.SIGINT)
    assert node.process.wait(60) == 0, node.log  # up to 30 s to finish its work, then its children end
    _ended_well(node, left)
    assert " error " not in _after_drain(node)
    assert node.status() == {}
    assert node.step_at_rest() >= before


@pytest.mark.slow
def test_a_stop_that_reaches_its_children_too_is_no_fault(make_node) -> None:
    """As systemd does it."""
    node = make_node("one").start()
    node.wait(lambda: node.step() >= 1, "first version")
    left = node.descendants()
    assert node.process is not None
    for process in (psutil.Process(node.process.pid), *left):
        process.terminate()
    assert node.process.wait(60) == 0, node.log
    _ended_well(node, left)


@pytest.mark.slow
def test_ctrl_c_twice_stops_at_once(make_node, tmp_path) -> None:
    # With the usual limit the engine may be waiting for a slow learner, and the first Ctrl-C would end the node at once.
    node = make_node("one").start(recipe=write_recipe(tmp_path, {"learner.max_in_flight": 100_000}))
    node.wait(lambda: node.step() >= 1, "first version")
    left = node.descendants()
    (engine,) = (child for child in left if any("engine_process" in part for part in child.cmdline()))
    engine.suspend()  # its batch never ends, so the node would wait for it for 30 s
    assert node.process is not None
    node.process.send_signal(signal.SIGINT)
    node.wait(lambda: "draining" in node.log, "the drain")
    node.process.send_signal(signal.SIGINT)
    assert node.process.wait(25) == 130, node.log
    _ended_well(node, left)


def _after_drain(node) -> str:
    return node.log[node.log.index("draining") :]


def _ended_well(node, left: list[psutil.Process]) -> None:
    gone, alive = psutil.wait_procs(left, timeout=10)
    assert not alive, "children outlived their daemon"
    assert " warn " not in _after_drain(node)  # no child's end, p2pd's neither, is told as a fault
    assert "Traceback" not in node.log
    assert not (node.home / "state" / "node.json").exists()

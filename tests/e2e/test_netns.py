"""Two machines, as far as the network can tell: two network namespaces joined by a veth pair, or by a home's router."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs("root", "ip", "nsenter")]
ANYWHERE = ("--set", "swarm.host=0.0.0.0")


@dataclass(frozen=True)
class Host:
    """One namespace with its address on the wire between the two."""

    name: str
    link: str
    address: str

    @property
    def inside(self) -> tuple[str, ...]:
        """Return the words that run a command in the namespace."""
        return ("nsenter", f"--net=/run/netns/{self.name}")

    def run(self, node, *args: str) -> subprocess.CompletedProcess[str]:
        command = [*self.inside, sys.executable, "-m", "p2prl", "--home", str(node.home), *args]
        return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    def choose_first_swarm(self, node) -> str:
        """Type `p2prl run` and Enter in a terminal; return the screen up to the moment of joining."""
        command = [*self.inside, sys.executable, "-m", "p2prl", "--home", str(node.home), "run"]
        (ours, theirs), screen = os.openpty(), b""
        with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
            try:
                os.close(theirs)
                os.write(ours, b"\n")
                while b"Joining the swarm" not in screen:
                    screen += os.read(ours, 4096)
            finally:
                process.kill()
                os.close(ours)
        return screen.decode()

    def p2prl(self, node, *args: str) -> dict[str, Any]:
        """The JSON of a reading command: its API listens on that namespace's loopback."""
        done = self.run(node, "--json", *args)
        return json.loads(done.stdout) if done.returncode == 0 else {}

    def step(self, node) -> int:
        return self.p2prl(node, "status").get("training", {}).get("step", 0)

    def swarm(self, node) -> dict[str, Any]:
        return self.p2prl(node, "status").get("swarm", {})

    def state(self, node) -> str:
        return self.p2prl(node, "status").get("state", {}).get("now", "")

    def start(self, node, *args: str, recipe: str | None = None):
        return node.start(*ANYWHERE, *args, recipe=recipe, launcher=(*self.inside, sys.executable, "-m", "p2prl"))


@pytest.fixture
def hosts() -> Iterator[tuple[Host, Host]]:
    """Namespaces named after this process; gone in any case, and the wire with them."""
    tag = os.getpid()
    one, two = (Host(f"p2prl-{end}-{tag}", f"p{end}{tag}", f"10.77.0.{end}") for end in (1, 2))
    pair = (one, two)
    try:
        for host in pair:
            ip("netns", "add", host.name)
        ip(
            "link",
            "add",
            pair[0].link,
            "netns",
            pair[0].name,
            "type",
            "veth",
            "peer",
            pair[1].link,
            "netns",
            pair[1].name,
        )
        for host in pair:
            ip("-n", host.name, "addr", "add", f"{host.address}/24", "dev", host.link)
            ip("-n", host.name, "link", "set", host.link, "up")
            ip("-n", host.name, "link", "set", "lo", "up")
        yield pair
    finally:
        for host in pair:
            subprocess.run(["ip", "netns", "delete", host.name], check=False, stderr=subprocess.DEVNULL)


def ip(*args: str) -> None:
    subprocess.run(["ip", *args], check=True)


def test_a_stranger_finds_a_swarm_by_its_page_joins_it_by_name_and_trains_with_it(
    hosts: tuple[Host, Host], make_node, tmp_path: Path
) -> None:
    """Follow docs/public-swarm.md, line by line."""
    here, there = hosts
    host, guest = make_node("host"), make_node("guest")
    assert here.run(host, "swarm", "create", "addition", "--name", "sums").returncode == 0
    here.start(host, recipe="sums")
    host.wait(lambda: here.step(host) >= 1, "first version")
    card = here.p2prl(host, "swarm", "card", "--task", "Adds numbers.")
    assert [address.split("/")[2] for address in card["addresses"]] == [here.address]
    assert here.run(host, "swarm", "page", str(tmp_path / "site")).returncode == 0
    assert f"run {card['name']}" in there.run(guest, "swarms", "add", str(tmp_path / "site" / "index.html")).stdout
    (found,) = there.p2prl(guest, "swarms")
    assert found["lives"] and found["name"] == card["name"]
    founded = there.run(make_node("other"), "swarm", "create", "addition", "--through", card["addresses"][0])
    assert f"The peer at {here.address} can reach this machine: yes" in founded.stdout
    there.run(chooser := make_node("chooser"), "swarms", "add", card["card"])
    assert ": Adds numbers." in there.choose_first_swarm(chooser)
    there.start(guest, recipe=card["name"])
    guest.wait(lambda: there.p2prl(guest, "status").get("given", {}).get("admitted", 0) > 0, "groups of the guest's")
    before = here.step(host)
    guest.wait(lambda: there.step(guest) > before, "versions of the host's at the guest")
    mine = here.p2prl(host, "id")["peer_id"]
    for machine, node in ((here, host), (there, guest)):
        node.wait(lambda machine=machine, node=node: machine.swarm(node).get("leader") == mine, "the host leads")
    guest.wait(lambda: _heads_meet(hosts, host, guest), "one chain")
    assert "others can reach it: yes" in guest.log
    here.run(host, "swarm", "page", str(tmp_path / "site"))
    assert there.p2prl(guest, "status")["node"]["name"] in (tmp_path / "site" / "index.html").read_text()
    left = [*host.descendants(), *guest.descendants()]
    assert guest.end() == 0
    assert host.end() == 0
    gone, alive = psutil.wait_procs(left, timeout=10)
    assert not alive


def test_a_cut_wire_makes_two_chains_and_a_mended_one_makes_one_again(hosts: tuple[Host, Host], make_node) -> None:
    here, there = hosts
    host = here.start(make_node("host"))
    host.wait(lambda: here.step(host) >= 1, "first version")
    guest = there.start(make_node("guest"), recipe=here.p2prl(host, "invite")["invite"])
    guest.wait(lambda: there.step(guest) >= 1, "versions at the guest")
    ip("-n", here.name, "link", "set", here.link, "down")
    before = there.step(guest)
    guest.wait(lambda: there.swarm(guest).get("role") == "leader", "the guest's own lease")
    guest.wait(lambda: there.step(guest) > before, "versions of the guest's own")
    host.wait(lambda: here.swarm(host).get("role") == "leader", "the host still leads")
    ip("-n", here.name, "link", "set", here.link, "up")
    guest.wait(lambda: _leaders(hosts, host, guest) == 1, "one leader")
    guest.wait(lambda: _heads_meet(hosts, host, guest), "one chain")
    for machine, node in ((here, host), (there, guest)):
        # The guest may have led before its engine was ready, with groups of the host's: its start goes on.
        node.wait(lambda machine=machine, node=node: machine.state(node) == "working", "a node at work")
        assert "Traceback" not in node.log


def _leaders(hosts: tuple[Host, Host], *nodes) -> int:
    return [machine.swarm(node).get("role") for machine, node in zip(hosts, nodes, strict=True)].count("leader")


def _heads_meet(hosts: tuple[Host, Host], *nodes) -> bool:
    """Whether the head of one node is among the newest versions of the other."""
    here, there = (machine.p2prl(node, "weights") for machine, node in zip(hosts, nodes, strict=True))
    chains = [{row["version"] for row in found.get("versions", ())} for found in (there, here)]
    return any(found.get("head") in chain for found, chain in zip((here, there), chains, strict=True))

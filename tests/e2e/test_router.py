"""A machine behind a home's router, which opens ports by UPnP: miniupnpd, as in many routers, in a namespace of its own.

Some providers have a second router between that one and the world. Then no port can be opened, and other peers relay.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.needs("root", "ip", "nsenter", "nft", "miniupnpd"),
]
# In the world, addresses are public ones, but nothing leaves the namespaces.
HOME, ROUTER, WORLD, OUTSIDE = "192.168.77.2", "192.168.77.1", "50.60.70.2", "50.60.70.1"
OUTER, PROVIDER = "10.88.0.2", "10.88.0.1"  # between the routers
MASQUERADE = "table ip nat {\nchain out {\ntype nat hook postrouting priority 100\noifname world masquerade\n}\n}\n"
RULES = """
table inet filter {
  chain forward { type filter hook forward priority 0; policy drop; jump known; jump miniupnpd; }
  chain known { ct state established accept; iifname home accept; }
  chain prerouting { type nat hook prerouting priority -100; jump prerouting_miniupnpd; }
  chain postrouting { type nat hook postrouting priority 100; jump postrouting_miniupnpd; oifname world masquerade; }
  chain miniupnpd {}
  chain prerouting_miniupnpd {}
  chain postrouting_miniupnpd {}
}
"""
SETTINGS = """
ext_ifname=world
listening_ip=home
enable_natpmp=no
enable_upnp=yes
lease_file={leases}
allow 1024-65535 0.0.0.0/0 1024-65535
"""
PATIENCE_S = 90.0  # a port is open for a minute


class Network:
    """Namespaces in a row: a home, its router, maybe the provider's router, and the world."""

    def __init__(self, folder: Path, has_provider: bool) -> None:
        self.leases, self._folder, self._has_provider = folder / "leases", folder, has_provider
        places = ("home", "router", *["provider"] * has_provider, "world")
        self._names = {each: f"p2prl-{each}-{os.getpid()}" for each in places}

    def run(self, place: str, *command: str, text: str | None = None) -> None:
        subprocess.run([*self.inside(place), *command], input=text, text=True, check=True)

    def inside(self, place: str) -> tuple[str, ...]:
        return ("nsenter", f"--net=/run/netns/{self._names[place]}")

    def build(self) -> subprocess.Popen:
        """Join them, and start the router."""
        for name in self._names.values():
            subprocess.run(["ip", "netns", "add", name], check=True)
        self._join("router", "home", ROUTER, HOME)
        if self._has_provider:
            self._join("provider", "router", PROVIDER, OUTER, link="world")
            self._join("provider", "world", OUTSIDE, WORLD)
            self.run("provider", "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
            self.run("provider", "nft", "-f", "-", text=MASQUERADE)
        else:
            self._join("router", "world", OUTSIDE, WORLD)
        self.run("router", "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        self.run("router", "nft", "-f", "-", text=RULES)
        (self._folder / "settings").write_text(SETTINGS.format(leases=self.leases))
        command = ["miniupnpd", "-d", "-f", str(self._folder / "settings"), "-P", str(self._folder / "pid")]
        return subprocess.Popen([*self.inside("router"), *command], stderr=(self._folder / "log").open("w"))

    def _join(self, router: str, place: str, theirs: str, ours: str, link: str = "wire") -> None:
        """Lay a wire from a router to a place behind it, which sends everything else there."""
        self.run(router, "ip", "link", "add", place, "type", "veth", "peer", link, "netns", self._names[place])
        for end, name, address in ((router, place, theirs), (place, link, ours)):
            self.run(end, "ip", "addr", "add", f"{address}/24", "dev", name)
            self.run(end, "ip", "link", "set", name, "up")
        self.run(place, "ip", "link", "set", "lo", "up")
        self.run(place, "ip", "route", "add", "default", "via", theirs)

    def lease_ends(self) -> int:
        """Return when the open port closes, in unix seconds; 0 while none is open."""
        lines = self.leases.read_text().splitlines() if self.leases.exists() else []
        return int(lines[0].split(":")[4]) if lines else 0

    def remove(self) -> None:
        for name in self._names.values():
            subprocess.run(["ip", "netns", "delete", name], check=False, stderr=subprocess.DEVNULL)

    def peer(self, place: str, *addresses: str, name: str = "") -> subprocess.Popen[str]:
        command = [
            *self.inside(place),
            sys.executable,
            "-m",
            "tests.e2e.reached",
            str(self._folder / (name or place)),
            *addresses,
        ]
        return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@pytest.fixture
def network(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Network]:
    made, router = Network(tmp_path, has_provider=getattr(request, "param", False)), None
    try:
        router = made.build()
        yield made
    finally:
        if router is not None:
            router.terminate()
            router.wait()
        made.remove()


def test_the_router_opens_a_port_keeps_it_open_and_closes_it_when_the_node_ends(network: Network) -> None:
    with network.peer("world") as world:
        assert world.stdin and world.stdout
        address = world.stdout.readline().strip()
        assert WORLD in address
        with network.peer("home", address) as home:
            assert home.stdin and home.stdout
            assert HOME in home.stdout.readline()
            assert home.stdout.readline() == "yes, your router opened a port for it\n"
            began = network.lease_ends()
            assert began > 0
            wait(lambda: network.lease_ends() > began, "renewal")
            home.stdin.close()
        wait(lambda: not network.lease_ends(), "closed port")
        world.stdin.close()


def test_a_founder_that_starts_before_its_network_opens_a_port_and_relays_any_amount(network: Network) -> None:
    network.run("home", "ip", "addr", "flush", "dev", "wire")
    with network.peer("home", name="first") as founder:
        assert founder.stdout and "127.0.0.1" in founder.stdout.readline()
        network.run("home", "sh", "-c", f"ip addr add {HOME}/24 dev wire; ip route add default via {ROUTER}")
        address = founder.stdout.readline().strip()
        assert OUTSIDE in address and network.lease_ends()
        with network.peer("world", address, name="limit") as member:
            assert member.stdout and member.stdout.readline()
            assert int(member.stdout.readline()) > 2**50


@pytest.mark.long  # p2pd waits for three minutes before it takes the first relay that it finds
@pytest.mark.parametrize("network", [True], indirect=True, ids=["two routers"])
def test_a_machine_behind_two_routers_is_reached_through_a_peer(network: Network) -> None:
    with network.peer("world") as world:
        assert world.stdin and world.stdout
        address = world.stdout.readline().strip()
        with network.peer("home", address) as home:
            assert home.stdin and home.stdout
            assert HOME in home.stdout.readline()
            assert home.stdout.readline().startswith("not directly. It works by relays, but slower.")
            relayed = home.stdout.readline().strip()
            assert relayed.startswith(address) and "/p2p-circuit/" in relayed
            with network.peer("world", relayed, name="other") as other:
                assert other.stdin and other.stdout
                other.stdout.readline()
                # The dial worked, and the machine at home has no address to try back.
                assert other.stdout.readline() == "not known yet\n"
                other.stdin.close()
            home.stdin.close()
        world.stdin.close()


@pytest.mark.long  # as above
def test_a_hidden_node_publishes_relayed_addresses_alone_and_opens_no_port(network: Network) -> None:
    with network.peer("world") as world:
        assert world.stdout
        address = world.stdout.readline().strip()
        with network.peer("home", address, name="hidden") as home:
            assert home.stdout
            assert (home.stdout.readline(), home.stdout.readline()) == ("\n", "through relays alone\n")
            published = home.stdout.readline().split()
            assert published and all(each.startswith(f"{address}/p2p-circuit/") for each in published)
            with network.peer("world", published[0], name="other") as other:
                assert other.stdout
                other.stdout.readline()
                assert other.stdout.readline() == "not known yet\n"
            assert not network.lease_ends()


def wait(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"no {what} in {PATIENCE_S} s"
        time.sleep(0.2)

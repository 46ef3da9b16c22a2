"""A closed internet in network namespaces: six Kubo nodes, and homes behind routers that open no port.

No link leads out of these namespaces, and Kubo's public services are switched off. go-libp2p takes documentation addresses
for private ones, so the hosts have addresses that are public elsewhere.

Like real ones, the Kubo nodes also advertise names. A home that looks one up never gets an answer.
"""

import ctypes
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

NUM_KUBO = 6  # p2pd believes its public address once four peers have seen it
KUBO_HOSTS = ("50.61.0.0/16", "2a10:61::/32")
ROUTER = """
table inet filter {{
  chain input {{ type filter hook input priority 0; policy drop; meta l4proto ipv6-icmp accept; }}
  chain forward {{ type filter hook forward priority 0; policy drop; {drop} jump known; }}
  chain known {{ ct state established accept; iifname "lan*" accept; }}
  chain postrouting {{ type nat hook postrouting priority 100; meta nfproto ipv4 oifname wan masquerade {ports}; }}
}}
"""
FILTER = """
table inet {name} {{
  chain only {{ type filter hook {hook} priority -300; {rule}; }}
}}
"""
_worlds = itertools.count()


@dataclass(frozen=True)
class Line:
    """A home's connection. `delay_s` is added in each direction."""

    randomises_ports: bool = False
    has_cgnat: bool = False
    has_ip6: bool = False
    blocks_udp: bool = False
    delay_s: float = 0.0


@dataclass(frozen=True)
class Site:
    """A namespace to run nodes in. `edge` is the one that has its public address, 60.NUMBER.0.2 at first."""

    name: str
    edge: str
    number: int
    launcher: tuple[str, ...]
    namespace: Path

    def call[T](self, function: Callable[[], T]) -> T:
        """Call a function in a thread that is in this namespace, where it can reach a node's page."""

        def enter_and_call[T]() -> T:
            with self.namespace.open() as file:
                assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter_and_call).result()


class World:
    def __init__(self, folder: Path, cleanup: ExitStack) -> None:
        self._folder = folder
        self._cleanup = cleanup
        self._prefix = f"p2prl-{os.getpid()}-{next(_worlds)}"
        self._numbers = itertools.count(1)
        self._add("world")
        self.run("world", "nft -f -", FILTER.format(name="names", hook="prerouting", rule="udp dport 53 drop"))
        self.bootstrap = self._start_kubo(1, [])
        for number in range(2, NUM_KUBO + 1):
            self._start_kubo(number, self.bootstrap)

    def inside(self, place: str) -> tuple[str, ...]:
        return "nsenter", f"--net=/run/netns/{self._prefix}-{place}"

    def run(self, place: str, command: str, text: str | None = None) -> None:
        subprocess.run([*self.inside(place), "sh", "-ec", command], input=text, text=True, check=True)

    def home(self, line: Line) -> Site:
        number = next(self._numbers)
        name, router = f"home{number}", f"router{number}"
        edge = f"provider{number}" if line.has_cgnat else router
        for place in dict.fromkeys((name, router, edge)):
            self._add(place)
        ip6 = f"2a10:60:{number}" if line.has_ip6 else ""
        self._wire("world", f"to{number}", edge, f"60.{number}.0", ip6 and f"{ip6}:1", line.delay_s)
        if line.has_cgnat:
            self._wire(edge, "lan", router, "100.64.0")
        self._wire(router, "lan", name, f"192.168.{number}", ip6 and f"{ip6}:2")
        if ip6:
            self.run("world", f"ip route add {ip6}:2::/64 via {ip6}:1::2")
        rules = ROUTER.format(
            ports="fully-random" * line.randomises_ports, drop="meta l4proto udp drop;" * line.blocks_udp
        )
        for place in {router, edge}:
            self.run(place, "nft -f -", rules)
        return self._site(name, edge, number)

    def neighbour(self, site: Site) -> Site:
        """Another machine behind a home's router."""
        number = next(self._numbers)
        name = f"neighbour{number}"
        self._add(name)
        self._wire(f"router{site.number}", f"lan{number}", name, f"192.168.{number}")
        return self._site(name, site.edge, site.number)

    def server(self) -> Site:
        """A rented machine, with a public address of its own."""
        number = next(self._numbers)
        name = f"server{number}"
        self._add(name)
        self._wire("world", f"to{number}", name, f"60.{number}.0")
        return self._site(name, name, number)

    def renumber(self, site: Site) -> None:
        """Give a home another public address, as its provider may at night. Its machines notice nothing."""
        network = f"60.{site.number}.0"
        self.run(site.edge, f"ip -4 addr flush dev wan; ip addr add {network}.3/24 dev wan")
        self.run(site.edge, f"ip route replace default via {network}.1")

    @contextmanager
    def cut_off(self, place: str) -> Iterator[None]:
        """Drop every packet that arrives at a router or a Kubo node."""
        self.run(place, "nft -f -", FILTER.format(name="outage", hook="prerouting", rule="drop"))
        try:
            yield
        finally:
            self.run(place, "nft delete table inet outage")

    def _site(self, name: str, edge: str, number: int) -> Site:
        settings = f"P2PRL_SWARM__IPFS_BOOTSTRAP={json.dumps(self.bootstrap)}", "P2PRL_SWARM__HOST=auto"
        return Site(
            name, edge, number, (*self.inside(name), "env", *settings), Path(f"/run/netns/{self._prefix}-{name}")
        )

    def _add(self, place: str) -> None:
        subprocess.run(["ip", "netns", "add", f"{self._prefix}-{place}"], check=True)
        self._cleanup.callback(subprocess.run, ["ip", "netns", "delete", f"{self._prefix}-{place}"], check=False)
        self.run(
            place,
            "ip link set lo up; cd /proc/sys/net; echo 1 > ipv4/ip_forward; echo 1 > ipv6/conf/all/forwarding; "
            "echo 0 > ipv6/conf/default/accept_dad",
        )

    def _wire(self, upper: str, link: str, lower: str, ip4: str, ip6: str = "", delay_s: float = 0.0) -> None:
        """Connect a place to the one above it, to which it sends all its packets."""
        if delay_s:
            command = [sys.executable, str(Path(__file__).with_name("delay.py")), str(delay_s), link, "wan"]
            process = subprocess.Popen([*self.inside(upper), *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self._cleanup.enter_context(process)
            assert process.stdout and process.stdout.readline()
            self.run(upper, f"ip link set wan netns {self._prefix}-{lower}")
        else:
            self.run(upper, f"ip link add name {link} type veth peer name wan netns {self._prefix}-{lower}")
        for place, device, host in ((upper, link, 1), (lower, "wan", 2)):
            self.run(place, f"ip addr add {ip4}.{host}/24 dev {device}; ip link set dev {device} up")
            if ip6:
                self.run(place, f"ip addr add {ip6}::{host}/64 dev {device} nodad")
        self.run(lower, f"ip route add default via {ip4}.1" + f"; ip route add default via {ip6}::1" * bool(ip6))

    def _start_kubo(self, number: int, bootstrap: list[str]) -> list[str]:
        """Start a Kubo node, and return its addresses for TCP."""
        place = f"kubo{number}"
        self._add(place)
        self._wire("world", place, place, f"50.61.{number}", f"2a10:61:{number}")
        hosts = f"/ip4/50.61.{number}.2", f"/ip6/2a10:61:{number}::2"
        environ = os.environ | {"IPFS_PATH": str(self._folder / place), "IPFS_TELEMETRY": "off"}
        ipfs = (*self.inside(place), "ipfs")
        subprocess.run([*ipfs, "init", "--profile", "test"], env=environ, check=True, stdout=subprocess.DEVNULL)
        file = self._folder / place / "config"
        config = json.loads(file.read_text())
        listen = [f"{host}/{end}" for host in hosts for end in ("tcp/4001", "udp/4001/quic-v1")]
        names = [f"/dns{version}/ip{version}.{place}.example.org/tcp/4001/tls/ws" for version in (4, 6)]
        self.run(place, "nft -f -", FILTER.format(name="names", hook="output", rule="udp dport 53 reject"))
        config["Addresses"] |= {"Swarm": listen, "AppendAnnounce": names, "Gateway": []}
        config["Ipns"]["DelegatedPublishers"] = []
        config |= {
            "Bootstrap": bootstrap,
            "Routing": {"Type": "dhtserver", "DelegatedRouters": []},
            "Internal": {"Libp2pForceReachability": "public"},
            "AutoConf": {"Enabled": False},
            "AutoTLS": {"Enabled": False},
            "DNS": {"Resolvers": {}},
        }
        file.write_text(json.dumps(config))
        with (self._folder / f"{place}.log").open("w") as log:
            process = subprocess.Popen([*ipfs, "daemon"], env=environ, stdout=subprocess.PIPE, stderr=log, text=True)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        assert process.stdout and any("is ready" in line for line in process.stdout), f"{place} did not start"
        return [f"{hosts[0]}/tcp/4001/p2p/{config['Identity']['PeerID']}"]

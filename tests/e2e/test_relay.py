"""Two machines behind routers that open no port and defeat hole punching exchange a version through a public node.

All addresses exist in network namespaces only, and nothing leaves them.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

pytestmark = pytest.mark.needs("root", "ip", "nsenter", "nft")
WORLD = "50.60.70.1"
HOMES = ("holder", "fetcher")
ROUTER = """
table inet filter {
  chain forward { type filter hook forward priority 0; policy drop; ct state established accept; iifname home accept; }
  chain postrouting { type nat hook postrouting priority 100; oifname world masquerade fully-random; }
}
"""


def namespace(place: str) -> str:
    return f"p2prl-relay-{place}-{os.getpid()}"


def inside(place: str) -> tuple[str, ...]:
    return "nsenter", f"--net=/run/netns/{namespace(place)}"


def run(place: str, command: str, text: str | None = None) -> None:
    subprocess.run([*inside(place), "sh", "-ec", command], input=text, text=True, check=True)


def wire(upper: str, upper_link: str, lower: str, lower_link: str, network: str) -> None:
    run(upper, f"ip link add {upper_link} type veth peer {lower_link} netns {namespace(lower)}")
    for place, link, host in ((upper, upper_link, 1), (lower, lower_link, 2)):
        run(place, f"ip addr add {network}.{host}/24 dev {link}; ip link set {link} up; ip link set lo up")
    run(upper, "echo 1 > /proc/sys/net/ipv4/ip_forward")
    run(lower, f"ip route add default via {network}.1")


@pytest.fixture
def two_homes() -> Iterator[None]:
    places = ("relay", *HOMES, *(f"{home}-router" for home in HOMES))
    try:
        for place in places:
            subprocess.run(["ip", "netns", "add", namespace(place)], check=True)
        for number, home in enumerate(HOMES):
            wire("relay", home, f"{home}-router", "world", f"50.60.{70 + number}")
            wire(f"{home}-router", "home", home, "wire", f"192.168.{77 + number}")
            run(f"{home}-router", "nft -f -", ROUTER)
        yield
    finally:
        for place in places:
            subprocess.run(["ip", "netns", "delete", namespace(place)], check=False, stderr=subprocess.DEVNULL)


def exchange(folder: Path) -> dict:
    """Start all three nodes anew, and return what the fetcher reports."""
    folder.mkdir()
    with ExitStack() as nodes:

        def start(role: str, *args: str) -> subprocess.Popen[str]:
            command = [*inside(role), sys.executable, "-m", "tests.e2e.relayed", role, str(folder), *args]
            return nodes.enter_context(
                subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            )

        def line(node: subprocess.Popen[str]) -> str:
            assert node.stdout
            return node.stdout.readline().strip()

        relay = line(start("relay", WORLD))
        fetcher = start("fetcher", relay, line(start("holder", relay)))
        assert line(fetcher)
        report = line(fetcher)
    assert report, "no version came within a minute of joining"
    return json.loads(report)


@pytest.mark.parametrize(
    "num_starts", [pytest.param(1, marks=pytest.mark.slow), pytest.param(20, marks=pytest.mark.long)]
)
@pytest.mark.timeout(1500)
def test_a_version_passes_the_relay_in_every_start(two_homes: None, tmp_path: Path, num_starts: int) -> None:
    for number in range(num_starts):
        report = exchange(tmp_path / str(number))
        print(report)
        assert report["is_whole"] and report["is_relayed"] and report["bytes"] > 2 * 128 * 2**10

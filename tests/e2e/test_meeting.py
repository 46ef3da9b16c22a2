"""Homes without an open port meet through a closed copy of the IPFS network, with the commands that users type."""

import json
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from p2prl.api.client import Daemon
from p2prl.peers.invites import SECRET_MARK, Invite, invite_text, parse_invite
from p2prl.runtime.paths import Home
from tests.e2e.conftest import Running
from tests.e2e.internet.world import KUBO_HOSTS, Line, Site, World
from tests.factories import identity

pytestmark = [pytest.mark.needs("root", "ip", "nsenter", "nft", "ipfs", "tcpdump"), pytest.mark.timeout(900)]
P2PRL = (sys.executable, "-m", "p2prl")
LINES = {
    "routers keep ports": Line(),
    "tcp only": Line(blocks_udp=True),
    "cgnat": Line(has_cgnat=True),
    "ipv6 behind a firewall": Line(randomises_ports=True, has_ip6=True),
    "50 ms of delay": Line(delay_s=0.025),
}
Start = Callable[..., "Member"]


class Member:
    """A home at a site, and its node."""

    def __init__(self, node: Running, site: Site) -> None:
        self.node = node
        self.site = site
        node.status = partial(site.call, node.status)

    def command(self, *args: str) -> list[str]:
        return [*self.site.launcher, *P2PRL, "--home", str(self.node.home), *args]

    def type(self, *args: str) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            self.command(*args),
            cwd=self.node.home.parent,
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done

    def run(self, recipe: str | None, *args: str, program: tuple[str, ...] = P2PRL, host: str = "auto") -> Member:
        self.node.start("--set", f"swarm.host={host}", *args, recipe=recipe, launcher=(*self.site.launcher, *program))
        return self

    def invite(self, *args: str) -> str:
        self.node.wait(lambda: self.node.status().get("swarm", {}).get("addresses"), "address")
        return self.type("invite", *args).stdout.strip()

    def num_trained(self) -> int:
        return self.node.status().get("given", {}).get("trained", 0)

    def wait_until_trained(self, deadline_s: float = 150.0) -> None:
        before = self.num_trained()
        self.node.wait(lambda: self.num_trained() > before, "trained groups", deadline_s)

    def peers(self) -> list[dict]:
        return json.loads(self.site.call(lambda: Daemon.find(Home.locate(self.node.home)).get("/api/v1/peers")))

    def wait_for_paths(self, *paths: str) -> None:
        """The node lists its connections every ten seconds."""
        self.node.wait(lambda: tuple(peer["path"] for peer in self.peers()) == paths, f"connections {paths}")

    def problem(self, code: str) -> dict[str, str]:
        self.node.wait(lambda: code in self.node.health(), f"notice {code}")
        return self.node.health()[code]


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with ExitStack() as cleanup:
        yield World(tmp_path_factory.mktemp("world"), cleanup)


@pytest.fixture
def member(world: World, make_node: Callable[[str], Running]) -> Start:
    """Makes a home with a line of its own, or another one at a site."""
    names = (f"member{number}" for number in range(100))

    def make(at: Line | Site = LINES["routers keep ports"]) -> Member:
        return Member(make_node(next(names)), world.home(at) if isinstance(at, Line) else at)

    return make


@contextmanager
def capture(world: World, site: Site, file: Path, condition: str) -> Iterator[list[str]]:
    """Capture the packets of a site that meet a condition. The list has a line for each, after the block."""
    lines: list[str] = []
    with file.open("w") as out:
        command = [*world.inside(site.name), "tcpdump", "-nl", "--immediate-mode", "-i", "wan", condition]
        with subprocess.Popen(command, stdout=out, stderr=subprocess.PIPE, text=True) as dump:
            try:
                assert dump.stderr and any("listening on" in line for line in dump.stderr)
                yield lines
            finally:
                dump.send_signal(signal.SIGINT)
    lines += filter(None, file.read_text().splitlines())


TO_IPFS = " or ".join((*(f"net {hosts}" for hosts in KUBO_HOSTS), "port 53"))


def friends(member: Start, line: Line, recipe: str | None = None) -> tuple[Member, Member, float]:
    """Return a founder, a friend whose rollouts it has trained on, and the seconds since the friend pasted the invite."""
    founder = member(line).run(recipe, "--role", "learner")
    invite = founder.invite("--ipfs")
    pasted_at = time.monotonic()
    friend = member(line).run(invite, "--ipfs", "--role", "rollout")
    friend.wait_until_trained()
    return founder, friend, time.monotonic() - pasted_at


@pytest.mark.slow
def test_two_homes_train_together_and_nobody_contacts_ipfs_without_consent(
    world: World, member: Start, tmp_path: Path
) -> None:
    founder = member().run(None, "--role", "learner")
    with capture(world, founder.site, tmp_path / "before", TO_IPFS) as before_consent:
        founder.invite()
        plain = founder.type("invite")
    assert before_consent == [] and SECRET_MARK not in plain.stdout and "only in your own network" in plain.stderr
    invite = parse_invite(founder.invite("--ipfs"))
    friend, declined = member(), member(world.neighbour(founder.site))
    with (
        capture(world, friend.site, tmp_path / "friend", TO_IPFS) as with_consent,
        capture(world, declined.site, tmp_path / "declined", TO_IPFS) as without_consent,
    ):
        friend.run(
            invite_text(Invite(invite.swarm_id, (), invite.secret, invite.ticket)), "--ipfs", "--role", "rollout"
        )
        declined.run(invite_text(invite), "--no-ipfs", "--role", "relay")
        friend.wait_until_trained()
        declined.node.wait(lambda: declined.node.status().get("swarm", {}).get("peers_alive") == 2, "both members")
    assert with_consent and without_consent == []
    founder.wait_for_paths("direct", "direct")
    assert SECRET_MARK not in declined.invite()
    status = founder.node.status()
    assert len(invite.servers) == 3 and invite.secret.hex() not in json.dumps(status)
    assert not friend.node.faults() and "Traceback" not in founder.node.log + friend.node.log


@pytest.mark.long
def test_three_homes_are_all_connected_directly(member: Start) -> None:
    founder, friend, _ = friends(member, Line())
    third = member().run(friend.invite(), "--ipfs", "--role", "rollout")
    third.wait_until_trained()
    for each in (founder, friend, third):
        each.wait_for_paths("direct", "direct")


@pytest.mark.long
def test_a_newcomer_who_reaches_nobody_is_told_and_a_node_starts_without_ipfs(member: Start) -> None:
    invite = member().run("addition", "--role", "learner").invite("--ipfs")
    undecided = member().run(invite, "--yes", "--role", "rollout")
    assert "--ipfs" in undecided.problem("no_peers")["fix"]
    undecided.problem("no_learner")
    assert "none_is_able" not in undecided.node.health()
    undecided.type("invite", "--ipfs")
    undecided.wait_until_trained()
    silent = f"swarm.ipfs_bootstrap=['/ip4/50.61.99.2/tcp/4001/p2p/{identity(1).peer_id}']"
    alone = member().run(None, "--role", "learner", "--set", "swarm.ipfs=true", "--set", silent)
    assert "ipfs_bootstrap" in alone.problem("ipfs_unreachable")["fix"]
    assert "No node of the IPFS network answers" in alone.type("invite").stderr


@pytest.mark.long
@pytest.mark.parametrize("start", range(2))
@pytest.mark.parametrize("line", LINES)
def test_friends_meet_behind_each_kind_of_line(member: Start, line: str, start: int) -> None:
    founder, _, seconds = friends(member, LINES[line])
    print(f"{line}: trained {seconds:.0f} s after pasting the invite")
    founder.wait_for_paths("direct")


@pytest.mark.long
def test_friends_resume_after_both_addresses_change_and_go_on_without_ipfs(world: World, member: Start) -> None:
    founder, friend, _ = friends(member, Line())
    changed_at = time.monotonic()
    for each in (founder, friend):
        world.renumber(each.site)
    friend.node.wait(lambda: not friend.node.status()["swarm"]["peers_alive"], "loss of the founder")
    friend.node.wait(lambda: friend.node.status()["swarm"]["peers_alive"], "founder", 240)
    friend.wait_until_trained()
    print(f"trained again {time.monotonic() - changed_at:.0f} s after the change")
    for each in (founder, friend):
        world.run(each.site.edge, f"ip route add blackhole {KUBO_HOSTS[0]}")
    for each in (founder, friend):
        each.problem("ipfs_unreachable")
    friend.wait_until_trained()


@pytest.mark.long
def test_with_the_bootstrap_node_dead_a_newcomer_joins_and_members_return_after_a_new_invite(
    world: World, member: Start, tmp_path: Path
) -> None:
    founder = member()
    founder.type("recipe", "new", "sums", "--model", "builtin:addition")
    invite = founder.run(str(tmp_path / "sums.toml"), "--role", "learner").invite("--ipfs")
    with world.cut_off("kubo1"):
        began_at = time.monotonic()
        friend = member().run(invite, "--ipfs", "--role", "rollout")
        friend.wait_until_trained(240)
        print(f"trained {time.monotonic() - began_at:.0f} s after pasting the invite")
        assert friend.node.end() == founder.node.end() == 0
        founder.type("swarm", "revoke", "--yes")
        began_at = time.monotonic()
        founder.run("", "--role", "learner")
        friend.run("", "--role", "rollout")
        friend.node.wait(lambda: friend.node.status().get("swarm", {}).get("peers_alive"), "founder", 240)
        print(f"met {time.monotonic() - began_at:.0f} s after both started again")
        friend.wait_until_trained()


@pytest.mark.long
def test_friends_meet_within_a_minute_after_five_minutes_without_a_network(world: World, member: Start) -> None:
    """The founder starts without a network, and the friend loses it while it runs."""
    founder, friend, _ = friends(member, Line())
    with world.cut_off(founder.site.edge), world.cut_off(friend.site.edge):
        assert founder.node.end() == 0
        founder.run(None, "--role", "learner")
        time.sleep(300)
        assert all("ipfs_unreachable" in each.node.health() for each in (founder, friend))
    began_at = time.monotonic()
    founder.node.wait(lambda: founder.node.status()["swarm"]["peers_alive"], "friend", 60)
    print(f"met {time.monotonic() - began_at:.0f} s after the network came back")
    friend.wait_until_trained()


@pytest.mark.long
def test_a_friend_gets_the_recipe_and_its_data_through_ipfs(member: Start, tmp_path: Path) -> None:
    founder = member()
    rows = (
        json.dumps({"question": f"{a}+{b}=", "answer": str(a + b)[::-1]}) for a in range(10, 50) for b in range(10, 40)
    )
    (tmp_path / "sums.jsonl").write_text("\n".join(rows))
    founder.type("recipe", "new", "sums", "--model", "builtin:addition", "--data", str(tmp_path / "sums.jsonl"))
    founder.run(str(tmp_path / "sums.toml"), "--role", "learner")
    invite = founder.invite("--ipfs")
    pasted_at = time.monotonic()
    friend = member().run(invite, "--ipfs", "--role", "rollout")
    friend.node.wait(lambda: friend.node.status().get("given", {}).get("admitted"), "admitted groups", 240)
    print(f"groups admitted {time.monotonic() - pasted_at:.0f} s after pasting the invite")
    assert "no_direct_connection" not in founder.node.log + friend.node.log


@pytest.mark.long
def test_a_stranger_lists_a_public_swarm_and_joins_it(member: Start) -> None:
    founder = member()
    founder.type("swarm", "create", "addition", "--name", "sums", "--ipfs")
    founder.run("sums", "--role", "learner")
    worker = member().run(founder.invite(), "--ipfs", "--role", "rollout")
    worker.wait_until_trained()
    stranger = member()
    assert json.loads(stranger.type("--json", "swarms", "--ipfs").stdout) == []
    card = json.loads(founder.type("--json", "swarm", "card", "--list", "--task", "Adds numbers.").stdout)
    assert card["addresses"] == []
    found: list[dict] = []
    founder.node.wait(lambda: found.extend(json.loads(stranger.type("--json", "swarms").stdout)) or found, "listing")
    assert [(each["name"], each["task"], each["lives"]) for each in found] == [(card["name"], "Adds numbers.", True)]
    assert found[0]["nodes"] >= 2 and found[0]["step"] > 0
    search = urllib.request.Request(
        json.loads(Home.locate(worker.node.home).node_file.read_text())["url"].rstrip("/") + "/api/v1/search",
        data=b"{}",
        headers={"Authorization": f"Bearer {Home.locate(worker.node.home).token.read_text().strip()}"},
    )
    on_page = json.loads(worker.site.call(lambda: urllib.request.urlopen(search, timeout=90).read()))
    assert [each["name"] for each in on_page] == [card["name"]] and "step" in on_page[0]["state"]
    began_at = time.monotonic()
    stranger.run(card["name"], "--role", "rollout").wait_until_trained(240)
    print(f"trained {time.monotonic() - began_at:.0f} s after `run`")
    assert "IPFS network:" in stranger.node.log


@pytest.mark.long
def test_behind_routers_that_randomise_ports_both_are_advised_a_relay_which_works(world: World, member: Start) -> None:
    line = Line(randomises_ports=True)
    founder = member(line).run("addition", "--role", "learner")
    friend = member(line).run(founder.invite("--ipfs"), "--ipfs", "--role", "rollout")
    assert "your router chooses random ports" in founder.type("invite").stderr
    for each in (friend, founder):
        notice = each.problem("no_direct_connection")
        assert "on both sides choose a random port" in notice["message"] and " relay`" in notice["fix"]
    with subprocess.Popen(member(world.server()).command("relay"), stdout=subprocess.PIPE, text=True) as relay:
        try:
            assert relay.stdout
            address = relay.stdout.readline().strip()
            assert founder.node.end() == friend.node.end() == 0
            founder.type("recipe", "new", "sums", "--model", "builtin:addition")  # whose secret the relay lacks
            founder.run(
                str(founder.node.home.parent / "sums.toml"), "--role", "learner", "--join", address, "--no-ipfs"
            )
            founder.node.wait(
                lambda: "p2p-circuit" in founder.node.status().get("swarm", {}).get("invite", ""), "relay"
            )
            assert "through a relay" in founder.type("invite").stderr
            friend.run(founder.invite(), "--role", "rollout", "--no-ipfs").wait_until_trained()
            friend.node.wait(lambda: friend.node.status()["policy"]["step"] >= 5, "later versions")
            founder.wait_for_paths("relay")
            assert not founder.node.faults()
        finally:
            relay.terminate()
    assert relay.returncode == 0

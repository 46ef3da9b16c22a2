"""What joining leaves in a home: the invite's secret, the swarm's card, and that its owner is a guest."""

import pytest

from benchmarks.recipes import plain_recipe
from p2prl.cli.swarm.join import check_swarm, find_join_target, set_up
from p2prl.cli.swarm.swarms import known_cards
from p2prl.config import NodeConfig
from p2prl.core.runs import remember_run
from p2prl.errors import ConfigError
from p2prl.peers.cards import MAX_CARDS, Cards, read_card
from p2prl.peers.invites import Invite, invite_text, is_guest
from p2prl.peers.meeting import keep_secret, known_secret, save_consent
from p2prl.runtime import codec
from p2prl.runtime.paths import Home
from tests import factories

ADDITION, TEXT = plain_recipe("addition")
SECRET = bytes(range(16))


def invite(*hosts):
    peers = tuple(f"/ip4/{host}/tcp/1/p2p/{factories.identity(1).peer_id}" for host in hosts)
    return invite_text(Invite(ADDITION.swarm_id, peers, SECRET))


@pytest.mark.parametrize("config", ["config", "state"], ids=["Linux", "macOS"])
def test_only_who_joined_is_a_guest(tmp_path, config):
    home = Home(tmp_path / config, tmp_path / "state", tmp_path / "cache")
    remember_run(home, ADDITION, TEXT)
    assert not is_guest(home, [ADDITION.swarm_id])
    set_up(home, invite("127.0.0.1"), ())
    assert is_guest(home, [ADDITION.swarm_id])


def test_another_secret_is_announced_and_can_be_undone(tmp_path, capsys):
    home = Home.locate(tmp_path)
    remember_run(home, ADDITION, TEXT)
    own = keep_secret(home, ADDITION)
    set_up(home, invite("127.0.0.1"), ())
    assert known_secret(home, ADDITION) == SECRET and "another secret" in capsys.readouterr().err
    set_up(home, invite("127.0.0.1"), ())
    assert "another secret" not in capsys.readouterr().err
    file = home.of(ADDITION.root_id).meeting_secret
    file.with_suffix(".previous").rename(file)
    assert known_secret(home, ADDITION) == own


def test_a_flood_of_finds_does_not_displace_a_swarm_that_the_user_chose(tmp_path):
    home = Home.locate(tmp_path)

    def find(number):
        card = factories.card(name=f"swarm{number}", addresses=(), meets_on_ipfs=True, expires_at=2**40)
        listed = read_card(codec.sign_record(card, factories.identity(0), bytes([number]) * 32), 0.0)
        Cards(home.found_cards).add(listed)
        return listed

    chosen = find(0)
    assert find_join_target(home, chosen.name)
    for number in range(1, MAX_CARDS + 2):
        find(number)
    assert known_cards(home)[0] == chosen


@pytest.mark.parametrize(
    ("hosts", "answer", "is_refused"),
    [
        ((), None, True),
        ((), False, True),
        ((), True, False),
        (("192.168.1.2",), None, True),
        (("192.168.1.2",), False, False),
        (("50.60.70.1",), None, False),
    ],
)
def test_the_page_does_not_leave_its_swarm_for_one_that_needs_an_answer_about_ipfs(tmp_path, hosts, answer, is_refused):
    home = Home.locate(tmp_path)
    if answer is not None:
        save_consent(home, answer)
    if is_refused:
        with pytest.raises(ConfigError, match="invite --ipfs"):
            check_swarm(home, NodeConfig(), invite(*hosts))
    else:
        check_swarm(home, NodeConfig(), invite(*hosts))

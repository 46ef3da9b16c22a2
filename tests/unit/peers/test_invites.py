"""Invites are parsed whole, or refused."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.errors import ConfigError
from p2prl.peers.invites import Invite, invite_text, is_invite, parse_invite

PEER = "/ip4/127.0.0.1/tcp/4000/p2p/12D3KooWEfY2TmhEWp1scTkNTgGcB6sBdaeicFJXJjeBmUpFMyg8"
SWARM = "ab" * 32


def test_an_invite_gives_swarm_and_peers() -> None:
    invite = parse_invite(f"p2prl://{SWARM}?peer={PEER}&peer={PEER}")
    assert invite.swarm_id.hex() == SWARM
    assert invite.peers == (PEER, PEER)


@pytest.mark.parametrize(
    "text",
    [
        f"p2prl://{SWARM}",
        f"p2prl://{SWARM[:-1]}?peer={PEER}",
        f"http://{SWARM}?peer={PEER}",
        f"p2prl://{SWARM}?peer=/ip4/1.2.3.4",
        f"p2prl://{SWARM}?peer={PEER}&run=rm",
    ],
)
def test_a_bad_invite_is_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_invite(text)


@given(st.text())
def test_any_other_text_is_a_config_error(text: str) -> None:
    with pytest.raises(ConfigError):
        parse_invite("p2prl://" + text)


LINE = f"p2prl://{SWARM}?peer={PEER}&peer={PEER}"


@pytest.mark.parametrize(
    "pasted",
    [
        *(f"{left}{LINE}{right}" for left, right in ("''", '""', "``", "<>", "()", "[]", "**", "“”", "  ", " .", " ,")),
        f"Join us: {LINE} and have fun!",
        f"p2prl run '{LINE}'",
        f"[our swarm]({LINE}).",
        f"```\n{LINE}\n```",
        f"> {LINE[:70]}\r\n> {LINE[70:150]}\n>   {LINE[150:]}\n> Bye",
        f"\ufeff{LINE[:99]}\u200b{LINE[99:]}\u00a0",
        LINE.replace("&", "&amp;"),
        LINE.replace("?", "\\?").replace("&", "\\&"),
        LINE.replace("?", "/?"),
        LINE.replace("p2prl", "P2prl").replace(SWARM, SWARM.upper()),
        LINE.replace(PEER, PEER.replace("/", "%2F")),
    ],
)
def test_a_pasted_invite_is_found(pasted: str) -> None:
    assert is_invite(pasted) and parse_invite(pasted) == parse_invite(LINE)


def test_a_relayed_address_stays_whole_and_a_shortened_invite_is_refused() -> None:
    relayed = f"{PEER}/p2p-circuit/p2p/{PEER[-52:]}"
    assert parse_invite(f"p2prl://{SWARM}?peer={relayed}.").peers == (relayed,)
    with pytest.raises(ConfigError):
        parse_invite(LINE[:-9] + "…")


SECRET = bytes(range(16))


@pytest.mark.parametrize("peers", [(), (PEER,)])
@pytest.mark.parametrize("around", ["{}", "p2prl run '{}'", "Join {} and be fast", "<{}>."])
def test_a_secret_survives_pasting_with_or_without_addresses(peers: tuple[str, ...], around: str) -> None:
    invite = Invite(bytes.fromhex(SWARM), peers, SECRET)
    assert parse_invite(around.format(invite_text(invite))) == invite
    for escaped in ("%23ipfs=", "%23ipfs%3D", "&#35;ipfs="):
        assert parse_invite(invite_text(invite).replace("#ipfs=", escaped)) == invite


def test_a_secret_is_only_appended_and_must_be_whole() -> None:
    text = invite_text(Invite(bytes.fromhex(SWARM), (PEER, PEER), SECRET))
    assert text == f"{LINE}#ipfs={SECRET.hex()}"
    for cut in (text[:-1], f"{LINE}#ip"):
        with pytest.raises(ConfigError, match="cut off"):
            parse_invite(cut)

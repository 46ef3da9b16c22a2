"""The relay's limit, as a reservation tells it."""

import math
import socket
from pathlib import Path

import pytest
from hivemind.p2p import PeerID
from hypothesis import given
from hypothesis import strategies as st

from p2prl.network.libp2p import relay, session
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.runtime.identity import Identity
from tests.unit.network.libp2p.conftest import Maker


@pytest.mark.parametrize(
    ("reply", "limit"),
    [("0802 2206 0878 10808008 2864", 128 * 2**10), ("0802 2864", math.inf), ("0802 28c801", 0)],
    ids=["the default limit", "none", "refused"],
)
def test_the_limit_of_a_reply(reply: str, limit: float) -> None:
    assert relay.limit_in(bytes.fromhex(reply)) == limit


@given(st.binary(max_size=40))
def test_any_reply_is_read_or_refused(reply: bytes) -> None:
    try:
        assert relay.limit_in(reply) >= 0
    except ValueError:
        pass


@pytest.mark.slow
async def test_a_public_node_starts_p2pd_again_until_its_relay_carries_weights(
    make: Maker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits, own_limit = list[float](), relay.own_limit

    async def loses_the_first_race(*daemons: object) -> float:
        limits.append(await own_limit(*daemons) if limits else 128 * 2**10)
        return limits[-1]

    monkeypatch.setattr(session.relay, "own_limit", loses_the_first_race)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    key = tmp_path / "public.key"
    address = f"/ip4/127.0.0.1/tcp/{port}"
    public = Libp2pTransport(Identity.create(key), key, host="127.0.0.1", port=port, prefix="", address=address)
    await public.start()
    try:
        other = await make(public)
        assert (
            await relay.reserve(other._require_session().p2p, PeerID.from_base58(public.peer_id)) == limits[-1] == 2**60
        )
        assert len(limits) > 1
    finally:
        await public.stop()

"""A node's credit grows with the chain, and is counted anew when another branch wins."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from p2prl.node.credit import Credits
from p2prl.runtime import codec
from p2prl.versions.chain.credit import Credit, decode_stored_manifest, short_peer_hash
from tests import factories

DAY = 86400


def test_credit_follows_the_chain_of_the_head(tmp_path: Path) -> None:
    store: dict[bytes, bytes] = {}

    def grow(parent_id: bytes, maker: str, at: float) -> bytes:
        step = decode_stored_manifest(store[parent_id]).version.step + 1 if parent_id in store else 1
        made = factories.manifest(step, parent_id=parent_id, makers=(short_peer_hash(maker),), published_at=at)
        signed = codec.sign_record(made, factories.identity(0), factories.SWARM)
        store[codec.signed_id(signed)] = signed
        return codec.signed_id(signed)

    reads: list[bytes] = []
    versions: Any = SimpleNamespace(
        head_id=codec.ZERO_HASH, signed=lambda name: (reads.append(name), store.get(name))[1]
    )
    versions.table = SimpleNamespace(after=dict)
    credits, now = Credits(versions, "me", tmp_path / "none"), factories.NOW
    assert credits.read(now) == {"today": Credit(), "ever": Credit()}
    first = grow(codec.ZERO_HASH, "me", now - 3 * DAY)
    versions.head_id = second = grow(first, "you", now)
    assert credits.read(now) == {"today": Credit(0, 1, 0), "ever": Credit(1, 2, 1, 2)}
    versions.head_id = third = grow(second, "me", now)
    assert credits.read(now) == {"today": Credit(1, 2, 1, 2), "ever": Credit(2, 3, 2, 4)}
    assert reads == [second, first, third], "each version is read once"
    versions.head_id = grow(first, "you", now)
    assert credits.read(now)["ever"] == Credit(1, 2, 1, 2), "the other branch lost"
    assert credits.read(now + DAY)["today"] == Credit()
    del store[first]
    assert Credits(versions, "me", tmp_path / "none").read(now)["ever"] == Credit(0, 1, 0)

"""A node's credit grows with the chain, and is counted anew when another branch wins."""

from p2prl.evaluation.curves.curve_writer import CurveWriter
from p2prl.node.status.credit import Credits
from p2prl.recipe import find
from p2prl.runtime.database import MEMORY, Database
from p2prl.versions.chain.credit import Credit, short_peer_hash
from tests import factories

DAY = 86400


def test_credit_follows_the_chain_of_the_head() -> None:
    table = CurveWriter(Database(MEMORY), find("addition")[0], "me")

    def grow(step, worker, at):
        made = factories.manifest(step, workers=(short_peer_hash(worker),), published_at=at)
        table.follow(step - 1, [(bytes([step]), made)])

    credits, now = Credits(table), factories.NOW
    assert credits.read(now) == {"today": Credit(), "ever": Credit()}
    grow(1, "me", now - 3 * DAY)
    grow(2, "you", now)
    assert credits.read(now) == {"today": Credit(0, 1, 0), "ever": Credit(1, 2, 1, 2)}
    grow(3, "me", now)
    assert credits.read(now) == {"today": Credit(1, 2, 1, 2), "ever": Credit(2, 3, 2, 4)}
    grow(2, "you", now)
    assert credits.read(now)["ever"] == Credit(1, 2, 1, 2), "the other branch lost"
    assert credits.read(now + DAY)["today"] == Credit()

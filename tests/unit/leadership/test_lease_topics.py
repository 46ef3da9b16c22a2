import msgspec
import pytest

from p2prl.leadership.store import PAUSE_S, REPEAT_S, is_news
from p2prl.records import Lease, Version

NUM_NOTIFIED = Lease(3, "leader", 7, Version(3, 1, bytes(32)), bytes(32), 900, 8, standby="standby")
NEW_HEAD = {"manifest_id": bytes([1]) * 32}


@pytest.mark.parametrize(
    ("changes", "after_s"),
    [({}, REPEAT_S), (NEW_HEAD, PAUSE_S), ({"resigns": True}, 0), ({"term": 4}, 0), ({"standby": "other"}, 0)],
)
def test_everybody_hears_of_changes_soon_and_of_the_leader_now_and_then(changes: dict, after_s: float) -> None:
    lease = msgspec.structs.replace(NUM_NOTIFIED, sequence=8, **changes)
    assert is_news(NUM_NOTIFIED, 100.0, lease, 100.0 + after_s)
    assert after_s == 0 or not is_news(NUM_NOTIFIED, 100.0, lease, 99.9 + after_s)


def test_after_a_quick_version_new_ones_wait_for_the_next_repeat() -> None:
    lease = msgspec.structs.replace(NUM_NOTIFIED, sequence=8, **NEW_HEAD)
    assert not is_news(NUM_NOTIFIED, 100.0, lease, 99.9 + REPEAT_S, REPEAT_S) and is_news(
        NUM_NOTIFIED, 100.0, lease, 110.0, REPEAT_S
    )

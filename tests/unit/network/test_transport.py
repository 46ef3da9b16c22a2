"""Traffic by kind."""

from p2prl.network.transport import Traffic


def test_traffic_is_summed_up_by_kind():
    traffic = Traffic(
        {"lease": 1, "announce": 2, "have": 4, "weights": 8}, {"manifests": 16, "directory": 32, "vote": 64}
    )
    assert traffic.by_kind() == Traffic({"announce": 3, "control": 4, "weights": 8}, {"manifests": 16, "control": 96})

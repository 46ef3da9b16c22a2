import pytest

from benchmarks.gpu.fake_gpu import CARDS, stages


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("training", CARDS)
def test_qwen3_stays_within_its_plan_and_leaves_the_gpu_empty(training):
    found = {stage["stage"]: stage for stage in stages(training)}
    for name in ("generate", "train and publish", "wake"):
        stage = found[name]
        assert 0.7 * stage["planned"] < stage["peak"] < stage["planned"] + stage["overhead"]
        assert stage["uses_tensor_cores"]
    assert found["sleep"]["after"] == found["train and publish"]["after"] == 0

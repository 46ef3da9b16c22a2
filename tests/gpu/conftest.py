"""A test that takes `device` runs on the CPU, and on a card wherever there is one. `bin/test -m gpu` selects the latter."""

import pytest


@pytest.fixture(params=["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def device(request):
    return request.param


@pytest.fixture(autouse=True)
def skip_without_a_card(request):
    import torch

    if request.node.get_closest_marker("gpu") and not torch.cuda.is_available():
        pytest.skip("this machine has no GPU")

"""The mean of state files has the bits that torch gives."""

from pathlib import Path

import torch

from p2prl.models.average import write_average
from p2prl.models.state import write_payloads
from p2prl.models.tensors import map_state, payload_of


def test_the_mean_is_rounded_to_the_nearest_even(tmp_path: Path) -> None:
    values = torch.randn(4, 300, 301, generator=torch.Generator().manual_seed(0)).bfloat16()
    paths = [tmp_path / str(number) for number in range(4)]
    for path, value in zip(paths, values, strict=True):
        write_payloads(path, [payload_of("weight", value)], durable=False)
    write_average(paths, tmp_path / "mean")
    assert torch.equal(map_state(tmp_path / "mean")["weight"], values.double().mean(0).bfloat16())

"""Gradients on the wire: the largest entries arrive, within the size that a leader allows, and no bytes do harm."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from p2prl.errors import BadRecord, LearnerError
from p2prl.trainer.parallel import compression
from p2prl.trainer.protocol import HEADER_BYTES, max_partial_bytes, num_sent

shares, widths = st.sampled_from([0.001, 0.01, 0.3, 1.0]), st.integers(3, 8)


@st.composite
def gradients(draw: st.DrawFn) -> list[Tensor]:
    """Draw tensors with values of very different sizes, some of them 0."""
    source = torch.Generator().manual_seed(draw(st.integers(0, 999)))
    sizes = draw(st.lists(st.integers(1, 3000), min_size=1, max_size=4))
    power, kept = draw(st.integers(0, 9)), draw(st.sampled_from([0.0, 0.01, 0.5, 1.0]))
    return [
        torch.randn(size, generator=source) ** power * (torch.rand(size, generator=source) < kept) for size in sizes
    ]


def sent(gradient: list[Tensor], share: float, bits: int) -> tuple[Tensor, bytes]:
    data = compression.encode(gradient, share, bits)
    found = [torch.zeros_like(value) for value in gradient]
    compression.add(memoryview(data), found, share, bits)
    return torch.cat(found), data


@settings(deadline=None, max_examples=40)
@given(gradients(), shares, widths)
def test_the_largest_entries_arrive(gradient: list[Tensor], share: float, bits: int) -> None:
    found, data = sent(gradient, share, bits)
    whole = torch.cat(gradient)
    compression.sparsify(gradient, share, bits)
    assert torch.equal(torch.cat(gradient), found)
    num = num_sent(len(whole), share)
    largest, places = whole.abs().sort(descending=True, stable=True)
    assert int((found != 0).sum()) <= num
    assert len(data) <= max_partial_bytes(len(whole), share, bits)
    assert bool(((found == 0) | (found.sign() == whole.sign())).all())
    top = 2 ** (bits - 1) - 1
    clear = places[:num][largest[:num] > 1.01 * largest[min(num, len(whole) - 1)]]  # others may be equal for the code
    clear = clear if num < len(whole) else places
    assert bool(((found - whole)[clear].abs() <= 0.5001 * largest[0] / top).all())


def test_a_part_is_small_beside_its_model() -> None:
    num = 2_000_000
    gradient = [torch.randn(num, generator=torch.Generator().manual_seed(1))]
    data = sent(gradient, 0.01, 4)[1]
    assert len(data) < 0.008 * 2 * num
    assert len(data) < max_partial_bytes(num, 0.01, 4) - HEADER_BYTES


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_a_gradient_that_is_not_finite_is_not_sent(value: float) -> None:
    with pytest.raises(LearnerError):
        compression.encode([torch.tensor([1.0, value])], 1.0, 4)


@settings(deadline=None, max_examples=60)
@given(gradients(), shares, widths, st.randoms(), st.binary(max_size=40))
def test_no_bytes_do_harm(gradient: list[Tensor], share: float, bits: int, random, extra: bytes) -> None:
    data = bytearray(compression.encode(gradient, share, bits))
    for _ in range(random.randint(0, 3)):
        if data:
            data[random.randrange(len(data))] = random.randrange(256)
    found = [torch.zeros_like(value) for value in gradient]
    try:
        compression.add(memoryview(bytes(data) + extra), found, share, bits)
    except BadRecord:
        pass
    assert bool(torch.cat(found).isfinite().all())
    assert int((torch.cat(found) != 0).sum()) <= num_sent(sum(map(len, found)), share)

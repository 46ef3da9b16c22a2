"""The delta from weights in memory is the one that is made of their files."""

from pathlib import Path

import pytest
import torch

from p2prl.models.tensors import write_tensors
from p2prl.trainer import changes
from p2prl.trainer.changes import ChangeFinder
from p2prl.versions.deltas import delta


@pytest.mark.slow
@pytest.mark.parametrize("moved", [0.0, 0.01, 1.0])
def test_it_is_the_delta_between_the_files(tmp_path: Path, moved: float) -> None:
    source = torch.Generator().manual_seed(0)
    sizes = {"a": (3, 5), "b": (1100, 1000), "c": (7,), "d": (0, 4), "e": (2**20,)}
    before = {name: torch.randn(size, generator=source).bfloat16() for name, size in sizes.items()}
    after = {}
    for name, value in before.items():
        picked = torch.rand(value.shape, generator=source) < moved
        after[name] = torch.where(picked, value * 1.01 - 1e-3, value)
    parent, child = (write_tensors(state, tmp_path / name) for name, state in (("old", before), ("new", after)))
    info = delta.encode(tmp_path / "old", tmp_path / "new", tmp_path / "of files")

    finder = ChangeFinder(parent)
    for name in sorted(sizes):
        finder.add(before[name], after[name].float())
    assert finder.write(bytes(32), child, tmp_path / "none") is None, "it knows the way from one parent only"
    assert finder.write(parent, child, tmp_path / "of memory") == info
    assert (tmp_path / "of memory").read_bytes() == (tmp_path / "of files").read_bytes()
    assert info.num_parameters > changes.CHUNK_WORDS, "tensors share chunks"

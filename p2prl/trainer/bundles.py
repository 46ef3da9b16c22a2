"""Work on many tensors in bundles of one size: small tensors are joined, and large ones are cut.

LoRA has hundreds of small tensors, and a GPU would wait for the launch of each operation. Full training has large ones,
whose temporaries would fill the memory, and not fit a CPU's cache.
"""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

GPU_VALUES = 2**22
CPU_VALUES = 2**17  # for each thread

Bundle = list[tuple[int, slice]]  # Each entry is a tensor's index, and some of its values.


def bundles(tensors: Sequence[Tensor]) -> Iterator[Bundle]:
    """Yield bundles of a size that suits the tensors' device. Together they have each value once, in order."""
    bundle: Bundle = []
    size = 0
    for index, tensor in enumerate(tensors):
        limit = min(GPU_VALUES, CPU_VALUES * torch.get_num_threads()) if tensor.is_cpu else GPU_VALUES
        for begin in range(0, tensor.numel(), limit):
            num_values = min(limit, tensor.numel() - begin)
            if size + num_values > limit:
                yield bundle
                bundle, size = [], 0
            bundle.append((index, slice(begin, begin + limit)))
            size += num_values
    if bundle:
        yield bundle


def gather(tensors: Sequence[Tensor], bundle: Bundle) -> Tensor:
    """Return the bundle's values. Those of a single tensor are not copied."""
    parts = [tensors[index].reshape(-1)[values] for index, values in bundle]
    return torch.cat(parts) if len(parts) > 1 else parts[0]


def scatter(tensors: Sequence[Tensor], bundle: Bundle, joined: Tensor) -> None:
    """Undo `gather`, from any device."""
    parts = [tensors[index].view(-1)[values] for index, values in bundle]
    pieces = joined.to(parts[0].device).split([len(part) for part in parts])
    torch._foreach_copy_(parts, pieces)  # pyright: ignore[reportPrivateImportUsage]


def norm_of(tensors: Sequence[Tensor], order: int = 2) -> float:
    """Return the norm of all values together, computed in float64."""
    tensors = [tensor.contiguous() for tensor in tensors]
    norms = [torch.linalg.vector_norm(gather(tensors, each), order, dtype=torch.float64) for each in bundles(tensors)]
    return torch.linalg.vector_norm(torch.stack(norms), order).item() if norms else 0.0

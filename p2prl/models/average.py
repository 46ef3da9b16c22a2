"""Average the weights of several versions. No torch, so that the daemon can do it in a thread.

Sums are in float64, and the mean is rounded to bf16.

At a constant learning rate the weights fluctuate around an optimum, and the mean of the last versions is closer to it.
"""

import math
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path

import numpy

from p2prl.models.state import BF16, Payload, copy_of, fill_state, open_state, require_same_layout

_SLICE = 2**16  # values at once


def write_average(states: Sequence[Path], target: Path) -> bytes:
    """Write the mean of these weights files, and return its hash. Raises BadRecord for files of different models."""
    with ExitStack() as stack:
        files = [stack.enter_context(open_state(path)) for path in states]
        entries = files[0][0]
        for path, (others, _) in zip(states, files, strict=True):
            require_same_layout(others, entries, f"the weights {path.name[:16]} are of another model than the first")

        def mean(number: int) -> Payload:
            entry = entries[number]
            if entry.dtype != BF16:  # a buffer, which training leaves alone
                return copy_of(entry, files[0][1])

            def read() -> memoryview:
                averaged = numpy.empty(math.prod(entry.shape), "<u2")
                for first in range(0, len(averaged), _SLICE):
                    part = averaged[first : first + _SLICE]
                    begins = ((data, others[number].begin + 2 * first) for others, data in files)
                    part[:] = _mean(data[begin : begin + part.nbytes] for data, begin in begins)
                return averaged.data.cast("B")

            return Payload(entry.name, entry.shape, read)

        return fill_state(target, [mean(number) for number in range(len(entries))])


def _mean(contents: Iterable[bytes]) -> numpy.ndarray:
    """Return the bits of the mean of bf16 arrays, rounded to the nearest even."""
    # Numpy has no bf16, which is the upper 16 bits of a float32.
    values = [(numpy.frombuffer(content, "<u2").astype("<u4") << 16).view("<f4") for content in contents]
    with numpy.errstate(invalid="ignore"):  # NaN weights will show up in the evaluation
        bits = numpy.mean(values, 0, dtype=numpy.float64).astype("<f4").view("<u4")
    return (bits + 0x7FFF + (bits >> 16 & 1)) >> 16  # add just under half a unit, plus 1 if the kept part is odd

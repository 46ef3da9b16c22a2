"""Code integers of any size as a symbol and a few plain bits.

Each number is from 0 to 2**31 - 1, and has a flag, such as a sign.

A number below 8 is its own symbol. The symbol of a larger one holds its length and the two bits below the first, like a
floating-point number; the other bits are as good as random and are packed as they are, the lowest bits of all numbers
first. The highest bit of the symbol is the flag.
"""

import numpy as np

from p2prl.errors import BadRecord
from p2prl.versions.deltas.delta_entropy import take

MAX_NUMBER = 2**31 - 1
_EXACT = 8  # numbers below are symbols; 8 is the least of length 4
_MAX_SYMBOL = _EXACT + 4 * 28 - 1  # for numbers of 31 bits
_FLAG = np.uint8(128)
assert _MAX_SYMBOL < _FLAG


def symbols_of(numbers: np.ndarray, flags: np.ndarray) -> tuple[np.ndarray, bytes]:
    """Return symbols [N] uint8, and the plain bits."""
    symbols = numbers.astype(np.uint8)
    large = np.flatnonzero(numbers >= _EXACT)
    numbers = numbers.take(large)
    doubles = numbers.astype(np.float64).view(np.int64)  # a symbol consists of exponent and mantissa
    # The shift keeps the exponent and two mantissa bits; 1023 + 3 is the biased exponent of _EXACT.
    floating = ((doubles >> 50) - (((1023 + 3) << 2) - _EXACT)).astype(np.uint8)
    symbols[large] = floating
    planes = []
    while len(numbers):
        planes.append(np.packbits(numbers.astype(np.uint8) & np.uint8(1)).tobytes())
        numbers = numbers >> 1
        numbers = numbers.take(np.flatnonzero(numbers >= _EXACT))
    return symbols | (flags.astype(np.uint8, copy=False) * _FLAG), b"".join(planes)


def numbers_of(symbols: np.ndarray, data: memoryview) -> tuple[np.ndarray, np.ndarray, memoryview]:
    """Return numbers [N] int64, flags [N], and the rest of `data` after the plain bits."""
    flags = symbols >= _FLAG
    symbols = symbols & ~_FLAG
    if symbols.max(initial=0) > _MAX_SYMBOL:
        raise BadRecord("a delta holds a number that is too large; fetch it from another peer")
    numbers = symbols.astype(np.int64)
    large = np.flatnonzero(symbols >= _EXACT)
    symbols = symbols.take(large)
    num_bits = (symbols - np.uint8(_EXACT)) // np.uint8(4) + np.uint8(1)
    values = (symbols & np.uint8(3) | np.uint8(4)).astype(np.int32) << num_bits
    for bit in range(int(num_bits.max(initial=0))):
        indices = np.flatnonzero(num_bits > bit)
        plane = take(data, -(-len(indices) // 8))
        data = data[len(plane) :]
        values[indices] |= np.unpackbits(np.frombuffer(plane, np.uint8), count=len(indices)).astype(np.int32) << bit
    numbers[large] = values
    return numbers, flags, data

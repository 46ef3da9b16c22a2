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
    doubles = numbers.astype(np.float64).view(np.uint64)  # a symbol consists of exponent and mantissa
    # The shift keeps the exponent and two mantissa bits; 1023 + 3 is the biased exponent of _EXACT.
    floating = (doubles >> np.uint64(50)).astype(np.int64) - ((1023 + 3) << 2) + _EXACT
    symbols = np.where(numbers < _EXACT, numbers, floating).astype(np.uint8)
    num_bits = _num_bits(symbols)
    planes = []
    for bit in range(int(num_bits.max(initial=0))):
        has_bit = num_bits > bit
        numbers = numbers[has_bit]
        num_bits = num_bits[has_bit]
        planes.append(np.packbits(((numbers >> bit) & 1).astype(np.uint8)).tobytes())
    return symbols | (flags.astype(np.uint8) << np.uint8(7)), b"".join(planes)


def numbers_of(symbols: np.ndarray, data: memoryview) -> tuple[np.ndarray, np.ndarray, memoryview]:
    """Return numbers [N] int64, flags [N], and the rest of `data` after the plain bits."""
    flags = symbols >= _FLAG
    symbols = symbols & ~_FLAG
    if symbols.max(initial=0) > _MAX_SYMBOL:
        raise BadRecord("a delta holds a number that is too large; fetch it from another peer")
    num_bits = _num_bits(symbols).astype(np.int64)
    numbers = symbols.astype(np.int64)
    large = num_bits > 0
    numbers[large] = (4 + (numbers[large] & 3)) << num_bits[large]
    for bit in range(int(num_bits.max(initial=0))):
        indices = np.flatnonzero(num_bits > bit)
        plane = take(data, -(-len(indices) // 8))
        data = data[len(plane) :]
        numbers[indices] |= np.unpackbits(np.frombuffer(plane, np.uint8), count=len(indices)).astype(np.int64) << bit
    return numbers, flags, data


def _num_bits(symbols: np.ndarray) -> np.ndarray:
    """Number of plain bits that belong to each symbol."""
    return np.where(symbols < _EXACT, np.uint8(0), (symbols - np.uint8(_EXACT)) // np.uint8(4) + np.uint8(1))

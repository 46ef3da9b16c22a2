"""How much of a gradient a learner sends, and how many bytes that takes at most. No torch: the daemon limits transfers.

In: the number of trained values, the recipe's share and bits. Out: entries, bytes.
"""

import math

HEADER_BYTES = 2 * 2**20  # for all that a part says beside its gradient
_SLACK = 1.1  # for tables, steps and what the code of gaps lacks to the ideal


def num_sent(num_values: int, share: float) -> int:
    """Return the number of entries that are sent of a gradient."""
    return max(1, math.floor(share * num_values))


def max_part_bytes(num_values: int, share: float, bits: int) -> int:
    """Return the limit for the bytes of a part."""
    return HEADER_BYTES + gradient_bytes(num_values, share, bits)


def gradient_bytes(num_values: int, share: float, bits: int) -> int:
    """Return the most bytes of a thinned gradient."""
    num = num_sent(num_values, share)
    density = min(1.0, num / max(1, num_values))
    of_places = -math.log2(density) + 1.5  # bits an entry; 1.44 for places at random
    return math.ceil(_SLACK * num * (of_places + bits + 0.2) / 8)

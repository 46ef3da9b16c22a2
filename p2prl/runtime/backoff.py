"""The length of an exponential backoff. Pure."""

MAX_DOUBLINGS = 64  # reaches any limit, and keeps the power within the range of a float


def backoff_s(num_failures: int, first_s: float, max_s: float) -> float:
    """Return the pause after so many failures in a row: none before the first, and doubled with each after it."""
    if num_failures < 1:
        return 0.0
    return min(first_s * 2 ** min(num_failures - 1, MAX_DOUBLINGS), max_s)

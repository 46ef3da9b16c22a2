"""The most tokens of one forward pass on this machine: what the recipe allows, less where memory ran out.

In: the recipe's bound, the model's size, failures. Out: a bound that is kept in a file, by device, and never raised.

Invariant: gradients are sums over passes, so their size changes no result but by rounding.
"""

from pathlib import Path
from typing import Any

import msgspec

NAME = "pass-size"
MIN_TOKENS = 64
FLOPS = {"cpu": 2**38, "cuda": 2**46}  # of a pass that is long enough: a longer one only needs more memory


def long_enough(device: str, num_parameters: int, needs_norms: bool = False) -> int:
    """Return the tokens beyond which a pass is no faster.

    Score norms get twice as many, since the pieces of a group that is cut run twice, all but one.
    """
    return max(MIN_TOKENS, (1 + needs_norms) * FLOPS.get(device, 2**46) // (6 * num_parameters))


def long_enough_for(module: Any, device: str, needs_norms: bool = False) -> int:
    return long_enough(device, sum(parameter.numel() for parameter in module.parameters()), needs_norms)


class PassSize:
    def __init__(self, folder: Path, device: str, most: int) -> None:
        self._path, self._device = folder / NAME, device
        self.tokens = min(most, self._known().get(device, most))

    def halve(self) -> bool:
        """Remember half of the tokens for this device; return whether that is possible."""
        if self.tokens < 2 * MIN_TOKENS:
            return False
        self.tokens //= 2
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._path.write_bytes(msgspec.json.encode(self._known() | {self._device: self.tokens}))
        return True

    def _known(self) -> dict[str, int]:
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=dict[str, int])
        except (OSError, msgspec.MsgspecError):  # none yet, or damaged: it is learnt again
            return {}

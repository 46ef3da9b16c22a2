"""Which hosts a worker leaves alone for a while, since they keep losing its episodes. Pure."""

from dataclasses import dataclass

from p2prl.runtime.backoff import backoff_s

FREE_LOSSES = 1  # in a row, before the first pause
FIRST_PAUSE_S = 5.0
MAX_PAUSE_S = 160.0


@dataclass
class _Losses:
    count: int = 0  # in a row
    last_at: float = float("-inf")

    @property
    def pause_s(self) -> float:
        return backoff_s(self.count - FREE_LOSSES, FIRST_PAUSE_S, MAX_PAUSE_S)


class Backoff:
    def __init__(self) -> None:
        self._by_host: dict[str, _Losses] = {}

    def lost(self, host: str, opened_at: float, now: float) -> bool:
        """Return whether the host is now paused. Groups that were open together count once: one fault takes them all."""
        losses = self._by_host.setdefault(host, _Losses())
        losses.count += opened_at >= losses.last_at
        losses.last_at = now
        return losses.pause_s > 0

    def finished(self, host: str) -> None:
        self._by_host.pop(host, None)

    def is_paused(self, host: str, now: float) -> bool:
        losses = self._by_host.get(host, _Losses())
        return now < losses.last_at + losses.pause_s

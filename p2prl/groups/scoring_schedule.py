"""Decides whose group the reward code scores next, and when to try again after failures. Pure.

Workers share the scoring time equally, and new keys together count as one worker. Time that nobody else wants goes to whoever
has a group waiting. A call can't be interrupted, though, and a completion can be written to make it slow. So workers whose
groups take far longer than the others' get a bounded share even then.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from statistics import median_low

from p2prl.runtime.backoff import backoff_s

NEW_KEYS = ""  # their common account
HALF_LIFE_S = 60.0  # of the time that an account has used
FORGET_S = 600.0
SLOW_FACTOR = 8.0  # times the median account's seconds for a group
SLOW_FROM_S = 2.0
SLOW_SHARE = 0.25  # of the scoring time, for all slow accounts together
SMOOTHING = 0.25
DOWN_AFTER = 3  # consecutive failures
FIRST_BACKOFF_S = 2.0
MAX_BACKOFF_S = 60.0


@dataclass
class _Account:
    used_s: float = 0.0  # as of `at`
    at: float = 0.0
    group_s: float = 0.0  # a moving average
    num_running: int = 0

    def past_s(self, now: float) -> float:
        return self.used_s * 0.5 ** ((now - self.at) / HALF_LIFE_S)

    def load(self, now: float) -> tuple[int, float]:
        return self.num_running, self.past_s(now)


@dataclass(frozen=True)
class Turn:
    worker: str
    account: str


class Shares:
    def __init__(self, is_new: Callable[[str], bool]) -> None:
        self._is_new = is_new
        self._accounts: dict[str, _Account] = {}
        self._workers: dict[str, _Account] = {}  # decides among the new keys
        self._slow_rest_until = 0.0

    @property
    def group_s(self) -> float:
        """The usual time for a group."""
        return median_low([account.group_s for account in self._accounts.values() if account.group_s] or [0.0])

    def begin(self, workers: Collection[str], num_slots: int, now: float) -> Turn | None:
        """Give a free slot to one of the workers that have a group waiting, if any may have it."""
        slow = self._slow()
        num_slow_running = sum(self._accounts[name].num_running for name in slow)
        admits_slow = now >= self._slow_rest_until and num_slow_running < max(1, int(SLOW_SHARE * num_slots))
        turns = (Turn(worker, NEW_KEYS if self._is_new(worker) else worker) for worker in workers)
        allowed = [turn for turn in turns if admits_slow or turn.account not in slow]
        if not allowed:
            return None
        turn = min(allowed, key=lambda turn: [account.load(now) for account in self._charged(turn)])
        for account in self._charged(turn):
            account.num_running += 1
        return turn

    def end(self, turn: Turn, took_s: float, num_slots: int, now: float) -> None:
        for account in self._charged(turn):
            account.num_running -= 1
            account.used_s = account.past_s(now) + took_s
            account.at = now
            account.group_s += (SMOOTHING if account.group_s else 1.0) * (took_s - account.group_s)
        if turn.account in self._slow():  # where their share is less than one slot, it takes a rest to keep to it
            self._slow_rest_until = now - took_s + took_s / (SLOW_SHARE * num_slots)
        for table in (self._accounts, self._workers):
            for name in [name for name, each in table.items() if not each.num_running and now - each.at > FORGET_S]:
                del table[name]

    def _charged(self, turn: Turn) -> tuple[_Account, _Account]:
        return self._accounts.setdefault(turn.account, _Account()), self._workers.setdefault(turn.worker, _Account())

    def _slow(self) -> set[str]:
        limit_s = max(SLOW_FROM_S, SLOW_FACTOR * self.group_s)
        return {name for name, account in self._accounts.items() if account.group_s > limit_s}


@dataclass
class Breaker:
    """A circuit breaker: after a few failures in a row, only probes call the reward code, at growing intervals."""

    num_successes: int = 0
    num_failures: int = 0  # since the last success, like `num_probes`
    num_probes: int = 0
    probe_at: float = 0.0

    @property
    def is_down(self) -> bool:
        return self.num_failures >= DOWN_AFTER

    def succeeded(self) -> None:
        self.num_successes += 1
        self.num_failures = 0
        self.num_probes = 0
        self.probe_at = 0.0

    def failed(self) -> None:
        self.num_failures += 1

    def probed(self, now: float) -> None:
        self.num_probes += 1
        self.probe_at = now + backoff_s(self.num_probes, FIRST_BACKOFF_S, MAX_BACKOFF_S)

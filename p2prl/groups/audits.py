"""Choose the groups to audit, and say when an audit proves that completions were not sampled by their prescribed numbers.

The first groups of a worker are all audited before a step trains on them, later ones at random, and all of them while there
is a suspicion. The evidence on a group (`trainer/audits.py`) is a bet at fair odds against the hypothesis that its
completions were sampled, as in `logprob_check`. A third of the stake each is on a worker that samples none, half, or most
of them.

Where the weights that sampled a group can't be rebuilt, others stand in. Such a group is always audited, and taken only
when the bet is lost, so an old stamp gains nothing. A won bet proves nothing then: the worker is doubted, and not blamed.

Workers can't know which group is audited. A group is audited once here, and the tables are bounded. A learner that passed a
false group is believed no more, and the workers that it passed begin anew.
"""

import math
from collections.abc import Sequence
from typing import TypeVar

from blake3 import blake3

from p2prl.groups.logprob_check import LogprobCheck
from p2prl.records import Hash

FIRST = 10  # groups of each worker
ONE_IN = 20  # later ones
BATCHES = 10  # one in so many has all audits of later ones: a pass over many groups costs less than many over one
AGAIN_ONE_IN = 5  # groups that another learner passed
SHARES = (0.1, 0.5, 1.0)  # of a worker's completions that are not sampled
LOG_LIMIT = math.log(1e4)  # for one group: fewer than one honest group in so many is refused
SUSPICION = math.log(20)  # of the worker's statistic; completions that the policy is sure of lift it to 10
MAX_AUDITED_VERSIONS = 8  # in one group, that workers keep to and that the leader rebuilds
MAX_REMEMBERED = 4096  # workers, and groups
Key = TypeVar("Key")
Value = TypeVar("Value")


class Audits:
    """`secret` decides at random, and is the same after a restart."""

    def __init__(self, secret: bytes) -> None:
        self._key = blake3(b"p2prl audits 1\0" + secret).digest()
        self._workers = LogprobCheck()
        self._counts: dict[str, int] = {}
        self._passed: dict[Hash, None] = {}
        self._doubted: dict[str, None] = {}
        self._disputed: dict[Hash, None] = {}  # groups that another learner did not pass
        self._vouched: dict[Hash, tuple[str, str]] = {}  # groups that another learner passed: that learner, the worker
        self.barred: set[str] = set()  # learners

    def is_due(self, worker: str, group_id: Hash, parent: Hash, is_exact: bool = True) -> bool:
        """`parent`: the version that a step with the group starts from. `is_exact`: the weights that sampled it are here."""
        if group_id in self._passed:
            return False
        if group_id in self._vouched and not self._is_suspect(worker):
            return self._vouched[group_id][0] in self.barred or not is_exact or self._is_picked(group_id, AGAIN_ONE_IN)
        if not is_exact or group_id in self._disputed or self._is_watched(worker):
            return True
        return self._is_picked(parent, BATCHES) and self._is_picked(group_id, ONE_IN // BATCHES)

    def _is_watched(self, worker: str) -> bool:
        return self._counts.get(worker, 0) < FIRST or self._workers.level(worker) > SUSPICION

    def _is_suspect(self, worker: str) -> bool:
        return self.is_doubted(worker) or self._workers.level(worker) > SUSPICION

    def may_delegate(self, worker: str, group_id: Hash) -> bool:
        """Whether a group is one of the first of a worker that nothing speaks against, and no learner has scored it."""
        is_scored = any(group_id in table for table in (self._passed, self._disputed, self._vouched))
        return self._is_watched(worker) and not self._is_suspect(worker) and not is_scored

    def record_finding(self, auditor: str, worker: str, group_id: Hash, bet: float) -> None:
        """Take another learner's finding. A lost bet passes the group; with any other, the group is due here."""
        if auditor in self.barred:
            return
        if not bet <= 0:
            _put(self._disputed, group_id, None)
        elif self.may_delegate(worker, group_id):
            self._workers.is_implausible(worker, [max(bet, -LOG_LIMIT)])
            _put(self._counts, worker, self._counts.get(worker, 0) + 1)
            _put(self._vouched, group_id, (auditor, worker))

    def _bar(self, auditor: str) -> None:
        self.barred.add(auditor)
        for other, worker in self._vouched.values():
            if other == auditor:
                self._counts.pop(worker, None)

    def _is_picked(self, name: Hash, one_in: int) -> bool:
        return int.from_bytes(blake3(name, key=self._key).digest(length=4), "little") % one_in == 0

    def is_doubted(self, worker: str) -> bool:
        """Whether an audit refused a group of the worker, and fewer than FIRST have passed since."""
        return worker in self._doubted and self._counts.get(worker, 0) < FIRST

    def audited(self, worker: str, group_id: Hash, evidence: Sequence[float], is_exact: bool = True) -> str:
        """Return the reason to refuse the group, or "". With "undrawn_maker" the worker's other groups are false too."""
        bet = log_bet(evidence)
        is_proven = is_exact and self._workers.is_implausible(worker, [bet])
        adds_up = bet > SUSPICION and self._workers.level(worker) > LOG_LIMIT  # with the worker's last groups
        if is_proven or adds_up or bet > (LOG_LIMIT if is_exact else 0.0):
            self._counts.pop(worker, None)
            _put(self._doubted, worker, None)
            if is_exact and group_id in self._vouched:
                self._bar(self._vouched[group_id][0])
            return "undrawn_maker" if is_proven else "undrawn" if is_exact else "weights_gone"
        _put(self._counts, worker, self._counts.get(worker, 0) + (group_id not in self._vouched))
        _put(self._passed, group_id, None)
        return ""


def _put(table: dict[Key, Value], key: Key, value: Value) -> None:
    """Set a value, and forget the one that was set first when there are too many."""
    table.pop(key, None)
    table[key] = value
    if len(table) > MAX_REMEMBERED:
        del table[next(iter(table))]


def log_bet(evidence: Sequence[float]) -> float:
    """Return the log of the bet on a group, from the log odds that each completion was not sampled."""
    bets = [math.fsum(_log_mix(share, odds) for odds in evidence) for share in SHARES]
    top = max(bets)
    return top + math.log(math.fsum(math.exp(bet - top) for bet in bets) / len(bets))


def _log_mix(share: float, odds: float) -> float:
    """Return log(1 - share + share * exp(odds))."""
    if odds > 0:
        return odds + math.log(share + (1 - share) * math.exp(-odds))
    return math.log1p(share * math.expm1(odds)) if share < 1 else odds

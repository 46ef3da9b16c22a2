"""Chooses the rollout groups to audit, and decides from an audit whether a group is forged.

Workers must sample with seeded random numbers that a learner can recompute. A completion made any other way is forged. An
audit (`trainer/audits.py`) gives each completion's log-likelihood ratio of forged to honest. `log_likelihood_ratio`
combines these into the group's ratio, and a sequential test (`logprob_check`) accumulates the groups' ratios for each
worker.

A new or suspect worker is on probation: all its groups are audited before a step trains on them. Other groups are audited
at random. A worker whose group fails is flagged, and its probation starts again.

If the weights that sampled a group can't be rebuilt, the audit uses another version's. Such a group is always audited, and
passes only if its likelihood ratio is at most 1, so claiming an old policy version gains nothing. A higher ratio proves
nothing then: the worker is flagged, but not treated as a cheater.

Workers can't know which group is audited. A group is audited once here, and the tables are bounded. If another learner
passed a forged group, its results are ignored from then on, and the workers that it passed go back on probation.
"""

import math
from collections.abc import Sequence

from blake3 import blake3

from p2prl.records import Hash
from p2prl.runtime.bounded import BoundedDict
from p2prl.trust.logprob_check import LogprobCheck

NUM_PROBATION_GROUPS = 10  # a worker must pass this many audits to leave probation
AUDIT_ONE_GROUP_IN = 20  # after probation
AUDIT_ONE_STEP_IN = 10  # random audits are concentrated in these steps: one large pass costs less than many small ones
REAUDIT_ONE_GROUP_IN = 5  # of the groups that another learner passed
FORGED_FRACTIONS = (0.1, 0.5, 1.0)  # equally weighted hypotheses: a tenth, half or all completions are forged
LOG_LIMIT = math.log(1e4)  # on one group's log-likelihood ratio: refuses fewer than 1 in 10,000 honest groups
LOG_SUSPECT_LIMIT = math.log(20)  # on a worker's test statistic; near-deterministic completions alone raise it to 10
MAX_AUDITED_VERSIONS = 8  # policy versions in one group: workers use no more, and the leader rebuilds no more
MAX_REMEMBERED = 4096  # entries in each table of workers or groups


class Audits:
    """One learner's audit history. `secret` seeds the choice of groups, and is the same after a restart."""

    def __init__(self, secret: bytes) -> None:
        self._key = blake3(b"p2prl audits 1\0" + secret).digest()
        self._workers = LogprobCheck()
        self._counts = BoundedDict[str, int](MAX_REMEMBERED)  # audits passed, by worker
        self._passed = BoundedDict[Hash, None](MAX_REMEMBERED)
        self._flagged = BoundedDict[str, None](MAX_REMEMBERED)
        self._disputed = BoundedDict[Hash, None](MAX_REMEMBERED)  # groups that another learner did not pass
        # For each group that another learner passed, this has that learner and the group's worker.
        self._vouched = BoundedDict[Hash, tuple[str, str]](MAX_REMEMBERED)
        self.barred: set[str] = set()  # learners that passed a forged group

    def is_due(self, worker: str, group_id: Hash, parent: Hash, is_exact: bool = True) -> bool:
        """`parent`: the version that a step with the group starts from. `is_exact`: the weights that sampled it are here."""
        if group_id in self._passed:
            return False
        if group_id in self._vouched and not self._is_suspect(worker):
            return (
                self._vouched[group_id][0] in self.barred
                or not is_exact
                or self._is_picked(group_id, REAUDIT_ONE_GROUP_IN)
            )
        if not is_exact or group_id in self._disputed or self._is_on_probation(worker):
            return True
        return self._is_picked(parent, AUDIT_ONE_STEP_IN) and self._is_picked(
            group_id, AUDIT_ONE_GROUP_IN // AUDIT_ONE_STEP_IN
        )

    def _is_on_probation(self, worker: str) -> bool:
        return (
            self._counts.get(worker, 0) < NUM_PROBATION_GROUPS
            or self._workers.log_statistic(worker) > LOG_SUSPECT_LIMIT
        )

    def _is_suspect(self, worker: str) -> bool:
        return self.is_flagged(worker) or self._workers.log_statistic(worker) > LOG_SUSPECT_LIMIT

    def may_delegate(self, worker: str, group_id: Hash) -> bool:
        """Whether another learner may audit the group: its worker is new but not suspect, and nobody has audited it."""
        is_scored = any(group_id in table for table in (self._passed, self._disputed, self._vouched))
        return self._is_on_probation(worker) and not self._is_suspect(worker) and not is_scored

    def record_finding(self, auditor: str, worker: str, group_id: Hash, log_ratio: float) -> None:
        """Record another learner's audit. `log_ratio` <= 0 passes the group; otherwise this node must audit it."""
        if auditor in self.barred:
            return
        if not log_ratio <= 0:
            self._disputed[group_id] = None
        elif self.may_delegate(worker, group_id):
            self._workers.is_implausible(worker, [max(log_ratio, -LOG_LIMIT)])
            self._counts[worker] = self._counts.get(worker, 0) + 1
            self._vouched[group_id] = (auditor, worker)

    def _bar(self, auditor: str) -> None:
        self.barred.add(auditor)
        for other, worker in self._vouched.values():
            if other == auditor:
                self._counts.pop(worker, None)

    def _is_picked(self, name: Hash, one_in: int) -> bool:
        return int.from_bytes(blake3(name, key=self._key).digest(length=4), "little") % one_in == 0

    def is_flagged(self, worker: str) -> bool:
        """Whether an audit refused a group of the worker, and fewer than NUM_PROBATION_GROUPS have passed since."""
        return worker in self._flagged and self._counts.get(worker, 0) < NUM_PROBATION_GROUPS

    def audited(self, worker: str, group_id: Hash, evidence: Sequence[float], is_exact: bool = True) -> str:
        """Record an audit, and return the reason to refuse the group, or "" if it passed.

        * "undrawn": the group is forged, that is, not drawn with the seeded random numbers.
        * "undrawn_maker": the worker is a proven cheater, so its other groups count as forged too.
        * "weights_gone": the group failed under another version's weights, which proves nothing.
        """
        log_ratio = log_likelihood_ratio(evidence)
        is_cheater = is_exact and self._workers.is_implausible(worker, [log_ratio])
        is_cumulative_failure = log_ratio > LOG_SUSPECT_LIMIT and self._workers.log_statistic(worker) > LOG_LIMIT
        if is_cheater or is_cumulative_failure or log_ratio > (LOG_LIMIT if is_exact else 0.0):
            self._counts.pop(worker, None)
            self._flagged[worker] = None
            if is_exact and group_id in self._vouched:
                self._bar(self._vouched[group_id][0])
            return "undrawn_maker" if is_cheater else "undrawn" if is_exact else "weights_gone"
        self._counts[worker] = self._counts.get(worker, 0) + (group_id not in self._vouched)
        self._passed[group_id] = None
        return ""


def log_likelihood_ratio(evidence: Sequence[float]) -> float:
    """Return a group's log-likelihood ratio of forged to honest, from that of each completion."""
    log_ratios = [math.fsum(_log_mix(fraction, log_odds) for log_odds in evidence) for fraction in FORGED_FRACTIONS]
    largest = max(log_ratios)
    return largest + math.log(math.fsum(math.exp(log_ratio - largest) for log_ratio in log_ratios) / len(log_ratios))


def _log_mix(fraction: float, log_odds: float) -> float:
    """Return log(1 - fraction + fraction * exp(log_odds))."""
    if log_odds > 0:
        return log_odds + math.log(fraction + (1 - fraction) * math.exp(-log_odds))
    return math.log1p(fraction * math.expm1(log_odds)) if fraction < 1 else log_odds

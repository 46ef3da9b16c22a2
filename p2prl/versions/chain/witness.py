"""Decide what a learner can say about a chain with gaps, and when the learners' answers confirm it. Pure.

A learner that was away knows nothing of the versions since, so it abstains. It still denies a chain that contradicts its
settled history. A learner that was not away denies every chain but its own, however far ahead that claims to be.
"""

from collections.abc import Mapping, Sequence, Set
from itertools import pairwise
from statistics import median

from p2prl.records import Hash

# A pause of this many usual steps is an absence. A gap takes over 64 versions, so the swarm may have become 8 times as fast.
ABSENCE_STEPS = 8
Answers = Mapping[str, bool | None]  # By learner; None is an abstention.


def contradicts(own: Mapping[int, Hash], other: Mapping[int, Hash], num_unsettled: int) -> bool:
    """Whether two chains, given as ids by step, differ before the newest `num_unsettled` versions of our own.

    Those may be a short fork that lost. The older half of a young chain is always settled.
    """
    last = max(own, default=0)
    settled_to = max(last - num_unsettled, (min(own, default=0) + last) // 2)
    return any(step <= settled_to and other.get(step, manifest_id) != manifest_id for step, manifest_id in own.items())


def was_away(published_at: Sequence[float], now: float) -> bool:
    """Whether a long pause lies between or after a node's newest versions, whose times are given in ascending order."""
    intervals = [later - earlier for earlier, later in pairwise(published_at)]
    return not intervals or max(*intervals, now - published_at[-1]) >= ABSENCE_STEPS * median(intervals)


def is_confirmed(answers: Answers, leader: str, learners: Set[str]) -> bool:
    """Whether two learners confirm a claim, and more confirm than deny it.

    One is enough if no other has answered. Beside abstentions, that one must be the leader, whose next version counts
    anyway, unless all other `learners` abstain: then no learner has another history.
    """
    confirming = {peer for peer, answer in answers.items() if answer}
    num_denials = sum(answer is False for answer in answers.values())
    if len(confirming) <= num_denials:
        return False
    return len(confirming) > 1 or len(answers) == 1 or leader in confirming or learners <= answers.keys()

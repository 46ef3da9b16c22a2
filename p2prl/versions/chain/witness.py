"""Decide what a learner can say about a chain with gaps, and when the learners' answers confirm it. Pure.

A learner that was away while another chain grew knows nothing of those versions, so it abstains, even if it has trained a
little since its return. So does one that follows that chain's author as its leader, since it has no other chain to go on
with. Both still deny a chain that contradicts their settled history. Any other learner denies every chain but its own,
however far ahead that claims to be. A pause that began after the chains had parted is no absence.
"""

from collections.abc import Mapping, Set
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from p2prl.records import Hash

# A pause of this many usual steps is an absence. A gap takes over 64 versions, so the swarm may have become 8 times as fast.
ABSENCE_STEPS = 8
Answers = Mapping[str, bool | None]  # By learner; None is an abstention.


class Chain(NamedTuple):
    """Manifest ids by step, and the Unix times at which some of those versions were published."""

    ids: Mapping[int, Hash]
    published_at: Mapping[int, float]


def contradicts(own: Mapping[int, Hash], other: Mapping[int, Hash], num_unsettled: int) -> bool:
    """Whether two chains, given as ids by step, differ before the newest `num_unsettled` versions of our own.

    Those may be a short fork that lost. The older half of a young chain is always settled.
    """
    last = max(own, default=0)
    settled_to = max(last - num_unsettled, (min(own, default=0) + last) // 2)
    return any(step <= settled_to and other.get(step, manifest_id) != manifest_id for step, manifest_id in own.items())


def before_absence(own: Chain, other: Chain, now: float, num_unsettled: int) -> dict[int, Hash] | None:
    """Return our ids up to the absence in which the other chain left ours, or None if it did not leave in an absence.

    The gaps hide where two chains part, so the other's first version that ours lacks stands for that moment. Its author
    chooses that time, so an absence counts only while at most `num_unsettled` of our versions follow it.
    """
    last = max(own.ids, default=0)
    foreign = [step for step, name in other.ids.items() if step > last or own.ids.get(step, name) != name]
    parted_at = other.published_at.get(min(foreign, default=0), now)
    left = max((step for step, at in own.published_at.items() if at <= parted_at), default=None)
    if left is None or last - left > num_unsettled:
        return None
    pause_s = own.published_at.get(left + 1, now) - own.published_at[left]
    intervals = [later - earlier for earlier, later in pairwise(sorted(own.published_at.values()))]
    if intervals and pause_s < ABSENCE_STEPS * median(intervals):
        return None
    return up_to(own.ids, left)


def up_to(ids: Mapping[int, Hash], last_step: int) -> dict[int, Hash]:
    return {step: manifest_id for step, manifest_id in ids.items() if step <= last_step}


def abstains(own: Chain, other: Chain, now: float, num_unsettled: int, *, follows_author: bool) -> bool:
    """Whether a longer chain may have grown from ours while this learner was away."""
    if max(other.ids, default=0) <= max(own.ids, default=0):
        return False
    witnessed = before_absence(own, other, now, num_unsettled)
    if witnessed is None and not follows_author:
        return False
    return not contradicts(witnessed or own.ids, other.ids, num_unsettled)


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

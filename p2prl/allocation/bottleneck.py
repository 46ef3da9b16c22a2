"""Tell what limits a run's speed, and what would help. The leader decides, and each version carries the code. Pure."""

from collections.abc import Mapping
from typing import NamedTuple

METRIC = "bottleneck"
IDLE_FROM = 0.15  # of the learner's time
OWN_FROM = 0.25  # of the trained groups
UNSCORED_FROM = 3.0  # batches; a judge that keeps up may work on fewer at once
UNPULLED_FROM = 0.75
READY_FROM = 2.0  # steps; the groups of the next one should always wait
START_S = 60.0  # in which a friend's node starts its engine and its trainer
START_STEPS = 2  # in which the leader measures itself, and checks the friend's first gradient


class Bottleneck(NamedTuple):
    stage: str  # generation, training, scoring or network
    advice: str


BOTTLENECKS = (  # a code is a place here, so new ones are appended, and those of older leaders stay
    Bottleneck("generation", "the learner waits for rollouts or makes them itself, so more workers speed the run up"),
    Bottleneck("training", "more workers still help, since the learner then picks from more completions"),
    Bottleneck("training", "the workers have time to spare, so only a faster learner or a committee speeds the run up"),
    Bottleneck("training", "workers' spare time goes unused; `p2prl recipe continue --set learner.surplus=4` uses it"),
    Bottleneck("scoring", "the leader needs quicker rewards or tools, more cores, or a higher reward.concurrency"),
    Bottleneck("network", "rollouts wait to reach the leader, so it needs a faster connection or a higher swarm.down"),
    Bottleneck("generation", "larger groups would arrive too late, so faster workers help more than further ones"),
    Bottleneck("training", "several machines share each step, so faster learners or connections speed the run up"),
    Bottleneck("training", "the leader trains alone, since no other learner has the speed and connection to help"),
)
GENERATION, SELECTION, TRAINING, NO_SELECTION, SCORING, NETWORK, SLOW_WORKERS, SHARED, UNSHARED = range(
    len(BOTTLENECKS)
)


class Signs(NamedTuple):
    """Means over the leader's last steps."""

    idle_share: float  # of its time, without a batch
    own_share: float  # of the trained groups, which it generated itself
    unscored: float  # batches that are here, and wait to be checked or scored
    unpulled: float  # batches that are announced, and wait to be downloaded
    is_scoring_full: bool  # it takes all the slots or CPU time that it may have
    can_select_more: bool
    uses_surplus: bool  # by the recipe
    ready: float = 0.0  # steps whose groups wait now; no mean, which would keep the shortage of the start
    may_share: bool = False  # the leader decides for each step whether to share it
    is_shared: bool = False  # the last step
    is_starved: bool = False  # workers have not caught up since the leader last waited for them


def find(signs: Signs) -> int:
    """Return the code of the bottleneck."""
    if signs.is_scoring_full or signs.unscored >= max(UNSCORED_FROM, signs.unpulled):
        return SCORING
    if signs.unpulled >= UNPULLED_FROM:
        return NETWORK
    is_ready = signs.ready >= READY_FROM  # whoever made the groups, generation keeps up
    spares_workers = signs.may_share and not signs.is_shared and signs.is_starved
    if not is_ready and (signs.idle_share >= IDLE_FROM or signs.own_share >= OWN_FROM or spares_workers):
        return GENERATION
    if signs.may_share:
        return SHARED if signs.is_shared else UNSHARED
    if not signs.uses_surplus:
        return NO_SELECTION
    if is_ready:
        return TRAINING
    return SELECTION if signs.can_select_more else TRAINING


def stated_in(metrics: Mapping[str, float]) -> Bottleneck:
    """Return the bottleneck that a version's metrics name; an empty one if they name none that is known here."""
    code = metrics.get(METRIC, -1.0)
    return BOTTLENECKS[int(code)] if 0 <= code < len(BOTTLENECKS) else Bottleneck("", "")


def joining_s(step_s: float) -> float:
    """Return about how long it takes until a further machine that has the model speeds a run up."""
    return START_S + START_STEPS * step_s


def advice(limit: Bottleneck, time_left_s: float | None, step_s: float | None) -> str:
    """Return what would help, which is nothing in a run that is about to end."""
    if limit.stage and time_left_s and step_s and time_left_s < joining_s(step_s):
        return "the run ends too soon to gain from further machines"
    return limit.advice

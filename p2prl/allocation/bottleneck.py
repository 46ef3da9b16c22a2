"""Diagnose what limits a run's throughput, and what would help. No I/O, no clock.

The leader makes the diagnosis, and publishes it as a code in each version's metrics.
"""

from collections.abc import Mapping
from typing import NamedTuple

METRIC = "bottleneck"
HIGH_IDLE_SHARE = 0.15  # Generation is the bottleneck if the learner is idle for this share of its time.
HIGH_OWN_SHARE = 0.25  # It is also the bottleneck if the leader generates this share of the trained groups.
# Scoring is the bottleneck if this many batches wait for it. Fewer may just be in progress.
SCORING_BACKLOG = 3.0
DOWNLOAD_BACKLOG = 0.75  # The network is the bottleneck if this many batches wait to be downloaded.
FULL_QUEUE_STEPS = 2.0  # Generation keeps up if the groups for this many steps are queued.
START_S = 60.0  # A new node needs about this long to start its engine and its trainer.
START_STEPS = 2  # The leader needs these steps to time itself and to check a new member's first gradient.
FINISHED = "its run has finished, so it needs no more computers"


class Bottleneck(NamedTuple):
    stage: str  # The stage is generation, training, scoring or network.
    advice: str


BOTTLENECKS = (  # A published code is an index into this tuple, so entries may only be appended.
    Bottleneck("generation", "the learner waits for rollouts or makes them itself, so more workers speed the run up"),
    Bottleneck("generation", "many groups have equal rewards and teach nothing, so more workers speed the run up"),
    Bottleneck("training", "the workers have time to spare, so only a faster learner or a committee speeds the run up"),
    Bottleneck(
        "training", "workers' spare time goes unused; `p2prl recipe continue --set learner.surplus=auto` uses it"
    ),
    Bottleneck("scoring", "the leader needs quicker rewards or tools, more cores, or a higher reward.concurrency"),
    Bottleneck("network", "rollouts wait to reach the leader, so it needs a faster connection or a higher swarm.down"),
    Bottleneck("generation", "larger groups would arrive too late, so faster workers help more than further ones"),
    Bottleneck("training", "several machines share each step, so faster learners or connections speed the run up"),
    Bottleneck("training", "the leader trains alone, since no other learner has the speed and connection to help"),
    Bottleneck(
        "generation", "new members wait for their checks, a few at a time, so further workers would not help yet"
    ),
    Bottleneck("training", "thousands of groups in a row have had equal rewards, so the task is solved or too hard"),
)
GENERATION, SELECTION, TRAINING, NO_SELECTION, SCORING, NETWORK, SLOW_WORKERS, SHARED, UNSHARED, PROBATION, BARREN = (
    range(len(BOTTLENECKS))
)


class LoadSignals(NamedTuple):
    """The measurements behind a diagnosis. Shares and backlogs are means over the leader's last steps."""

    idle_share: float  # The leader had no batch for this share of its time.
    own_share: float  # The leader generated this share of the trained groups.
    unscored: float  # This many steps' groups wait to be checked or scored.
    unpulled: float  # This many steps' groups are announced, and wait to be downloaded.
    is_scoring_full: bool  # Scoring uses all the slots or CPU time that it is allowed.
    can_select_more: bool  # Screening finds too few groups with a gradient.
    uses_surplus: bool  # The recipe allows screening.
    ready: float = 0.0  # The queue now holds the groups for this many steps. A mean would lag after a slow start.
    may_share: bool = False  # The recipe allows shared steps.
    is_shared: bool = False  # The last step was shared.
    is_starved: bool = False  # Workers have not caught up since the leader last waited for them.
    newcomers_wait: bool = False  # New keys wait for a call, or more of their groups than the next batch can take.
    is_capped: bool = False  # Screening would use more groups than the recipe allows.
    is_barren: bool = False  # No group has had a gradient for so long that the search has ended.


def find(signals: LoadSignals) -> int:
    """Return the code of the bottleneck."""
    if signals.is_barren:
        return BARREN
    if signals.is_scoring_full or signals.unscored >= max(SCORING_BACKLOG, signals.unpulled):
        return SCORING
    if signals.unpulled >= DOWNLOAD_BACKLOG:
        return NETWORK
    is_ready = signals.ready >= FULL_QUEUE_STEPS
    spares_workers = signals.may_share and not signals.is_shared and signals.is_starved
    is_waiting = signals.idle_share >= HIGH_IDLE_SHARE or signals.own_share >= HIGH_OWN_SHARE or spares_workers
    if not is_ready and (is_waiting or signals.can_select_more):
        # A search can use a whole crowd, and so needs more computers than those that wait for their checks.
        return SELECTION if signals.can_select_more else PROBATION if signals.newcomers_wait else GENERATION
    if signals.is_capped:
        return NO_SELECTION
    if signals.may_share:
        return SHARED if signals.is_shared else UNSHARED
    return TRAINING if signals.uses_surplus else NO_SELECTION


def stated_in(metrics: Mapping[str, float]) -> Bottleneck:
    """Return the bottleneck that a version's metrics name; an empty one if they name none that is known here."""
    code = metrics.get(METRIC, -1.0)
    return BOTTLENECKS[int(code)] if 0 <= code < len(BOTTLENECKS) else Bottleneck("", "")


def needs_workers(metrics: Mapping[str, float]) -> bool | None:
    """Return whether a further worker would speed the run up, or None if a version's metrics don't say."""
    return metrics[METRIC] in (GENERATION, SELECTION, SLOW_WORKERS) if stated_in(metrics).stage else None


def lacks_rollouts(metrics: Mapping[str, float]) -> bool:
    """Return whether more rollouts of proven workers would speed the run up, as they would before its first version."""
    return needs_workers(metrics) is not False or metrics[METRIC] == PROBATION


def need_text(is_needed: bool | None) -> str:
    """Put `needs_workers` into words for somebody who may join."""
    if is_needed is None:
        return ""
    return "more computers would speed it up" if is_needed else "it has enough computers for now"


def joining_s(step_s: float) -> float:
    """Return about how long it takes until a further machine that has the model speeds a run up."""
    return START_S + START_STEPS * step_s


def advice(limit: Bottleneck, time_left_s: float | None, step_s: float | None) -> str:
    """Return what would help, which is nothing in a run that is about to end."""
    if limit.stage and time_left_s and step_s and time_left_s < joining_s(step_s):
        return "the run ends too soon to gain from further machines"
    return limit.advice

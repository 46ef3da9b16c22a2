"""Invariants of every simulated swarm, checked on its `Trace`. The fault search has more."""

from collections import Counter
from collections.abc import Iterable

from tests.sim.trace import Trace


def broken(trace: Trace) -> tuple[str, ...]:
    """Return the broken invariants of a swarm without a partition and whose leader did not just die."""
    return tuple([*_faults(trace), *_one_chain(trace), *_used_once(trace), *_lost(trace)])


def disturbed(trace: Trace) -> frozenset[str]:
    """Groups that a fall or a losing branch took from under a learner: admitted somewhere, in no manifest that counts."""
    waiting = {group for fall in trace.falls for group in fall.waiting}
    rolled_back = {group for step in trace.steps if not step.on_chain for group in step.groups}
    return frozenset(waiting | rolled_back)


def _faults(trace: Trace) -> Iterable[str]:
    for fault in trace.faults:
        yield f"{fault.at:.2f} node {fault.node}: {fault.event}: {fault.why}"


def _one_chain(trace: Trace) -> Iterable[str]:
    for end in trace.ends:
        if end.alive and end.behind is None:
            yield f"node {end.node} ended at {end.version}, which is not on the chain of the best head"
    for number, step in enumerate(trace.chain, 1):
        if step.step != number:
            yield f"the chain has {step.version} where step {number} belongs"


def _used_once(trace: Trace) -> Iterable[str]:
    for group, times in Counter(trace.trained).items():
        if times > 1:
            yield f"group {group[:8]} was trained on {times} times in one chain"


def _lost(trace: Trace) -> Iterable[str]:
    """A living worker's group was used, or its worker still waits for it; or it came to its max age."""
    too_old = {group for group, reason in trace.groups.dropped.items() if reason == "too_old"}
    kept = {group for end in trace.ends for group in end.waiting} | trace.used | too_old
    alive = {end.node for end in trace.ends if end.alive}
    for group in sorted(disturbed(trace) - kept):
        worker = trace.groups.workers.get(group)
        if worker in alive:
            yield f"group {group[:8]} of node {worker} was admitted once, then neither trained on nor waited for"

"""Asynchronous, off-policy RL post-training of language models on volunteers' machines.

The Python API is `make_recipe`, `start`, `attach` and `Node` (docs/python-api.md). The rest of this is a map of the code.

Each kind of state has one owner, which alone writes it, in memory and on disk. Other parts call its methods:

    core/roster.py       Rosters     who may learn, as the swarm's founder says
    core/lineage.py      Lineage     the successor recipes of the run, and which one this home follows
    peers/store.py       Peers       live nodes and their directory records
    trust/store.py       Trust       each worker's standing: its reputation, audits and statistical tests
    versions/store.py    Versions    manifests, the head, weights in memory and on disk
    leadership/store.py  Leadership  the leader, the standby, this node's votes
    groups/store.py      Groups      the state of every rollout group; its Outbox follows those made here
    node/contributors.py Contributors  each node's trained groups over the whole run
    node/achievement.py  Achievement the score at which this node joined the run

`core/context.py` has what all parts share (identity, clock, transport, log, config, recipe). `node/stores.py` creates the
owners, and `node/loops.py` the loops that use them.

A version is the weights after one step, a manifest its signed record, and the head the newest version. Learners are the
nodes that may train. They elect a leader, whose signed heartbeat is a lease, and the standby is next in line. `learner/`
orchestrates training in the daemon; `trainer/` is the torch process. A home is a node's data directory.

From a prompt to a new version:

    rollout/loop.py                  _generate        a worker begins the groups of its assigned prompts
    rollout/group_sampler.py         sample           the engine completes them, and a built-in grader scores them
    groups/store.py                  keep_own         each group is signed and saved; the leader's own skip admission
    groups/exchange.py               announce         the leader and the standby get its header
    groups/exchange.py               _pull            they fetch its body, and pass it to `AdmissionLoop.take`
    groups/admission_loop.py         run              they check signature, versions and rules, and run the grader again
    groups/store.py                  admit            the group is saved for training
    groups/reward_queue.py           _score           the leader alone runs a founder's reward functions on it
    learner/loop.py                  _step_when_full  a batch is chosen, screened (`learner/batch.py`) and audited
    learner/loop.py                  _step            the batch and its reward range become a `StepInput`
    learner/committee/shared_step.py make             other learners compute parts of the gradient, where that pays
    learner/trainer_client.py        request          the step goes to the trainer process (`trainer/process.py`)
    trainer/server.py                handle           the trainer checks that it holds the parent version
    trainer/trainer.py               _train           it makes the step as follows, and writes a snapshot of the weights
    trainer/collate.py               collate          the groups become tensors, with advantages (`objectives/batch.py`)
    trainer/step.py                  compute_gradient micro-batches run through the model and the objective
    objectives/regression.py         gepo_explore     this is the objective of a new recipe for a real model
    trainer/step.py                  apply_gradient   the step size is chosen, and the optimiser steps
    learner/publisher.py             _publish         the delta and a signed manifest reach the disk, beside the next step
    versions/store.py                adopt            the version is the new head, which the next lease names

From a version to an engine:

    leadership/store.py         on_lease    a lease names a head
    versions/store.py           heard_of    the head becomes a candidate for the follower
    versions/sync/follower.py   _follow     a better head is fetched and adopted
    versions/sync/manifests.py  fetch       manifests, back to a known one
    versions/sync/weights.py    obtain      the cheapest deltas or full weights, in verified pieces from many peers
    versions/store.py           adopt       the version is the new head
    rollout/loop.py             _load_head  the engine switches weights, even in the middle of a completion

tests/sim runs the same loops for fifty nodes in virtual time. The layer contract in pyproject.toml says which package may
import which.
"""

import importlib
import warnings
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from p2prl.api.node import Node, attach, runs, start
    from p2prl.api.recipes import make_recipe
    from p2prl.errors import ConfigError, NoDaemon, P2prlError
    from p2prl.founder_code.agents.endpoint import Endpoint
    from p2prl.operations.results import Difference, Evaluation, Export, Successor
    from p2prl.telemetry.report import Finding, Report
    from p2prl.telemetry.status import RunRow, Status

__version__ = "0.11.0"

# The installer leaves packages to be compiled at their first import, and users can't fix what Python then warns of.
warnings.filterwarnings("ignore", category=SyntaxWarning, module=r".*[/\\]site-packages[/\\]")

_EXPORTED = {  # imported at their first use, so that child processes and quick commands don't pay for them
    "p2prl.api.node": ("Node", "attach", "runs", "start"),
    "p2prl.api.recipes": ("make_recipe",),
    "p2prl.errors": ("ConfigError", "NoDaemon", "P2prlError"),
    "p2prl.founder_code.agents.endpoint": ("Endpoint",),
    "p2prl.operations.results": ("Difference", "Evaluation", "Export", "Successor"),
    "p2prl.telemetry.report": ("Finding", "Report"),
    "p2prl.telemetry.status": ("RunRow", "Status"),
}
__all__ = [
    "ConfigError",
    "Difference",
    "Endpoint",
    "Evaluation",
    "Export",
    "Finding",
    "NoDaemon",
    "Node",
    "P2prlError",
    "Report",
    "RunRow",
    "Status",
    "Successor",
    "__version__",
    "attach",
    "make_recipe",
    "runs",
    "start",
]


def __getattr__(name: str) -> object:
    for module, names in _EXPORTED.items():
        if name in names:
            return getattr(importlib.import_module(module), name)
    raise AttributeError(f"module 'p2prl' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})

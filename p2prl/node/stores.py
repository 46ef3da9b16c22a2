"""The objects that hold a node's mutable state, restored from its database at the start."""

import secrets
from dataclasses import dataclass
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.evaluation.loops.cross_check import CrossCheck
from p2prl.evaluation.reward_code import assumed_absolute, is_scored_offline
from p2prl.evaluation.store import EvaluationStore
from p2prl.groups.store import Groups
from p2prl.leadership.store import Leadership
from p2prl.learner.checkpoints import drop_taken_back
from p2prl.node.achievement import Achievement
from p2prl.node.contributors import Contributors
from p2prl.node.storage.curve_migration import migrate_curves
from p2prl.peers.store import Peers
from p2prl.runtime.database import Database
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.versions.restore import restore
from p2prl.versions.store import Versions


@dataclass(frozen=True)
class Stores:
    """The owners of a node's state, and the context that they share."""

    context: NodeContext
    peers: Peers
    versions: Versions  # of the model
    leadership: Leadership  # the election of the learner that runs the optimiser
    groups: Groups  # of rollouts
    evaluation: EvaluationStore
    cross_check: CrossCheck  # learners' checks of each other's versions
    contributors: Contributors  # each node's trained groups over the whole run
    achievement: Achievement  # the score at which this node joined the run


def open_stores(
    context: NodeContext, database: Database, base_path: Path, boot_id: bytes = b"", memory: MemoryFiles | None = None
) -> Stores:
    """Restore the state of earlier runs. Raises StoreError.

    `base_path` has the weights that training starts from. Without `memory`, every version is written to the disk.
    """
    may_call_judge = context.config.reward.network and not is_scored_offline(context.recipe, context.home)
    context.trust.rewards.read(assumed_absolute(context.recipe, context.home), may_call_judge=may_call_judge)
    peers = Peers(context, database, boot_id or secrets.token_bytes(8))
    versions = Versions(context, database, base_path, memory)
    restore(context, versions)
    leadership = Leadership(context, database, peers, versions)
    groups = Groups(context, database, versions)
    migrate_curves(context, database, versions)
    evaluation = EvaluationStore(context, database, versions)
    # Whenever the newest version changes, credit the workers whose groups it was trained on.
    versions.subscribe(
        lambda move: context.trust.trained(move.workers, versions.head.step, move.fork_step if move.is_reset else None)
    )
    versions.subscribe(lambda move: drop_taken_back(context.home.checkpoints, versions) if move.is_reset else None)
    versions.finish_restore()
    if database.notice:
        context.log.defer_notice("store_corrupt", database.notice, "check the disk")
    return Stores(
        context=context,
        peers=peers,
        versions=versions,
        leadership=leadership,
        groups=groups,
        evaluation=evaluation,
        cross_check=CrossCheck(context, database, versions, evaluation),
        contributors=Contributors(context, peers, versions),
        achievement=Achievement(context, leadership, evaluation.results, evaluation.doubt),
    )

"""The owners of a node's state, restored from its home: peers, versions, leadership, groups.

In: a `Here`, the node's database, the weights of version 0. Out: `Parts`, for the daemon, the simulator and the tests.
"""

import secrets
from dataclasses import dataclass
from pathlib import Path

from p2prl.core.context import Here
from p2prl.evaluation.cross_check import SecondOpinion
from p2prl.groups.store import Groups
from p2prl.leadership.state import Leadership
from p2prl.peers.store import Peers
from p2prl.runtime.database import Database
from p2prl.versions.restore import restore
from p2prl.versions.store import Versions


@dataclass(frozen=True)
class Parts:
    here: Here
    peers: Peers
    versions: Versions
    leadership: Leadership
    groups: Groups
    opinions: SecondOpinion


def open_parts(here: Here, database: Database, base_path: Path, boot_id: bytes = b"") -> Parts:
    """Restore the state of earlier runs. Raises StoreError."""
    peers = Peers(here, database, boot_id or secrets.token_bytes(8))
    versions = Versions(here, database, base_path)
    restore(here, versions)
    versions.on_trained = peers.trained
    leadership = Leadership(here, database, peers, versions)
    groups = Groups(here, database, versions)
    if database.notice:
        here.log.found("store_corrupt", database.notice, "check the disk")
    return Parts(here, peers, versions, leadership, groups, SecondOpinion(here, database, versions))

"""Rules of thumb for threads, disk and traffic, which both the plan and the running node use."""

import os
from collections.abc import Mapping

from p2prl.config import NodeConfig

MARGIN_BYTES = 16 * 2**20  # database, logs
VERSIONS = 3  # space for a new version's full weights, a delta and a cumulative delta, which may be as large
DELTA_SHARE = {"full": 0.013, "lora": 0.3}  # a weight delta's size relative to the version's, as measured with SmolLM2


def child_threads(config: NodeConfig) -> int:
    """Return the number of threads for each child that computes."""
    return config.limits.threads or max(1, (os.cpu_count() or 1) // 2)


def min_free_bytes(version_bytes: int) -> int:
    """Return the disk space that must stay free for the next version's files."""
    return MARGIN_BYTES + VERSIONS * version_bytes


def torchrun_world_size(environ: Mapping[str, str] = os.environ) -> int:
    """Return the number of processes that torchrun started with this one; 1 without torchrun."""
    return int(environ.get("WORLD_SIZE", "1")) if "TORCHELASTIC_RUN_ID" in environ else 1

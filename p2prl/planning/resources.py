"""Rules of thumb for threads, disk and traffic, which both the plan and the running node use."""

import os
from collections.abc import Mapping

from p2prl.config import NodeConfig
from p2prl.recipe.rates import LARGE
from p2prl.recipe.sections import AUTO, LearnerSection

MARGIN_BYTES = 16 * 2**20  # database, logs
VERSIONS = 3  # space for a new version's full weights, a delta and a cumulative delta, which may be as large
DELTA_SHARE = {"full": 0.013, "lora": 0.3}  # a weight delta's size relative to the version's, as measured with SmolLM2
MEASURED_RATE = 3e-5  # the learning rate of that measurement in full training
COPY_EVERY_S = 3600.0  # between two full copies of the weights on the disk
MAX_DELTAS = 512  # after which a copy is written sooner; their manifests stay in memory
# Deltas of this many times a version's size bring a copy, which adds an eighth to the writes and shortens crash recovery.
MAX_DELTA_SHARE = 8
MIN_DELTA_SHARE = 0.25  # of a version: so many bytes of deltas may follow a copy, however small the disk's budget is
NUM_UPCOMING = 2  # versions that a leader needs memory for: one that it publishes, and the one that it trains meanwhile
LEADER_STATES = NUM_UPCOMING + 3  # with the newest version, and the last two that were published in full
MEMORY_STATES = 8  # versions in memory, beyond which none is cached for audits
CHECKPOINT_SIZE_RATIO = 6  # a checkpoint's float32 master weights and two moments, against a version's 2-byte weights
CHECKPOINT_VERSIONS = 20  # at least between two checkpoints that are paced by time
CHECKPOINT_S = 600.0  # the same in seconds
DAILY_CHECKPOINT_BYTES = 100 * 10**9  # at this rate, an SSD that is rated for 600 TB lasts 16 years


def child_threads(config: NodeConfig) -> int:
    """Return the number of threads for each child that computes."""
    return config.limits.threads or max(1, (os.cpu_count() or 1) // 2)


def delta_share(learner: LearnerSection, num_parameters: int) -> float:
    """Guess a delta's size relative to its version's. A higher rate changes more weights, and an adapter changes all."""
    is_low = learner.learning_rate == AUTO and num_parameters > LARGE
    rate = learner.cautious_rate if is_low else learner.highest_rate
    return min(DELTA_SHARE["lora"], DELTA_SHARE[learner.training] * max(1.0, rate / MEASURED_RATE))


def min_free_bytes(version_bytes: int) -> int:
    """Return the disk space that must stay free for the next version's files."""
    return MARGIN_BYTES + VERSIONS * version_bytes


def max_delta_bytes(version_bytes: int, budget_bytes: int) -> float:
    """Return how many bytes of deltas may follow a full copy on the disk."""
    return min(max(budget_bytes - version_bytes, MIN_DELTA_SHARE * version_bytes), MAX_DELTA_SHARE * version_bytes)


def checkpoint_interval_s(version_bytes: int) -> float:
    """Return the least time between two checkpoints of a recipe that paces them by time."""
    return max(CHECKPOINT_S, 86400 * CHECKPOINT_SIZE_RATIO * version_bytes / DAILY_CHECKPOINT_BYTES)


def torchrun_world_size(environ: Mapping[str, str] = os.environ) -> int:
    """Return the number of processes that torchrun started with this one; 1 without torchrun."""
    return int(environ.get("WORLD_SIZE", "1")) if "TORCHELASTIC_RUN_ID" in environ else 1

"""Every limit, window and expiry that only a long run reaches, with a value that a simulation reaches within minutes.

`tests/architecture/test_long_run_limits.py` demands that each constant of ten minutes or more is in one of these tables.
Limits on the number of peers, or on a single message, depend on a swarm's size instead; see `bin/bench scale`.
"""

import contextlib
import functools
import importlib
import re
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import p2prl

PACKAGE = Path(p2prl.__file__).parent
MAX_AGE = 8  # A recipe's `learner.max_age` bounds the kept history from below, so it must shrink too.
NIGHT_VERSIONS = 48  # An absence of this many versions is longer than the shrunk history.
SHRUNK = {
    # The chain and its files.
    "versions.sync.follower.MAX_WHOLE": 20,
    "versions.sync.follower.WHOLE_BYTES": 32_000,
    "versions.sync.follower.PRUNE_EVERY": 4,
    "versions.store.SETTLED": 8,
    "versions.store.MILESTONE_EVERY": 32,
    "versions.store.MAX_BESIDE": 48,
    "versions.sync.manifests.MAX_MANIFESTS": 128,
    "versions.sync.manifests.MAX_NEAR": 8,
    "versions.sync.attestation.SIGN_EVERY": 6,
    "versions.sync.attestation.MAX_NEWEST": 8,
    "versions.sync.attestation.MILESTONES_PER_CALL": 2,
    "versions.chain.publish_plan.KEYFRAME_EVERY": 4,
    "versions.chain.recovery.KEYFRAME_WAIT_S": 15.0,
    "planning.resources.COPY_EVERY_S": 60.0,
    "planning.resources.MAX_DELTAS": 8,
    "versions.transfer.recent_uploads.MAX_CONTENTS": 16,
    "versions.transfer.recent_uploads.MAX_IN_A_ROW_S": 120.0,
    "versions.dropped.DAY_S": 120,
    "versions.dropped.KEEP_DAYS": 1,
    "node.notices.branch_notices.EXPIRE_EVERY_S": 30.0,
    # Scores and curves.
    "evaluation.curves.curve_table.MAX_SCORES": 8,
    "evaluation.curves.curve_table.BATCH_ROWS": 16,
    "evaluation.loops.curve_exchange.PAGE_ROWS": 16,
    "evaluation.loops.curve_exchange.MAX_PAUSE_S": 30.0,
    "evaluation.loops.last_score.MAX_PAUSE_S": 30.0,
    "evaluation.loops.cross_check.EXPIRES_S": 120.0,
    "evaluation.loops.judge_check.AGAIN_S": 120.0,
    "evaluation.loops.judge_check.RETRY_S": 60.0,
    "groups.eval_samples.MAX_VERSIONS": 8,
    "node.achievement.LONGEST_GAP_S": 60.0,
    "evaluation.diagnosis.facts.TREND_STEPS": 20,
    # Groups and their workers.
    "groups.table.MAX_TRAINED": 64,
    "groups.table.MAX_SAMPLED": 32,
    "groups.table.MAX_SAMPLE_BYTES": 20_000,
    "groups.store.KNOWN_S": 240.0,
    "groups.store.KEEP_BODIES_S": 120.0,
    "groups.store.MIN_BODIES_BYTES": 200_000,
    "groups.store.MAX_BODIES_BYTES": 200_000,
    "groups.store.MAX_REFUSALS": 64,
    "groups.row_order.STEPS_PER_BLOCK": 16,
    "groups.scoring_schedule.FORGET_S": 120.0,
    "trust.audits.MAX_REMEMBERED": 128,
    "trust.reputation.HALF_LIFE_S": 300.0,
    "node.notices.losses.UNAUDITED_S": 120.0,
    "learner.audit_queue.NOTICE_S": 120.0,
    # Learners and peers.
    "leadership.store.BARRED_S": 120.0,
    "leadership.heirs.RETRIAL_S": 180.0,
    "core.fitness.FORGET_S": 300.0,
    "learner.oversized.NOTICE_S": 120.0,
    "allocation.seats.TRIAL_S": 60.0,
    "allocation.seats.REST_S": 120.0,
    "allocation.shifts.PROBATION_S": 120.0,
    "allocation.timings.MAX_BACKOFF_STEPS": 16,
    "learner.committee.leader.IDLE_S": 90.0,
    "learner.committee.shared_step.SAMPLE_EVERY": 8,
    "leadership.duty.MAX_ASK_S": 120.0,
    "node.resting.FINISH_S": 120.0,
    "peers.card_exchange.TTL_S": 200.0,
    "peers.record_exchange.TTL_S": 200.0,
    "peers.reach.AGAIN_S": 120.0,
    "node.succession.MAX_RETRY_S": 60.0,
}
UNCHANGED = {
    "It only ends a notice.": ("node.succession.NEWS_S",),
    "They end a wait for something that hangs, however long the run is.": (
        "groups.episodes.host.MAX_TURN_S",
        "groups.episodes.remote.MAX_ROUND_S",
        "learner.trainer_client.STEP_TIMEOUT_S",
        "learner.standby.COPY_S",
        "node.notices.contribution.FIRST_VERSION_S",
        "node.startup.hub_download.CONVERT_S",
        "node.startup.hub_download.WITHOUT_PEERS_S",
        "evaluation.diagnosis.signal.STANDSTILL_S",
        "evaluation.diagnosis.signal.START_S",
        "rollout.engine_client.START_TIMEOUT_S",
        "rollout.engine_client.PROBE_TIMEOUT_S",
    ),
    "The simulator lacks these parts: IPFS, real engines, the page, sensors, log files and the database's journal.": (
        "network.meeting.PERIOD_S",
        "network.meeting.AHEAD_S",
        "peers.meeting_loop.REMEMBER_S",
        "rollout.shortage.FIRST_WAIT_S",
        "node.status.control.MAX_HEADS",
        "node.curve.MAX_POINTS",
        "node.contributors.SAVE_EVERY",
        "core.traffic_budget.KEPT_DAYS",
        "node.storage.leftovers.IN_USE_S",
        "telemetry.logs.FILE_BYTES",
        "versions.chain.table.SLACK_BYTES",
        "runtime.database.QUICK_CHECK_BYTES",
    ),
    "A roster that expires is meant to stop its swarm, so no fault of that kind ends by itself.": (
        "peers.roster_exchange.WARN_S",
    ),
}


@functools.cache
def _places(limit: str) -> list[str]:
    """Return a constant's full name, and its names in the modules that import it."""
    module, _, name = f"p2prl.{limit}".rpartition(".")
    imports = re.compile(rf"from {re.escape(module)} import (\([^)]*|.*)\b{name}\b")
    users = [user for user, text in _sources().items() if name in text and imports.search(text)]
    for each in (module, *users):  # Otherwise a later import would keep the shrunk value.
        importlib.import_module(each)
    return [f"{each}.{name}" for each in (module, *users)]


@functools.cache
def _sources() -> dict[str, str]:
    return {
        ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts): path.read_text()
        for path in PACKAGE.rglob("*.py")
    }


@contextlib.contextmanager
def shrunk_limits() -> Iterator[None]:
    values = {place: value for limit, value in SHRUNK.items() for place in _places(limit)}
    with contextlib.ExitStack() as stack:
        for place, value in values.items():
            stack.enter_context(mock.patch(place, value))
        yield

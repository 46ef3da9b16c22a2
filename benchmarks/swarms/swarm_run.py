"""A public swarm that trains a 1.5B model, in the simulator: the nodes' real loops, with modelled compute and links.

The learner has the times that `p2prl plan` assumes for an RTX 4090, and does not generate. Weight files, their pieces and the
transfer's constants in bytes are SMALLER times smaller than real ones, and links carry SMALLER bytes for each of theirs.
Groups take the link of real ones too. Calls and gossip have latency, and take no bandwidth.
"""

import pkgutil
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from statistics import fmean
from unittest import mock

from msgspec.structs import replace

from benchmarks.harness.report import Say
from p2prl.config import StorageSection
from p2prl.planning import machine
from p2prl.planning.resources import DELTA_SHARE
from p2prl.trainer import protocol
from tests.sim.memory_transport import Conditions, Link
from tests.sim.scenarios import Crash, Learning, Pace, Scenario
from tests.sim.swarm import Swarm, play

PARAMETERS = 1.54e9
STATE_BYTES = 2 * PARAMETERS
NUM_GROUPS = 32
GROUP_TOKENS = 8 * 512
GROUP_BYTES = 8 * GROUP_TOKENS  # an id and a log-prob each
SCRIPTED_GROUP_BYTES = 400  # at least
FLOPS = machine.LEARN_SHARE * next(card.flops for card in machine.KNOWN_GPUS if card.name == "RTX 4090")
STEP_S = 6 * PARAMETERS * NUM_GROUPS * GROUP_TOKENS / FLOPS
PUBLISH_S = machine.PUBLISH_S * STATE_BYTES / 1e9
SNAPSHOT_S = machine.SNAPSHOT_S * STATE_BYTES / 1e9
CHECKPOINT_S = machine.CHECKPOINT_BYTES * PARAMETERS / 1e9  # on a disk that writes 1 GB/s
MBIT = 1e6 / 8
STAY_S = 1200.0  # of a worker, on average
AWAY_S = (60.0, 300.0)
WARM_UP = 8  # versions, in which new keys become proven
LIMIT_S = 1e6
SMALLER = 1024
SCALED = {
    "chain.pieces": ("PIECE_BYTES",),
    "transfer.serve": ("SMALL_BYTES", "MIN_ITEM_BYTES", "MAX_ITEM_BYTES"),
    "transfer.transfer": ("SMALL_BYTES", "MIN_ITEM_BYTES", "FIRST_ITEM_BYTES", "MIN_SPEED"),
}


def home_swarm(num_workers: int, supply: float, uplink_mbit: float, seed: int) -> Scenario:
    """Node 0 learns. The others' speeds, uplinks and round trips to it are spread geometrically, and shuffled."""
    source = random.Random(seed)
    workers = range(1, num_workers + 1)

    def spread(low: float, high: float) -> dict[int, float]:
        values = [low * (high / low) ** (place / (num_workers - 1)) for place in range(num_workers)]
        return dict(zip(workers, source.sample(values, num_workers), strict=True))

    speeds = spread(1, 8)
    uplinks = spread(10, 100) | {0: uplink_mbit}
    round_trips_s = spread(0.02, 0.4) | {0: 0.0}
    pace = Pace(
        engine_start_s=30.0,
        load_s=PUBLISH_S,  # to apply a delta and load the result
        step_s=STEP_S,
        publish_s=SNAPSHOT_S,
        encode_s=PUBLISH_S,
        follow_s=CHECKPOINT_S,
        state_bytes=int(STATE_BYTES / SMALLER / 2) * 2,
        delta_bytes=int(DELTA_SHARE["full"] * STATE_BYTES / SMALLER),
    )
    slowest_s = (STEP_S + SNAPSHOT_S) / NUM_GROUPS / supply * sum(speeds.values())
    paces = {node: replace(pace, group_s=slowest_s / speed) for node, speed in speeds.items()}
    return Scenario(
        num_nodes=num_workers + 1,
        duration_s=LIMIT_S,
        seed=seed,
        conditions=Conditions(latency_s=0.0, jitter_s=0.002),
        events=tuple(crash for node in workers for crash in _churn(node, source)),
        pace=pace,
        paces=paces | {0: replace(pace, engine_start_s=LIMIT_S)},
        learning=Learning(
            groups_per_step=NUM_GROUPS,
            max_in_flight=NUM_GROUPS,
            longest_wait_s=120.0,
            committee=1,
            is_dictated=True,
        ),
        num_learners=1,
        links={node: Link(round_trips_s[node] / 2, up=mbit * MBIT, down=100 * MBIT) for node, mbit in uplinks.items()},
        cache_bytes=StorageSection().cache // SMALLER,
        polls_rarely=True,
    )


def _churn(node: int, source: random.Random) -> Iterator[Crash]:
    at = 0.0
    while (at := at + source.expovariate(1 / STAY_S)) < LIMIT_S:
        away_s = source.uniform(*AWAY_S)
        yield Crash(at, node, away_s)
        at += away_s


def on_ideal_network(scenario: Scenario) -> Scenario:
    return replace(scenario, links={}, conditions=Conditions(latency_s=1e-4, jitter_s=0.0))


def measure(scenario: Scenario, num_versions: int, say: Say) -> dict[str, float]:
    """Return rates and shares of the learner's time. A version with a smaller batch counts as that share of a version."""

    async def reach(swarm: Swarm, step: int) -> dict[type, float]:
        versions = swarm.lives[0].stores.versions
        while (before := versions.head.step) < step:
            await swarm.until(lambda: versions.head.step > before, LIMIT_S, 0.1)
            metrics = swarm.chain()[-1].manifest.metrics
            waited = f"waited {metrics['wait_s']:.0f} s, staleness {metrics['age_mean']:.1f}"
            say(f"version {before + 1} of {WARM_UP + num_versions}: {waited}")
        return dict(swarm.lives[0].learner.busy_s)

    async def program(swarm: Swarm) -> dict[str, float]:
        swarm.world.network.stands_for = {"weights": SMALLER, "group": GROUP_BYTES / SCRIPTED_GROUP_BYTES}
        before = await reach(swarm, WARM_UP)
        after = await reach(swarm, WARM_UP + num_versions)
        chain = swarm.chain()
        manifests = [version.manifest for version in chain[WARM_UP:]]
        span_s = chain[-1].at - chain[WARM_UP - 1].at
        shares = {kind: (busy_s - before.get(kind, 0.0)) / span_s for kind, busy_s in after.items()}
        filled = fmean(len(each.group_ids) for each in manifests) / NUM_GROUPS
        return {
            "versions_per_hour": 3600 * num_versions * filled / span_s,
            "busy_share": sum(shares.values()) - shares.get(protocol.Checkpoint, 0.0),  # those run beside a step
            "gradient_share": filled * num_versions * STEP_S / span_s,
            "publishing_share": num_versions * SNAPSHOT_S / span_s,
            "audit_share": shares.get(protocol.Audit, 0.0),
            "checkpoint_share": shares.get(protocol.Checkpoint, 0.0),
            "staleness": fmean(each.metrics["age_mean"] for each in manifests),
            "screened_out_per_version": fmean(len(each.screened_out) for each in manifests),
            "delta_bytes": SMALLER * fmean(each.contents[0].content_bytes for each in manifests),
            "learner_sent_bytes": SMALLER * dict(swarm.places[0].totals().sent).get("weights", 0) / len(chain),
            "warm_up_s": chain[WARM_UP - 1].at,
            "groups_lost": len({each.group for each in swarm.recorder.lost}),
            "departures": sum(fall.at > chain[WARM_UP - 1].at for fall in swarm.recorder.falls),
        }

    with _scaled():
        return play(scenario, program)


@contextmanager
def _scaled() -> Iterator[None]:
    names = [f"p2prl.versions.{module}.{name}" for module, names in SCALED.items() for name in names]
    values = {name: pkgutil.resolve_name(name) // SMALLER for name in names}
    values["p2prl.groups.exchange.SMALL_BYTES"] = 0  # real groups are too large to come with their announcement
    values["tests.sim.memory_transport.FRAME_BYTES"] = 2**18
    values["p2prl.versions.transfer.transfer.ITEM_S"] = 0.5  # fewer events to simulate
    with ExitStack() as stack:
        for name, value in values.items():
            stack.enter_context(mock.patch(name, value))
        yield

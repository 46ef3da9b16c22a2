"""Rounds of a committee of revision 1, in which only `WorkScheduler` runs.

A member starts when the leader has sent the version twice, and uploads one partial gradient at a time.
"""

import heapq
from collections.abc import Mapping

import msgspec

from p2prl.learner.committee.leader import CHECKED_SHARE, SILENT_S
from p2prl.learner.committee.scheduler import WorkScheduler
from p2prl.planning.resources import DELTA_SHARE

LEADER = "00"
GROUP_TOKENS = 6400  # 8 answers of 800 tokens
GROUPS = {bytes([number]) * 32: GROUP_TOKENS for number in range(32)}
SPEEDS = (1.0, 0.46, 0.22, 0.1)
DOWN = 100e6 / 8
WARM_UP = 3  # versions
AGAIN_S = 0.5  # until an idle learner asks again


class Model(msgspec.Struct, frozen=True):
    """`speed` in tokens/s of the fastest learner: prime-rl's 3,690 for 0.6B on an A6000, scaled by size."""

    name: str
    speed: float
    part_bytes: float
    version_bytes: float


MODELS = (
    Model("1.5B", 1440, 1.54e9 * 2 * 0.0047, 4e6),  # the largest part of SmolLM2 in results/thinning.jsonl
    Model("7B LoRA", 388, 0.171 * 81e6, DELTA_SHARE["lora"] * 81e6),  # whole parts, as measured with addition-lora
)


class Lines(msgspec.Struct, frozen=True):
    """Seconds that a member needs to send a part, that the leader needs to receive one, and until members can begin."""

    up_s: float = 0.0
    down_s: float = 0.0
    joins_s: float = 0.0


def race(
    scheduler: WorkScheduler,
    speeds: Mapping[str, float],
    now: float,
    lines: Lines = Lines(),
    dead: Mapping[str, float] | None = None,
) -> float:
    """Run a round with learners of these speeds (tokens/s), and return its end. `dead`: when some of them die."""
    scheduler.begin(GROUPS, {}, now)
    dead, line_at, leader_at = dead or {}, dict.fromkeys(speeds, now), now
    todo: list[tuple[float, str, str, tuple[bytes, ...]]] = sorted(
        [(now + lines.joins_s * (peer != LEADER), "idle", peer, ()) for peer in speeds]
        + [(at + SILENT_S, "missed", peer, ()) for peer, at in dead.items()]
    )
    while not scheduler.is_over:
        now, event, peer, unit = heapq.heappop(todo)
        if event == "missed":
            scheduler.drop(peer)
        elif dead.get(peer, now) < now:
            continue
        elif event == "arrived":
            scheduler.arrive(peer, unit, now)
        elif event == "computed":
            if scheduler.offer(peer, unit, now) and peer != LEADER:
                line_at[LEADER] = max(now, line_at[LEADER]) + lines.down_s
                line_at[peer] = max(max(now, line_at[peer]) + lines.up_s, line_at[LEADER])
            heapq.heappush(todo, (now if peer == LEADER else max(now, line_at[peer]), "arrived", peer, unit))
            heapq.heappush(todo, (now, "idle", peer, ()))
        elif unit := scheduler.ask(peer, now):
            heapq.heappush(todo, (at := now + len(unit) * GROUP_TOKENS / speeds[peer], "computed", peer, unit))
            leader_at = at if peer == LEADER else leader_at
        else:
            heapq.heappush(todo, (now + AGAIN_S, "idle", peer, ()))
    return max(now, leader_at)


def modelled(model: Model, shares: tuple[float, ...], mbit: int, num_versions: int = 16) -> float:
    """Return the versions an hour of learners with these shares of the model's speed."""
    up = mbit * 1e6 / 8
    lines = Lines(model.part_bytes / up, model.part_bytes / DOWN, 2 * model.version_bytes / up)
    speeds = {f"{number:02}": model.speed * share for number, share in enumerate(shares)}
    scheduler, ends = WorkScheduler(LEADER), [0.0]
    for _ in range(WARM_UP + num_versions):
        over = race(scheduler, speeds, ends[-1], lines)
        checked = CHECKED_SHARE * sum(work.num_tokens for work in scheduler.units.values() if work.done_by != LEADER)
        ends.append(over + checked / model.speed)
    return 3600 * num_versions / (ends[-1] - ends[WARM_UP])

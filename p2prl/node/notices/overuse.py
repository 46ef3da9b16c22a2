"""Remember what the owner was told before they joined a swarm, and say so when the node takes far more.

An owner who has set a limit of their own on a resource is not warned about that one.
"""

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from p2prl.core.context import NodeContext
from p2prl.planning.footprint import DAY_S, Footprint, gigabytes
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

EVERY_S = 60.0
FACTOR = 2
SLACK_BYTES = 256 * 10**6  # a smaller excess is not worth a warning


class Use(msgspec.Struct, frozen=True):
    """In bytes; 0 where it is not known."""

    daily_traffic: int = 0
    memory: int = 0  # of RAM
    disk: int = 0


class Told(Use, frozen=True):
    """A worker's figures. `at` is in Unix seconds."""

    daily_disk_growth: int = 0
    at: float = 0.0

    @classmethod
    def of(cls, footprint: Footprint, now: float) -> Told:
        memory = 0 if footprint.is_on_gpu else footprint.memory_bytes
        return cls(footprint.traffic.total, memory, footprint.disk_bytes, footprint.daily_growth_bytes, now)


def remember(home: Home, recipe: Recipe, told: Told) -> None:
    replace_file(home.of(recipe.root_id).told_use, msgspec.json.encode(told))


def recall(home: Home, recipe: Recipe) -> Told:
    """All figures are 0 where the owner was told none, as in a swarm among friends."""
    try:
        return msgspec.json.decode(home.of(recipe.root_id).told_use.read_bytes(), type=Told)
    except OSError, msgspec.MsgspecError:
        return Told()


async def watch(context: NodeContext, measure: Callable[[], Awaitable[Use]]) -> None:
    told = recall(context.home, context.recipe)
    while True:
        await asyncio.sleep(EVERY_S)
        compare(context, told, await measure())


def compare(context: NodeContext, told: Told, used: Use) -> None:
    """A node that the founder made a learner has other needs of memory and disk, which `p2prl plan` shows."""

    def check(name: str, what: str, used_bytes: int, told_bytes: float, is_excused: object, fix: str) -> None:
        code = f"more_{name}_than_told"
        if told_bytes and not is_excused and used_bytes > FACTOR * told_bytes + SLACK_BYTES:
            text = f"this node uses {gigabytes(used_bytes)} of {what}, but you were told about {gigabytes(told_bytes)}"
            context.log.notice(code, text, f"say how much it may use, like: {context.home.command} {fix}")
        else:
            context.log.clear(code)

    config = context.config
    has_limit = context.pause.limits.daily_traffic or context.pause.limits.monthly_traffic
    check("traffic", "traffic a day", used.daily_traffic, told.daily_traffic, has_limit, "limits --daily-traffic 5GB")
    is_excused = context.can_learn or config.rollout.memory
    check("memory", "memory", used.memory, told.memory, is_excused, "run --set rollout.memory=4GB")
    disk_bytes = told.disk + told.daily_disk_growth * max(0.0, context.unix() - told.at) / DAY_S
    is_excused = context.can_learn or "cache" in config.storage.model_fields_set
    check("disk", "disk space", used.disk, disk_bytes, is_excused, "run --set storage.cache=5GB")

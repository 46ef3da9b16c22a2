"""Choose the size, prompts and seeds of batches, and make the records of groups.

In: counters, versions, judged answers. Out: draws, `records.Group`s and their headers.

Invariants: a prompt's index follows from maker, version and counter. A group names exactly the versions that drew its
answers; all answers began under the first one.
"""

import math
from collections.abc import Sequence
from statistics import fmean, stdev

import msgspec
from blake3 import blake3

from p2prl.environments.messages import Judgement
from p2prl.errors import EngineError
from p2prl.groups.difficulty import Difficulty
from p2prl.groups.lottery import draw_key, prompt_index
from p2prl.records import Completion, Group, Prompt, Sampling, Trajectory, Version
from p2prl.rollout.messages import Ready

SHORT_BATCH_S = 0.5
GROUPS_PER_BATCH = 8
BATCHES = 8  # for an engine that works on many requests at once: small ones, so that none waits for the longest answer


class Draw(msgspec.Struct, frozen=True):
    """A group to make: our counter and the prompt that the lottery gives for it. `key`: of `Numbers`; empty: free draws."""

    counter: int
    prompt_index: int
    key: bytes = b""
    num_answers: int = 0  # 0: as many as the caller asks for


class Origin(msgspec.Struct, frozen=True):
    """Fields that all groups of one node share."""

    maker: str
    environment: str
    environment_version: str
    tokenizer_hash: bytes
    sampling: Sampling
    engine: str


def draws_at_once(batch_s: float) -> int:
    """Return how many batches to have in work when one takes the engine `batch_s`.

    With two, the engine never waits for judging, signing and the pipe between batches. Beside a slow batch that wait is
    nothing, and a second one in the queue would only grow old.
    """
    return 2 if batch_s < SHORT_BATCH_S else 1


def in_work(ready: Ready, group_size: int, batch_s: float) -> tuple[int, int]:
    """Return (groups of a batch, batches in work) for such engines."""
    if ready.num_answers == 0:
        return GROUPS_PER_BATCH, ready.num_engines * draws_at_once(batch_s)
    num_groups = max(1, ready.num_answers // group_size)
    size = -(-num_groups // BATCHES)
    return size, ready.num_engines * (-(-num_groups // size) + 1)  # one more waits at the door


def next_batch(
    maker: str, version: Version, counters: Sequence[int], num_prompts: int | None, swarm: bytes = b"",
    difficulty: Difficulty | None = None,
) -> tuple[Draw, ...]:  # fmt: skip
    """Return the draws of these counters; `swarm`: its id, where draws are dictated."""

    def draw(counter: int) -> Draw:
        key = draw_key(swarm, maker, version, counter) if swarm else b""
        if difficulty is None:
            return Draw(counter, prompt_index(maker, version, counter, num_prompts), key)
        index = prompt_index(maker, version, counter, num_prompts, difficulty.tickets)
        return Draw(counter, index, key, difficulty.group_size(index))

    return tuple(map(draw, counters))


def call_seed(maker: str, counter: int) -> int:
    """Return the seed for the batch that begins with `counter`. A maker uses no counter twice, so no seed comes twice."""
    return int.from_bytes(blake3(f"p2prl seed {maker} {counter}".encode()).digest(length=8), "little") >> 1


def make_group(
    origin: Origin,
    draw: Draw,
    prompt: Prompt,
    completions: Sequence[Completion],
    versions: Sequence[Version],
    judgement: Judgement,
    made_at: float,
) -> Group:
    """Return the record of a prompt's answers, whose segments index `versions`. Raises EngineError when parts don't fit."""
    if not judgement.prompt_ok or prompt.index != draw.prompt_index:
        raise EngineError(f"prompt {draw.prompt_index} is not what the environment makes of it; restart the node")
    if not len(completions) == len(judgement.rewards) == len(judgement.details):
        raise EngineError(f"{len(completions)} answers but {len(judgement.rewards)} rewards; restart the node")
    used = sorted({part.version for each in completions for part in each.segments})
    trajectories = tuple(
        Trajectory(_renumbered(completion, used), reward, detail)
        for completion, reward, detail in zip(completions, judgement.rewards, judgement.details, strict=True)
    )
    return Group(
        **msgspec.structs.asdict(origin),
        counter=draw.counter,
        prompt_index=draw.prompt_index,
        prompt_ids=prompt.token_ids,
        versions=tuple(versions[place] for place in used),
        trajectories=trajectories,
        made_at=made_at,
    )


def _renumbered(completion: Completion, used: Sequence[int]) -> Completion:
    """Return the completion with segments that index the versions at the places `used`."""
    segments = tuple(msgspec.structs.replace(part, version=used.index(part.version)) for part in completion.segments)
    return msgspec.structs.replace(completion, segments=segments)


def mean_and_error(rewards: Sequence[Sequence[float]]) -> tuple[float, float]:
    """Return the mean reward over prompts and its standard error, from `rewards[p][a]` of answer `a` to prompt `p`."""
    means = [fmean(of_prompt) for of_prompt in rewards]
    return fmean(means), stdev(means) / math.sqrt(len(means)) if len(means) > 1 else 0.0

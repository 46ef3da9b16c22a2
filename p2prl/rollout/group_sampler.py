"""Sample completions of prompts and score them, for groups, evaluations and `p2prl generate`.

A group's first turns start under the policy version for which its prompt was chosen, and later turns under whichever is
loaded then. Sampled tokens are never re-tokenised. The environment's tokens have log-prob 0 and the version of the
preceding token. A group that spans more than `MAX_VERSIONS` versions is dropped.

Workers can't pick their prompts: the index is derived from the worker, the version and the group's counter (its sequence
number on that worker). A group lists exactly the versions that sampled it, and starts under the first.

A segment is a run of tokens from one version (`drawn`) or from the environment. With verifiable sampling, each token's
random number is derived like the prompt, so that a learner can check the completion.
"""

import contextlib
import copy
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from typing import NamedTuple

import msgspec
from blake3 import blake3

from p2prl.core.ports import EnvironmentPort
from p2prl.core.supervisor import run_all
from p2prl.environments.conversation import turn_lengths
from p2prl.environments.display import too_long_text, trajectories_of
from p2prl.environments.messages import ScoringItem, ScoringResult, TurnItem, scoring_item
from p2prl.environments.protocol import SETS_FROM
from p2prl.errors import EngineError
from p2prl.evaluation.reward_code import score_all
from p2prl.founder_code.episodes import Episodes, EpisodesLost, Outcome, SampledTurn
from p2prl.founder_code.totals import as_scoring_result
from p2prl.groups.episodes.remote import Hosts
from p2prl.groups.prompt_assignment import Numbers, prompt_index, sampling_key
from p2prl.groups.row_order import RowOrder
from p2prl.recipe import Recipe
from p2prl.records import Completion, Group, Prompt, Sampling, Segment, Tokens, Version
from p2prl.rollout.engine import MAX_VERSIONS, Images
from p2prl.rollout.engine_client import EngineClient
from p2prl.rollout.messages import Outdated, Ready
from p2prl.rollout.open_episodes import OpenEpisodes

SHORT_BATCH_S = 0.5
GROUPS_PER_BATCH = 8
# A concurrent engine's capacity is split into this many requests, so that a long completion delays few groups.
BATCHES = 8


class PromptChoice(msgspec.Struct, frozen=True):
    """The prompt assigned to a group. `key` seeds verifiable sampling (`Numbers`), and is empty without it."""

    counter: int
    prompt_index: int
    key: bytes = b""


class Origin(msgspec.Struct, frozen=True):
    """Fields that all groups of one node share."""

    worker: str
    environment: str
    environment_version: str
    tokenizer_hash: bytes
    sampling: Sampling
    engine: str


def requests_at_once(batch_s: float) -> int:
    """Return how many batches to have in flight when one takes the engine `batch_s`.

    With two, the engine never idles during scoring, signing and IPC. For a slow batch that idle time is negligible, and a
    second queued batch would only get stale.
    """
    return 2 if batch_s < SHORT_BATCH_S else 1


def batch_limits(ready: Ready, group_size: int, batch_s: float) -> tuple[int, int]:
    """Return (groups per batch, maximum batches in flight) for the engines that `ready` describes."""
    if ready.num_answers == 0:  # An engine that declares no capacity serves one request at a time.
        return GROUPS_PER_BATCH, ready.num_engines * requests_at_once(batch_s)
    num_groups = max(1, ready.num_answers // group_size)
    size = -(-num_groups // BATCHES)  # The division rounds up.
    return size, ready.num_engines * (-(-num_groups // size) + 1)  # Each engine also has one batch queued.


def next_batch(
    worker: str, version: Version, counters: Sequence[int], num_prompts: int | None, swarm: bytes = b"",
    order: RowOrder | None = None,
) -> tuple[PromptChoice, ...]:  # fmt: skip
    """Return the groups to make for these counters; `swarm`: its id, where sampling is verifiable."""

    def choice(counter: int) -> PromptChoice:
        key = sampling_key(swarm, worker, version, counter) if swarm else b""
        return PromptChoice(counter, prompt_index(worker, version, counter, num_prompts, order), key)

    return tuple(map(choice, counters))


def call_seed(worker: str, counter: int) -> int:
    """Return the seed for the batch that begins with `counter`. A worker uses no counter twice, so no seed comes twice."""
    return int.from_bytes(blake3(f"p2prl seed {worker} {counter}".encode()).digest(length=8), "little") >> 1  # 63 bits


def make_group(
    origin: Origin,
    choice: PromptChoice,
    prompt: Prompt,
    completions: Sequence[Completion],
    versions: Sequence[Version],
    result: ScoringResult,
    made_at: float,
    receipt: bytes = b"",
) -> Group:
    """Return the record of a prompt's completions, whose segments index `versions`. Raises EngineError."""
    if not result.prompt_ok or prompt.index != choice.prompt_index:
        raise EngineError(f"prompt {choice.prompt_index} is not what the environment makes of it; restart the node")
    if not len(completions) == len(result.rewards) == len(result.details):
        raise EngineError(f"{len(completions)} completions but {len(result.rewards)} rewards; restart the node")
    used = sorted({segment.version for sampled in completions for segment in sampled.segments})
    trajectories = trajectories_of([_renumbered(completion, used) for completion in completions], result)
    return Group(
        **msgspec.structs.asdict(origin),
        counter=choice.counter,
        prompt_index=choice.prompt_index,
        prompt_ids=prompt.token_ids,
        versions=tuple(versions[index] for index in used),
        trajectories=trajectories,
        made_at=made_at,
        receipt=receipt,
    )


def _renumbered(completion: Completion, used: Sequence[int]) -> Completion:
    """Return the completion with its version indices replaced by their positions in `used`."""
    segments = tuple(
        msgspec.structs.replace(segment, version=used.index(segment.version)) for segment in completion.segments
    )
    return msgspec.structs.replace(completion, segments=segments)


SEED_STRIDE = 0xD1B54A32D192ED03  # The stride is odd, so that its multiples don't repeat modulo 2**63.
# This returns the prompts for some counters under a version.
Choose = Callable[[Version, Sequence[int]], Sequence[PromptChoice]]


class Rollout:
    """One completion, turn by turn. Its segments index `versions`, which all completions of the prompt share.

    `numbers` is its random stream, positioned at the first token; None unless sampling is verifiable.
    """

    def __init__(
        self, prompt: Prompt, first: Completion, versions: list[Version], numbers: Numbers | None = None
    ) -> None:
        self.prompt = prompt
        self.completion = first
        self.num_turns = 1
        self._versions = versions
        self._numbers = numbers

    @property
    def so_far(self) -> TurnItem:
        return TurnItem(self.prompt.index, self.completion.token_ids, turn_lengths(self.completion.segments))

    @property
    def last_turn(self) -> SampledTurn:
        completion = self.completion
        length = turn_lengths(completion.segments)[-1]
        return SampledTurn(completion.token_ids[-length:], is_cut=completion.finish_reason != "stop")

    @property
    def next_numbers(self) -> tuple[Numbers, ...]:
        """The random stream of the next turn, if sampling is verifiable."""
        if self._numbers is None:
            return ()
        num_sampled = sum(segment.num_tokens for segment in self.completion.segments if segment.drawn)
        return (msgspec.structs.replace(self._numbers, first=num_sampled),)

    def add_environment_reply(self, token_ids: Tokens) -> None:
        """Append tokens that the policy didn't sample."""
        segments = (Segment(self.completion.segments[-1].version, len(token_ids), drawn=False),)
        self._append(Completion(token_ids, bytes(4 * len(token_ids)), segments, ""))  # The log-probs are float32 zeros.

    def add_turn(self, turn: Completion, versions: Sequence[Version]) -> None:
        """Append a further turn, whose segments index `versions`."""
        self.num_turns += 1
        self._append(_in_versions(turn, versions, self._versions))

    def _append(self, more: Completion) -> None:
        before = self.completion
        logprobs = before.logprobs + more.logprobs
        segments = before.segments + more.segments
        self.completion = Completion(before.token_ids + more.token_ids, logprobs, segments, more.finish_reason)


def _in_versions(turn: Completion, own: Sequence[Version], shared: list[Version]) -> Completion:
    """Return a turn whose segments index `shared` instead of `own`. Versions that `shared` lacks are appended to it."""
    shared += [version for version in own if version not in shared]
    segments = tuple(Segment(shared.index(own[segment.version]), segment.num_tokens) for segment in turn.segments)
    return msgspec.structs.replace(turn, segments=segments)


# This replies to the last turn of each rollout. An empty reply ends the completion.
Reply = Callable[[Sequence[Rollout]], Awaitable[Sequence[Tokens]]]


class SampledGroup(NamedTuple):
    """A prompt with its completions."""

    choice: PromptChoice
    prompt: Prompt
    rollouts: list[Rollout]
    versions: list[Version]
    episodes: Episodes | None = None  # Only a recipe with tools has episodes.

    @property
    def outcome(self) -> Outcome | None:
        return self.episodes.outcome if self.episodes else None

    @property
    def receipt(self) -> bytes:
        return self.outcome.receipt if self.outcome else b""

    @property
    def completions(self) -> list[Completion]:
        return [rollout.completion for rollout in self.rollouts]

    @property
    def segments(self) -> list[Segment]:
        return [segment for rollout in self.rollouts for segment in rollout.completion.segments]


class SampledBatch(NamedTuple):
    """Scored groups that were sampled together; the engine worked on them for `wall_s`."""

    groups: list[tuple[SampledGroup, ScoringResult]]
    wall_s: float

    @property
    def num_tokens(self) -> int:
        """Number of tokens that the policy sampled."""
        return sum(segment.num_tokens for group, _ in self.groups for segment in group.segments if segment.drawn)


class Sampler:
    def __init__(
        self,
        engine: EngineClient,
        environment: EnvironmentPort,
        recipe: Recipe,
        on_skip: Callable[[Prompt, str], None] = lambda prompt, why: None,
        on_lost: Callable[[int, str], None] = lambda index, why: None,
    ) -> None:
        """`on_skip` is called with each prompt that is too long for the engine, and an explanation.

        `on_lost` is called likewise with the prompt index of each group whose episodes with tools were lost.
        """
        self._on_lost = on_lost
        self._on_skip = on_skip
        self._engine = engine
        self._environment = environment
        self._recipe = recipe
        self._fixed_step: int | None = None

    def at_step(self, step: int) -> Sampler:
        """Return a sampler whose reward code sees this `trainer_state.global_step`, whichever version is loaded."""
        sampler = copy.copy(self)
        sampler._fixed_step = step
        return sampler

    def _reward_step(self, version: Version) -> int:
        return version.step if self._fixed_step is None else self._fixed_step

    async def sample(
        self, counters: Sequence[int], choose: Choose, num_completions: int, seed: int, hosts: Hosts | None = None
    ) -> AsyncIterator[SampledBatch]:
        """Complete the prompt of each counter, as `choose` names it for the loaded version.

        Prompts that were not begun before another version was loaded are chosen again and come in a further batch.
        Episodes with tools are played here, or at `hosts`, which then draw the prompts. Raises
        P2prlError when the engine or the environment fails.
        """
        version = self._engine.version
        seeds = ((seed + number * SEED_STRIDE) % 2**63 for number in itertools.count())  # No seed comes twice.
        with contextlib.closing(OpenEpisodes(self._environment, hosts, self._on_lost)) as episodes:
            while counters:
                assert version is not None, "load comes before sample"
                choices = choose(version, counters)
                if self._recipe.has_tools and choices[0].prompt_index < SETS_FROM:
                    indices = {choice.counter: choice.prompt_index for choice in choices}
                    counters = await episodes.open(indices, num_completions, self._reward_step(version))
                    if not episodes.by_counter:
                        continue
                    choices = [
                        _as_opened(each, episodes.by_counter[each.counter])
                        for each in choices
                        if each.counter in episodes.by_counter
                    ]
                prompts = await self._prompts(choices, episodes)
                skipped = {
                    each.counter for each, prompt in zip(choices, prompts, strict=True) if not self._fits(prompt)
                }
                if skipped:
                    counters = [counter for counter in counters if counter not in skipped]
                    continue
                # The prompts whose images don't fit into the same message come in a further batch.
                totals = itertools.accumulate(len(prompt.images) for prompt in prompts)
                prompts = prompts[: sum(total <= self._recipe.model.images.per_message for total in totals)]
                choices = choices[: len(prompts)]
                turns, versions, wall_s = await self._first_turns(choices, prompts, num_completions, version, seeds)
                groups = [
                    _begun(choice, prompt, completions, versions, episodes.by_counter.get(choice.counter))
                    for choice, prompt, completions in zip(choices, prompts, turns, strict=True)
                    if completions
                ]
                version = versions[-1]
                begun = {group.choice.counter for group in groups}
                counters = [counter for counter in counters if counter not in begun]
                if groups:
                    yield await self._finish(groups, version, seeds, wall_s)

    async def _first_turns(
        self,
        choices: Sequence[PromptChoice],
        prompts: Sequence[Prompt],
        size: int,
        version: Version,
        seeds: Iterator[int],
    ) -> tuple[Sequence[Sequence[Completion]], Sequence[Version], float]:
        """Sample `size` first turns for each prompt, or none if the weights changed before it was begun.

        Also returns the versions that the turns' segments index, with the loaded one last, and the engine's seconds.
        """
        ids = [prompt.token_ids for prompt in prompts]
        numbers = [Numbers(choice.key) for choice in choices if choice.key]
        sampled = await self._engine.generate(version, ids, size, next(seeds), numbers, await self._images(prompts))
        if isinstance(sampled, Outdated):
            return [()] * len(prompts), (sampled.version,), 0.0
        return sampled.completions, sampled.versions, sampled.wall_s

    async def _images(self, prompts: Sequence[Prompt]) -> list[Images]:
        hashes = [*{name for prompt in prompts for name in prompt.images}]
        if not hashes:
            return []
        by_hash = dict(zip(hashes, await self._environment.pixels(hashes), strict=True))
        return [[by_hash[name] for name in prompt.images] for prompt in prompts]

    async def _prompts(self, choices: Sequence[PromptChoice], episodes: OpenEpisodes) -> Sequence[Prompt]:
        if episodes.by_counter:
            return [episodes.by_counter[choice.counter].transcript.prompt for choice in choices]
        return await self._environment.prompts([choice.prompt_index for choice in choices])

    async def _finish(
        self, groups: list[SampledGroup], version: Version, seeds: Iterator[int], wall_s: float
    ) -> SampledBatch:
        """Sample the turns after the first, which took the engine `wall_s`, and check the groups."""
        if any(group.episodes for group in groups):
            # Each group goes at its own pace, so the engine samples for the others while one waits for its tools.
            streams = [itertools.count(next(seeds) // 2) for _ in groups]
            wall_s += max(
                await run_all(self._play(group, version, own) for group, own in zip(groups, streams, strict=True))
            )
            groups = [group for group in groups if group.outcome]
        else:
            rollouts = [rollout for group in groups for rollout in group.rollouts]
            wall_s += await self._converse(rollouts, self._replies, version, seeds)
        groups = [group for group in groups if len({segment.version for segment in group.segments}) <= MAX_VERSIONS]
        items = tuple(scoring_item(group.prompt, group.completions) for group in groups)
        return SampledBatch(list(zip(groups, await self._environment.score_items(items), strict=True)), wall_s)

    def _fits(self, prompt: Prompt) -> bool:
        """Whether the prompt leaves room for the longest completion, with all its turns."""
        context = self._engine.ready.context
        longest = self._recipe.max_completion_tokens
        if longest >= context:
            raise EngineError(
                f"a completion with all its turns may have {longest} tokens, over the engine's context of {context}; run "
                "a recipe with fewer or shorter turns, or with a lower environment.max_given_tokens"
            )
        if len(prompt.token_ids) + longest > context:
            self._on_skip(prompt, too_long_text(prompt, longest, context))
            return False
        return True

    def reward_items(self, batch: SampledBatch) -> dict[int, ScoringItem]:
        """Return the groups that reward code scores, by their place in the batch."""
        # Indices from SETS_FROM on belong to the extra evaluation sets, which have their own graders.
        return {
            place: scoring_item(group.prompt, group.completions, self._reward_step(group.versions[0]))
            for place, (group, result) in enumerate(batch.groups)
            if self._recipe.has_reward_code
            and group.prompt.index < SETS_FROM
            and result.prompt_ok
            and not result.refused
        }

    async def scored(self, batch: SampledBatch) -> SampledBatch:
        """Return the batch with the rewards of the recipe's reward code, if it has any. Raises ConfigError."""
        groups = list(batch.groups)
        by_place = {place: group.outcome.scores for place, (group, _) in enumerate(groups) if group.outcome}
        items = {place: item for place, item in self.reward_items(batch).items() if place not in by_place}
        by_place.update(zip(items, await score_all(self._environment, [*items.values()]), strict=True))
        for place, scores in by_place.items():
            groups[place] = groups[place][0], as_scoring_result(scores, self._recipe.reward.functions)
        return batch._replace(groups=groups)

    async def _play(self, group: SampledGroup, version: Version, seeds: Iterator[int]) -> float:
        """Play a group's episodes until they end or are lost; return the engine's seconds."""

        async def replies(active: Sequence[Rollout]) -> Sequence[Tokens]:
            assert group.episodes is not None
            try:
                return await group.episodes.reply([rollout.last_turn for rollout in active])
            except EpisodesLost as error:
                self._on_lost(group.prompt.index, str(error))
                return [()] * len(active)

        return await self._converse(group.rollouts, replies, version, seeds)

    async def _replies(self, active: Sequence[Rollout]) -> Sequence[Tokens]:
        """Return the replies of an environment that every node runs itself."""
        max_turns = self._recipe.environment.max_turns
        due = [each for each in active if not each.last_turn.is_cut and each.num_turns < max_turns]
        replies = await self._environment.turns([rollout.so_far for rollout in due]) if due else ()
        by_rollout = dict(zip(due, replies, strict=True))
        return [by_rollout.get(rollout, ()) for rollout in active]

    async def _converse(self, active: Sequence[Rollout], reply: Reply, version: Version, seeds: Iterator[int]) -> float:
        """Sample further turns as long as the environment replies; return the engine's seconds."""
        wall_s = 0.0
        while active:
            answered = [pair for pair in zip(active, await reply(active), strict=True) if pair[1]]
            for rollout, token_ids in answered:
                rollout.add_environment_reply(token_ids)
            active = pending = [rollout for rollout, _ in answered]
            while pending:  # Requests that had not started when the weights changed are sent again.
                ids = [rollout.prompt.token_ids + rollout.completion.token_ids for rollout in pending]
                numbers = [stream for rollout in pending for stream in rollout.next_numbers]
                images = await self._images([rollout.prompt for rollout in pending])
                sampled = await self._engine.generate(version, ids, 1, next(seeds), numbers, images)
                if isinstance(sampled, Outdated):
                    version = sampled.version
                    continue
                for rollout, turns in zip(pending, sampled.completions, strict=True):
                    for turn in turns:
                        rollout.add_turn(turn, sampled.versions)
                pending = [rollout for rollout, turns in zip(pending, sampled.completions, strict=True) if not turns]
                version = sampled.versions[-1]
                wall_s = wall_s + sampled.wall_s
        return wall_s


def _as_opened(choice: PromptChoice, episodes: Episodes) -> PromptChoice:
    return msgspec.structs.replace(choice, prompt_index=episodes.transcript.prompt.index)


def _begun(
    choice: PromptChoice,
    prompt: Prompt,
    turns: Sequence[Completion],
    versions: Sequence[Version],
    episodes: Episodes | None,
) -> SampledGroup:
    shared = list(versions)
    rollouts = [
        Rollout(prompt, turn, shared, Numbers(choice.key, number) if choice.key else None)
        for number, turn in enumerate(turns)
    ]
    return SampledGroup(choice, prompt, rollouts, shared, episodes)

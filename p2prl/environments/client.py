"""The daemon's side of the environment process. The next request restarts a hung or dead process.

If scoring a group crashes the process, its completions are scored one by one, so that only the culprits get 0. After two of
those the rest is not scored; the worker that generated the group does the same, so their rewards agree.
An unscored completion can't be compared with the environment's replies, so its group is refused if it contains any.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import IO, Any

import msgspec

from p2prl.environments.isolation.confinement import environ
from p2prl.environments.messages import (
    DemonstrationRules,
    EncodedDemonstration,
    Opening,
    Preview,
    ReadTurn,
    Ready,
    Reply,
    Request,
    RewardInput,
    ScoringItem,
    ScoringResult,
    ToolResults,
    TurnItem,
    TurnToRead,
    scoring_item_of,
)
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.environments.scorer import MAX_SLOW_COMPLETIONS, group_timeout_s, too_slow, zero_rewards
from p2prl.environments.spec import recipe_spec
from p2prl.recipe import Recipe, data_folders
from p2prl.records import Group, Hash, Pixels, Prompt
from p2prl.runtime.children import Child, ChildDied
from p2prl.runtime.paths import Home

TIMEOUT_S = 60.0
INDEXING_S = 900.0  # The first request for demonstrations reads all test rows.
ITEMS_AT_ONCE = 8  # prompts or turns of one request; each request has the whole timeout


class EnvironmentClient:
    """Prompts and the task's own rewards. `founder_code.environment` adds the rest of `ports.EnvironmentPort`.

    For an outdated recipe, it only decodes stored groups.
    """

    def __init__(self, recipe: Recipe, home: Home, stderr: IO[bytes] | None = None) -> None:
        spec = recipe_spec(recipe, data_folders(home.data_folders(recipe.swarm_id)))
        spec = msgspec.structs.replace(spec, only_decodes=recipe.is_outdated)
        self._spec = spec
        self._eval_completions = recipe.eval.completions
        # The process may still score a group for a task that was cancelled.
        self._patience_s = TIMEOUT_S + group_timeout_s(recipe.sampling.group_size)
        stop = msgspec.json.encode(recipe.sampling.stop).decode()
        options = msgspec.json.encode(recipe.model.tokenizer_options).decode()
        args = (recipe.model.source, str(home.models), msgspec.json.encode(spec).decode(), stop, options)
        module = "p2prl.environments.process"
        self._child = Child(module, args, Reply, environ=environ(home), stderr=stderr)
        self.ready: Ready | None = None
        self._stopped = False
        self._lock = asyncio.Lock()

    @property
    def cpu_s(self) -> float:
        return self._child.cpu_s

    def on_death(self, handler: Callable[[str], None]) -> None:
        """Call `handler(why)` when the process ends and no caller gets a ChildDied for it."""
        self._child.on_death = handler

    async def start(self) -> Ready:
        self._stopped = False
        self.ready = await self._child.start(None)
        assert isinstance(self.ready, Ready)
        return self.ready

    async def stop(self) -> None:
        self._stopped = True
        await self._child.stop()

    async def preview(self, context: int, completion_tokens: int) -> Preview:
        return (await self._request(preview=(context, completion_tokens))).preview

    async def reward_input(self, item: ScoringItem) -> RewardInput:
        (group,) = (await self._request(to_score=(item,))).reward_inputs
        is_spread = item.index >= HELD_OUT_FROM and len(item.completions) <= self._eval_completions
        return msgspec.structs.replace(group, is_padded=not is_spread)

    async def opening_prompt(self, opening: Opening) -> Prompt:
        return (await self._request(openings=(opening,))).prompts[0]

    async def read_turns(self, turns: Sequence[TurnToRead]) -> tuple[ReadTurn, ...]:
        return (await self._request(to_read=tuple(turns))).read

    async def encode_results(self, results: Sequence[ToolResults]) -> tuple[tuple[int, ...], ...]:
        return (await self._request(to_encode=tuple(results))).given

    async def encode_demonstrations(
        self, lines: Sequence[bytes], rules: DemonstrationRules
    ) -> tuple[EncodedDemonstration, ...]:
        reply, _ = await self._timed(INDEXING_S, demonstrations=(tuple(lines), rules))
        return reply.demonstrations

    async def prompts(self, indices: Sequence[int]) -> tuple[Prompt, ...]:
        prompts: list[Prompt] = []
        for batch in _batches(indices):
            try:
                prompts += (await self._request(indices=batch)).prompts
            except ChildDied as error:  # perhaps because of an earlier request, or for lack of memory
                self._report(error)
                prompts += (await self._request(indices=batch)).prompts
        return tuple(prompts)

    async def pixels(self, hashes: Sequence[Hash]) -> tuple[Pixels, ...]:
        """Decode the images of prompts or demonstrations."""
        decoded = {digest: (await self._request(pixels=(digest,))).pixels[0] for digest in dict.fromkeys(hashes)}
        return tuple(decoded[digest] for digest in hashes)

    async def picture(self, name: str) -> bytes:
        """Return the image whose hash begins with `name` as a PNG file."""
        return (await self._request(pictures=(name,))).pictures[0]

    async def prompt_text(self, group: Group) -> str:
        if self._spec.only_decodes:
            return (await self._request(prompt_ids=(group.prompt_ids,))).texts[0]
        return (await self.prompts([group.prompt_index]))[0].text

    async def turns(self, items: Sequence[TurnItem]) -> tuple[tuple[int, ...], ...]:
        """Return the environment's tokens before each next turn; () if the conversation is over, or crashes the process."""
        replies: list[tuple[int, ...]] = []
        for batch in _batches(items):
            try:
                replies += (await self._request(turns=batch)).given
            except ChildDied as error:
                self._report(error)
                replies += [await self._turn_alone(item) for item in batch]
        return tuple(replies)

    async def _turn_alone(self, item: TurnItem) -> tuple[int, ...]:
        try:
            return (await self._request(turns=(item,))).given[0]
        except ChildDied:
            if self._stopped:
                raise
            return ()  # scoring it crashes the process on every node

    async def texts(self, parts: Sequence[tuple[int, ...]]) -> tuple[str, ...]:
        """Decode a completion's alternating policy and environment turns. Policy turns are cut as the grader sees them."""
        return (await self._request(parts=tuple(parts))).texts

    async def references(self, indices: Sequence[int]) -> tuple[str, ...]:
        replies = [await self._request(references=batch) for batch in _batches(indices)]
        return tuple(text for reply in replies for text in reply.texts)

    async def verbatim(self, token_ids: tuple[int, ...]) -> str:
        return (await self._request(verbatim=(token_ids,))).texts[0]

    async def score_groups(self, groups: Sequence[Group]) -> tuple[ScoringResult, ...]:
        return await self.score_items(tuple(map(scoring_item_of, groups)))

    async def score_items(self, items: tuple[ScoringItem, ...]) -> tuple[ScoringResult, ...]:
        """Raises ChildDied if the process can't be started, or a prompt ends it."""
        return tuple([await self._score_item(item) for item in items])  # other callers' requests may come in between

    async def _score_item(self, item: ScoringItem) -> ScoringResult:
        try:
            return (await self._score_timed(item))[0]
        except ChildDied as error:
            self._report(error)
            return await self._one_by_one(item)

    async def _score_timed(self, item: ScoringItem) -> tuple[ScoringResult, float]:
        """Return the result, and the seconds it took without waiting for the process or starting it."""
        reply, seconds = await self._timed(self._patience_s + group_timeout_s(len(item.completions)), groups=(item,))
        return reply.results[0], seconds

    async def _one_by_one(self, item: ScoringItem) -> ScoringResult:
        # Check the prompt alone first. This raises if the prompt itself crashes the process.
        prompt, _ = await self._score_timed(ScoringItem(item.index, item.prompt_ids, ()))
        count = len(item.completions)
        if not prompt.prompt_ok:
            return zero_rewards(count, "the prompt has other tokens", prompt_ok=False)
        results: list[ScoringResult] = []
        num_crashes = 0
        left_s = group_timeout_s(count)
        for index in range(count):
            one = slice(index, index + 1)
            single = ScoringItem(
                index=item.index,
                prompt_ids=item.prompt_ids,
                completions=item.completions[one],
                finishes=item.finishes[one],
                runs=item.runs[one],
            )
            if num_crashes == MAX_SLOW_COMPLETIONS:
                why = f"not graded: {num_crashes} completions of this group ended the environment process"
                result = _unscored(single, why)
            elif left_s <= 0:
                return too_slow(count)
            else:
                try:
                    result, seconds = await self._score_timed(single)
                    left_s -= seconds
                except ChildDied as error:
                    if self._stopped:
                        raise
                    num_crashes += 1
                    result = _unscored(single, f"grading it ended the environment process: {error}")
            if result.refused:  # then the other completions don't matter
                return _refused_group(result, index, count)
            results.append(result)
        return ScoringResult(
            True, tuple(scored.rewards[0] for scored in results), tuple(scored.details[0] for scored in results)
        )

    def _report(self, error: ChildDied) -> None:
        """Report a crash that the caller won't see, because the request is retried. Raises `error` after `stop`."""
        if self._stopped:
            raise error
        self._child.on_death(str(error))

    async def _request(self, **fields: Any) -> Any:
        return (await self._timed(self._patience_s, **fields))[0]

    async def _timed(self, timeout_s: float, **fields: Any) -> tuple[Any, float]:
        """Send one request at a time, so that a death is blamed on the right one. Starts the process if it is dead."""
        async with self._lock:
            if self._stopped:
                raise ChildDied("the environment process was stopped")
            if not self._child.alive:
                await self.start()
            began = asyncio.get_running_loop().time()
            reply = await self._child.request(partial(Request, **fields), timeout_s=timeout_s)
            return reply, asyncio.get_running_loop().time() - began


def _batches[T](items: Sequence[T]) -> list[tuple[T, ...]]:
    return [tuple(items[first : first + ITEMS_AT_ONCE]) for first in range(0, len(items), ITEMS_AT_ONCE)]


def _unscored(single: ScoringItem, why: str) -> ScoringResult:
    """Give 0 to a completion that can't be scored, and refuse it if it has environment tokens, which are then unchecked."""
    if any(len(runs) > 1 for runs in single.runs):  # `runs`: the lengths of its alternating turns
        return zero_rewards(1, f"completion 0: the environment's turns can't be compared: {why}", bad_turns=0)
    return zero_rewards(1, why)


def _refused_group(single: ScoringResult, index: int, count: int) -> ScoringResult:
    """Refuse a group for its completion at `index`, which was scored alone."""
    detail = single.details[0].replace("completion 0:", f"completion {index}:", 1)
    # These fields hold the index of the first completion with a wrong finish reason or wrong environment turns, or -1.
    flaws: dict[str, Any] = {name: index for name in ("bad_finish", "bad_turns") if getattr(single, name) >= 0}
    return zero_rewards(count, detail, too_slow=single.too_slow, **flaws)

"""Lets people read what the model was trained on: sampled groups with their texts.

Learners keep a sample of all groups (`table`), other nodes of their own ones only. A new leader has none from before, so a
node shows the leader's groups and its own together.

A peer that asks gets only ids, and then fetches the groups as a learner does. A group from a peer needs its worker's
signature. Long texts are truncated. Texts are untrusted, so whoever displays them must escape them.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Iterable, Mapping
from itertools import takewhile
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.environments.display import PromptTexts, Reading, TrainedSample, readable
from p2prl.errors import PeerError
from p2prl.groups.eval_samples import MAX_BYTES, Evaluated, paired_groups, read_evaluated, shown_group
from p2prl.groups.exchange import GroupExchange
from p2prl.groups.store import Groups, reward_mean
from p2prl.groups.table import ORDERS, SAMPLE, StoredGroup
from p2prl.leadership.store import Leadership
from p2prl.peers.store import Peers
from p2prl.recipe import Recipe
from p2prl.records import Count, Group, Hash, Name, Wire
from p2prl.runtime import codec
from p2prl.runtime.identity import friendly_name

METHOD = "sample"
EVALUATED = "evaluated"
ASK_S = 5.0  # for the leader's whole reply
SEARCH_S = 5.0
MAX_SEARCHED = 1024  # local groups that a text search covers
MAX_CHARACTERS = 20_000  # of a prompt or a turn
MAX_PAGE_CHARACTERS = 2**21  # roughly, of all texts in one reply


class SampleRequest(Wire, frozen=True):
    """`order` is one of `table.ORDERS`. `step` None means all versions, `worker` "" all peers."""

    order: Name
    step: Count | None
    worker: Name


class SampleReply(Wire, frozen=True):
    ids: Annotated[tuple[Hash, ...], Meta(max_length=SAMPLE)]


class EvaluatedRequest(Wire, frozen=True):
    """Asks for the held-out completions of the evaluated version nearest to `step`."""

    step: Count


def sort_key(order: str, step: int, reward: float) -> tuple[float, int]:
    """Return the key that sorts groups as `table.ORDERS` does."""
    return {"best": -reward, "worst": reward}.get(order, 0.0), -step


class SampleReader:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        leadership: Leadership,
        groups: Groups,
        exchange: GroupExchange | None,
        environment: EnvironmentPort,
    ) -> None:
        self._context = context
        self._peers = peers
        self._leadership = leadership
        self._groups = groups
        self._exchange = exchange
        self._environment = environment
        context.transport.serve(METHOD, self._on_request)
        context.transport.serve_stream(EVALUATED, self._serve_evaluated)

    async def _on_request(self, peer: str, body: bytes) -> bytes:
        return codec.encode(SampleReply(tuple(row.id for row in self._own(codec.decode(body, SampleRequest), SAMPLE))))

    def _own(self, request: SampleRequest, limit: int) -> list[StoredGroup]:
        order = request.order if request.order in ORDERS else "newest"
        rows = self._groups.sample(order, request.step, request.worker, limit)
        return [row for row in rows if row.has_rewards or not self._context.recipe.has_reward_code]

    async def read(self, order: str, step: int | None, peer: str, task: str, limit: int) -> Reading:
        """Return up to `limit` groups: of the peer whose name or id begins with `peer`, with the text `task`."""
        workers = [worker for worker, name in self._names().items() if worker.startswith(peer) or name.startswith(peer)]
        if peer and len(workers) != 1:
            return Reading(note=f"{len(workers) or 'no'} peers have a name or id that begins so. See: p2prl peers")
        request = SampleRequest(order, step, workers[0] if peer else "")
        source = self._context.me
        leader = self._leadership.leader
        note = ""
        fetched: dict[Hash, Group] = {}
        if self._exchange and leader not in ("", source):
            try:
                async with asyncio.timeout(ASK_S):
                    fetched = await self._ask(self._exchange, leader, request, SAMPLE if task else limit)
                    source = leader
            except PeerError, TimeoutError:
                note = "the leader did not answer, so these are groups of this node alone"
        own = self._own(request, MAX_SEARCHED if task else limit)
        keys = {
            group_id: sort_key(order, group.versions[0].step, reward_mean(group)) for group_id, group in fetched.items()
        }
        keys |= {row.id: sort_key(order, row.version.step, row.reward_mean) for row in own}
        ids = sorted(keys, key=lambda group_id: (keys[group_id], group_id))
        groups = filter(None, (fetched.get(group_id) or self._stored(group_id) for group_id in ids))
        until = self._context.now() + SEARCH_S
        in_time = takewhile(lambda _: self._context.now() <= until, groups)
        samples = await matching_samples(self._environment, self._context.recipe, self._names(), in_time, task, limit)
        if task and len(samples) < limit and len(ids) >= SAMPLE and not note:
            note = f"{len(samples)} found among at most {len(ids)} groups; name a version or a peer to search others"
        return Reading(source, note, samples)

    async def compare(self, step: int | None, baseline_step: int, task: str, limit: int) -> Reading:
        """Return pairs of groups: the completions of two evaluated versions to one held-out prompt. None is the newest."""
        baseline, other = [await self._evaluated(target) for target in (baseline_step, 2**53 if step is None else step)]
        return compared(self._context.recipe, (baseline, other), (baseline_step, step), task, limit)

    async def picture(self, name: str) -> bytes:
        return await self._environment.picture(name)

    async def _evaluated(self, step: int) -> Evaluated | None:
        """Return the completions of the version nearest to `step`, of those that this node and the leader have."""
        context = self._context
        leader = self._leadership.leader
        candidates = [await asyncio.to_thread(read_evaluated, context.home.evaluated, step)]
        if leader not in ("", context.me):
            try:
                async with asyncio.timeout(ASK_S / 2):
                    body = codec.encode(EvaluatedRequest(step))
                    items = [
                        item async for item in context.transport.stream(leader, EVALUATED, body, max_bytes=MAX_BYTES)
                    ]
                sent = (codec.decode(item, Evaluated, limit=MAX_BYTES) for item in items[:1])
                candidates += [evaluated for evaluated in sent if evaluated.worker == leader]
            except (PeerError, TimeoutError) as error:
                context.log.debug("the leader sent no evaluated completions", why=str(error)[:200])
        return min(filter(None, candidates), key=lambda evaluated: abs(evaluated.version.step - step), default=None)

    async def _serve_evaluated(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        step = codec.decode(body, EvaluatedRequest).step
        if evaluated := await asyncio.to_thread(read_evaluated, self._context.home.evaluated, step):
            yield codec.encode(evaluated)

    def _names(self) -> dict[str, str]:
        """Return the names of this node and its peers, by id."""
        return {self._context.me: self._context.name} | {peer: info.name for peer, info in self._peers.infos().items()}

    async def _ask(self, exchange: GroupExchange, leader: str, request: SampleRequest, limit: int) -> dict[Hash, Group]:
        """Return the leader's first `limit` groups for a request, by id."""
        reply = codec.decode(await self._context.transport.call(leader, METHOD, codec.encode(request)), SampleReply)
        ids = reply.ids[:limit]
        signed = [self._verify_record(body) async for body in exchange.bodies(leader, ids)] if ids else []
        groups = {
            verified.id: verified.record
            for verified in signed
            if verified.record.versions and verified.record.trajectories
        }
        if not self._context.recipe.has_reward_code:
            return groups
        records = await exchange.rewards.fetch(leader, tuple(groups))
        return {
            group_id: self._groups.rewarded(group_id, groups[group_id], record) for group_id, record in records.items()
        }

    def _stored(self, group_id: Hash) -> Group | None:
        body = self._groups.body(group_id)
        return self._groups.rewarded(group_id, self._verify_record(body).record) if body else None

    def _verify_record(self, body: bytes) -> codec.SignedRecord[Group]:
        return codec.verify_record(body, Group, self._context.swarm, owner=lambda group: group.worker)


async def matching_samples(
    environment: PromptTexts, recipe: Recipe, names: Mapping[str, str], groups: Iterable[Group], task: str, limit: int
) -> tuple[TrainedSample, ...]:
    """Decode groups to text, and return the first `limit` that contain `task`. An empty `task` matches all."""
    samples = []
    for group in groups:
        if len(samples) == limit:
            break
        max_characters = min(MAX_CHARACTERS, MAX_PAGE_CHARACTERS // (limit * len(group.trajectories)))
        shown = readable(await shown_group(environment, group, max_characters), recipe)
        texts = [group.environment, shown.prompt, *(completion.detail for completion in shown.answers)]
        texts += [turn.text for completion in shown.answers for turn in completion.turns]
        texts += [completion.readable_text for completion in shown.answers]
        if task and not any(task.casefold() in text.casefold() for text in texts):
            continue
        version = group.versions[0]
        name = names.get(group.worker) or friendly_name(group.worker)
        at = group.made_at if math.isfinite(group.made_at) else 0.0
        samples.append(TrainedSample(str(version), version.step, group.worker, name, at, reward_mean(group), shown))
    return tuple(samples)


def compared(
    recipe: Recipe,
    found: tuple[Evaluated | None, Evaluated | None],
    asked: tuple[int, int | None],
    task: str,
    limit: int,
) -> Reading:
    """Pair the completions of the two versions that were found for the steps that were asked for."""
    baseline, other = found
    if baseline is None or other is None or baseline.version == other.version:
        return Reading(note="only evaluated versions can be compared, and no two of them are near these numbers")
    is_exact = asked[0] == baseline.version.step and asked[1] in (None, other.version.step)
    note = "" if is_exact else "these are the nearest versions that were evaluated"
    return Reading(other.worker, note, tuple(paired_groups(recipe, baseline, other, task)[: 2 * limit]))

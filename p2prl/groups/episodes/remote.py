"""A worker's side of hosted episodes. It handles only tokens.

A host's records are checked as admission will check the group, so that a faulty host can't get its worker blamed.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from p2prl.core.context import NodeContext
from p2prl.environments.conversation import TurnRules
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.errors import BadRecord, OverQuota, PeerError, Truncated, Unreachable
from p2prl.founder_code.episodes import Episodes, EpisodesLost, HostBusy, Outcome, SampledTurn, Transcript
from p2prl.groups import rewards
from p2prl.groups.episodes.backoff import Backoff
from p2prl.groups.episodes.host import SILENCE_S, EpisodeHost
from p2prl.groups.episodes.records import METHOD, PART_BYTES, RoundReply, RoundRequest, RoundTurns, digest_of, scores_of
from p2prl.leadership.store import Leadership
from p2prl.records import MAX_RECEIPT_BYTES, HostedRound, Tokens
from p2prl.runtime import codec

CALL_TIMEOUT_S = 10.0
ATTEMPTS = 3
RETRY_S = 1.0
MAX_ROUND_S = 900.0  # for a host that says that it is still at work
MAX_CALLS = 24  # at once; a peer serves 32
NOTICE = "no_host"
NOTICE_AFTER_S = 120.0
LOST_NOTICE = "episodes_lost"
Send = Callable[[RoundRequest], Awaitable[RoundReply]]


class Hosts:
    """Opens this node's episodes: here if it is a learner, and else at the leader or, failing that, the standby.

    It leaves a host alone for a while that loses one group after another, since sampling for that host is in vain.
    """

    def __init__(self, context: NodeContext, leadership: Leadership, own: EpisodeHost, vocab_size: int | None) -> None:
        self._context = context
        self._leadership = leadership
        self._own = own
        self._vocab_size = vocab_size or 2**31
        self._slots = asyncio.Semaphore(MAX_CALLS)
        self._backoff = Backoff()
        self._failing_since: float | None = None
        self._gave_up_at: dict[str, float] = {}  # by host

    async def open(self, counter: int) -> Episodes:
        """Raises HostBusy, or EpisodesLost while this node is paused."""
        context = self._context
        if context.pause.reason:
            raise EpisodesLost("this node is paused")
        leader = self._leadership.leader
        hosts = [context.me] if context.can_learn else [leader, *self._leadership.validators() - {leader}]
        why = "no learner leads"
        for host in filter(None, hosts):
            if self._backoff.is_paused(host, context.now()):
                why = "its last episodes were lost"
                continue
            on_end = partial(self._on_end, host, context.now())
            episodes = RemoteEpisodes(context, host, counter, partial(self._send, host), self._vocab_size, on_end)
            try:
                await episodes.open()
            except EpisodesLost as error:
                why = str(error)
            else:
                self._failing_since = None
                context.log.clear(NOTICE)
                return episodes
        self._failing_since = self._failing_since or context.now()
        if context.now() - self._failing_since > NOTICE_AFTER_S:
            fix = "this node keeps trying; if it lasts, tell the swarm's founder"
            context.log.notice(NOTICE, f"no learner runs the tools for this node: {why}", fix)
        raise HostBusy(why)

    def _on_end(self, host: str, opened_at: float, why_lost: str) -> None:
        log = self._context.log
        if not why_lost:
            self._backoff.finished(host)
            log.clear(LOST_NOTICE)
        elif self._backoff.lost(host, opened_at, self._context.now()):
            fix = "this node samples less for that learner, and tries another; if it lasts, tell the swarm's founder"
            log.notice(LOST_NOTICE, f"this node's episodes are lost again and again: {why_lost}", fix)

    async def _send(self, host: str, request: RoundRequest) -> RoundReply:
        """Raises PeerError. When one call gives up on a host, so do those that wait for a slot."""
        context = self._context
        body = codec.encode(request)
        if host == context.me:
            return codec.decode(await self._own.serve(host, body), RoundReply)
        asked_at = context.now()
        async with self._slots:
            for _ in range(ATTEMPTS):
                if self._gave_up_at.get(host, asked_at) > asked_at:
                    break
                with contextlib.suppress(Unreachable, Truncated, OverQuota):
                    reply = await context.transport.call(host, METHOD, body, timeout_s=CALL_TIMEOUT_S)
                    return codec.decode(reply, RoundReply)
                await asyncio.sleep(RETRY_S)
            else:
                self._gave_up_at = {host: context.now()}
        raise Unreachable("the host does not answer", peer=host)


class RemoteEpisodes:
    """Implements `Episodes` at a host. `open` comes first. `on_end` gets why they were lost, or "" at their end."""

    transcript: Transcript

    def __init__(
        self, context: NodeContext, host: str, counter: int, send: Send, vocab_size: int, on_end: Callable[[str], None]
    ) -> None:
        self.outcome: Outcome | None = None
        self._context = context
        self._host = host
        self._counter = counter
        self._send = send
        self._on_end = on_end
        self._vocab_size = vocab_size
        self._round = 0
        self._keeping_alive: asyncio.Task | None = None

    async def open(self) -> None:
        recipe = self._context.recipe
        record, _ = await self._play(b"")
        prompt = record.prompt
        if not (
            prompt
            and prompt.index < HELD_OUT_FROM
            and self._is_readable(prompt.token_ids)
            and record.size == recipe.sampling.group_size
        ):
            raise self._lost(BadRecord("the host sent an invalid prompt"))
        rules = TurnRules(recipe.environment.max_turns, recipe.environment.max_given_tokens)
        self.transcript = Transcript(prompt, record.size, rules)
        self._keeping_alive = asyncio.create_task(self._keep_alive(), name="keep episodes open")

    async def reply(self, turns: Sequence[SampledTurn]) -> tuple[Tokens, ...]:
        try:
            replies = await self._reply(turns)
        except EpisodesLost as error:
            self._on_end(str(error))
            raise
        if self.outcome is not None:
            self._on_end("")
        return replies

    async def _reply(self, turns: Sequence[SampledTurn]) -> tuple[Tokens, ...]:
        transcript = self.transcript
        transcript.add_turns(turns)
        self._round += 1
        record, signed = await self._play(codec.encode(RoundTurns(tuple(turns))))
        given = [(number, reply) for number, reply in zip(transcript.active, record.replies, strict=False) if reply]
        are_allowed = all(transcript.may_go_on(number, reply) and self._is_readable(reply) for number, reply in given)
        if len(record.replies) != len(turns) or not are_allowed:
            raise self._lost(BadRecord("the host sent replies that the recipe does not allow"))
        transcript.add_replies(record.replies)
        if record.digest != digest_of(self._context.me, self._counter, transcript.item):
            raise self._lost(BadRecord("the host answered other turns"))
        if not transcript.active:
            shape = len(transcript.parts), len(self._context.recipe.reward.functions)
            if record.rewards is None or not rewards.fits(record.rewards, *shape) or len(signed) > MAX_RECEIPT_BYTES:
                raise self._lost(BadRecord("the host sent rewards that don't fit their group"))
            self.outcome = Outcome(scores_of(record), record.num_calls, record.num_failed_calls, signed, record.endings)
            self.close()
        return record.replies

    def close(self) -> None:
        if self._keeping_alive is not None:
            self._keeping_alive.cancel()

    def _is_readable(self, token_ids: Tokens) -> bool:
        return bool(token_ids) and max(token_ids) < self._vocab_size

    def _lost(self, error: PeerError) -> EpisodesLost:
        self._context.log.blame(error, self._host)
        return EpisodesLost(str(error))

    async def _play(self, turns: bytes) -> tuple[HostedRound, bytes]:
        """Return the host's record of this round, also in its signed form."""
        try:
            async with asyncio.timeout(MAX_ROUND_S):
                signed = await self._exchange(turns)
            verified = codec.verify_record(signed, HostedRound, self._context.swarm, owner=lambda record: self._host)
        except TimeoutError:
            raise EpisodesLost(f"the host took over {MAX_ROUND_S:g} s for one turn") from None
        except PeerError as error:
            error.peer = self._host  # it may have passed on another's record
            raise self._lost(error) from None
        return verified.record, signed

    async def _exchange(self, turns: bytes) -> bytes:
        now = self._context.now
        received = b""
        offset = 0
        while True:
            part = turns[offset : offset + PART_BYTES]
            asked_at = now()
            reply = await self._send(RoundRequest(self._counter, self._round, len(turns), offset, part, len(received)))
            if reply.error:
                raise EpisodesLost(reply.error[:200])
            offset += len(part)
            received += reply.part
            if reply.part and len(received) >= min(reply.size, codec.limit_of(HostedRound)):
                return received
            if offset == len(turns) and not reply.part:
                await asyncio.sleep(asked_at + RETRY_S - now())

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(SILENCE_S / 3)
            with contextlib.suppress(PeerError):
                await self._send(RoundRequest(self._counter, self._round, keeps_alive=True))

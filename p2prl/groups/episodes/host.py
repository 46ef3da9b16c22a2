"""Host workers' episodes on a learner.

Each round is played once: a repeated request gets the first answer, whatever turns it carries. The prompt and the seed are
drawn in secret at each opening, so a worker that starts over, here or at another host, has learnt nothing about its new task.

One worker may have half of the `reward.episodes` open episodes, and all newcomers together a quarter.
"""

import asyncio
import itertools
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.core.supervisor import end_tasks
from p2prl.environments.display import cut_middle
from p2prl.errors import BadRecord, P2prlError, TooLarge
from p2prl.founder_code.episodes import Episodes, EpisodesLost, HostBusy, ProcessLost, SampledTurn, ToolsCrashed
from p2prl.groups.episodes.records import METHOD, PART_BYTES, RoundReply, RoundRequest, RoundTurns, digest_of
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.groups.store import Groups
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.records import HostedRound, Rewards, Version
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict

SILENCE_S = 60.0  # after which a worker has left
MAX_TURN_S = 3600.0  # for a worker that stays in touch, but sends no turn
REST_S = 300.0  # for a stranger whose calls ended a process: it may then have one open group
SWEEP_S = 5.0
HOLD_S = 2.0  # how long a call waits for its round; the worker then asks again
MAX_HELD = 128  # calls, so that slow tools leave half of the transport's slots to leases and votes
MAX_ENDED = 1024  # groups whose last answer is kept for a repeated request
MAX_PROMPT_CHARACTERS = 4000
NOTICE = "tools_failed"
NOTICE_S = 120.0
NO_TURNS = "no_turns"
NO_TURNS_S = 120.0  # in which workers keep abandoning groups, and none sends a turn
Key = tuple[str, int]  # a worker and its group's counter


@dataclass
class _Session:
    account: str  # keys of one network may share it
    is_new: bool
    heard_at: float
    answered_at: float
    round: int = 0
    episodes: Episodes | None = None
    playing: asyncio.Task | None = None
    upload: bytearray = field(default_factory=bytearray)  # of the next round
    answer: bytes = b""
    error: str = ""


class EpisodeHost:
    def __init__(
        self,
        context: NodeContext,
        groups: Groups,
        environment: EnvironmentPort,
        head: Callable[[], Version],
        vocab_size: int | None,
    ) -> None:
        self._context = context
        self._groups = groups
        self._environment = environment
        self._head = head
        self._vocab_size = vocab_size or 2**31
        self._open: dict[Key, _Session] = {}
        self._order_secret = context.identity.sign(b"p2prl rows 1\0" + codec.encode(context.unix())).hex()
        self._resets = itertools.count()
        self._ended = BoundedDict[Key, _Session](MAX_ENDED)
        self._rests_until: dict[str, float] = {}  # by account
        self._num_held = 0
        self._failed_at = 0.0
        self._abandoned_since: float | None = None
        context.transport.serve(METHOD, self.serve)

    @property
    def num_open(self) -> int:
        return len(self._open)

    async def run(self) -> None:
        """End the episodes of workers that have left."""
        try:
            while True:
                await asyncio.sleep(SWEEP_S)
                now = self._context.now()
                for key, session in list(self._open.items()):
                    has_left = now - session.heard_at > SILENCE_S or now - session.answered_at > MAX_TURN_S
                    if has_left and session.playing is None:
                        self._end(key, "the worker was silent for too long")
                        self._note_abandoned(session)
                self._rests_until = {account: until for account, until in self._rests_until.items() if until > now}
                if now - self._failed_at > NOTICE_S:
                    self._context.log.clear(NOTICE)
        finally:
            await end_tasks([session.playing for session in self._open.values() if session.playing])

    async def serve(self, worker: str, body: bytes) -> bytes:
        return codec.encode(await self._reply(worker, codec.decode(body, RoundRequest)))

    async def _reply(self, worker: str, request: RoundRequest) -> RoundReply:
        key = worker, request.counter
        session = self._open.get(key) or self._ended.get(key)
        if session is None:
            if request.round or request.keeps_alive:
                return RoundReply(error="the host no longer has these episodes")
            now = self._context.now()
            is_new = self._context.trust.standing(worker).is_new
            session = _Session(self._context.trust.limit_key(worker), is_new, heard_at=now, answered_at=now)
            if refusal := self._refusal(worker, session):
                return RoundReply(error=refusal)
            self._open[key] = session
            self._play(key, self._reset(key))
        session.heard_at = self._context.now()
        if request.keeps_alive:
            return RoundReply()
        if request.round == session.round + 1 and key in self._open and session.playing is None:
            if (turns := self._receive(session, request)) is None:
                return RoundReply()
            session.round += 1
            self._abandoned_since = None
            self._context.log.clear(NO_TURNS)
            self._play(key, self._step(key, turns))
        await self._hold(session)
        if session.error and not session.round:  # no turn was played, so the counter may be used again
            self._ended.pop(key, None)
        if session.error or request.round != session.round:
            return RoundReply(error=session.error or "that round is not the current one")
        return RoundReply(len(session.answer), session.answer[request.received : request.received + PART_BYTES])

    def _refusal(self, worker: str, session: _Session) -> str:
        """Return why no further group is opened. A worker may have half of the room, and all new keys a quarter."""
        context = self._context
        if not context.can_learn or context.pause.reason or context.trust.standing(worker).is_quarantined:
            return "this node hosts no episodes for that worker now"
        room = max(1, context.config.reward.episodes // context.recipe.sampling.group_size)
        new_room = max(1, room // NEWCOMER_ONE_IN)
        own_room = 1 if session.account in self._rests_until else max(1, new_room // 4 if session.is_new else room // 2)
        is_full = (
            len(self._open) >= room
            or sum(other.account == session.account for other in self._open.values()) >= own_room
            or (session.is_new and sum(other.is_new for other in self._open.values()) >= new_room)
        )
        return "the host has no room for more episodes (its setting reward.episodes)" if is_full else ""

    def _receive(self, session: _Session, request: RoundRequest) -> tuple[SampledTurn, ...] | None:
        """Take a part of the next round, and return its turns once they are complete. Raises PeerError."""
        assert session.episodes is not None
        num_active = len(session.episodes.transcript.active)
        longest = self._context.recipe.sampling.max_new_tokens
        if request.size > num_active * (5 * longest + 64):  # msgpack takes up to five bytes for a token
            raise TooLarge("sent turns that are longer than the recipe allows")
        if request.offset == len(session.upload):
            session.upload += request.part
        if len(session.upload) < request.size:
            return None
        data = bytes(session.upload)
        session.upload.clear()
        turns = codec.decode(data, RoundTurns, limit=request.size).turns
        are_valid = all(0 < len(turn.token_ids) <= longest and max(turn.token_ids) < self._vocab_size for turn in turns)
        if len(turns) != num_active or not are_valid:
            raise BadRecord("sent turns that don't fit their episodes")
        return turns

    async def _hold(self, session: _Session) -> None:
        if session.playing is None or self._num_held >= MAX_HELD:
            return
        self._num_held += 1
        try:
            await asyncio.wait([session.playing], timeout=HOLD_S)
        finally:
            self._num_held -= 1

    def _play(self, key: Key, work: Coroutine[None, None, HostedRound]) -> None:
        """Play a round in a task of its own, which a broken connection does not cancel."""
        session = self._open[key]
        session.answer = b""
        session.playing = asyncio.create_task(work, name="play a round")
        session.playing.add_done_callback(lambda task: self._played(key, task))

    def _played(self, key: Key, task: asyncio.Task[HostedRound]) -> None:
        session = self._open[key]
        session.playing = None
        session.answered_at = self._context.now()
        try:
            record = task.result()
        except asyncio.CancelledError:
            self._end(key, "the host has stopped")
        except P2prlError as error:
            if isinstance(error, ToolsCrashed) and self._context.trust.standing(key[0]).is_stranger:
                self._rests_until[session.account] = self._context.now() + REST_S
            if self._is_own_failure(session, error):
                self._context.fitness.failed("host episodes", str(error))
            self._report(f"episodes were lost: {error}")
            self._end(key, "the tools failed at the host, whose status says why")
        except Exception as error:  # noqa: BLE001  (a bug must not leave the worker polling)
            self._report(f"episodes were lost to an unexpected error: {error!r}"[:500])
            self._end(key, "the host failed, and its status says why")
        else:
            session.answer = self._context.sign_record(record)
            if record.rewards is not None:
                self._context.fitness.worked("host episodes")
                self._end(key)

    def _is_own_failure(self, session: _Session, error: P2prlError) -> bool:
        """Keys cost nothing, so a new one must not unseat a leader, not even by ending or crowding out others' episodes."""
        is_full = isinstance(error, HostBusy) and any(other.episodes for other in self._open.values())
        return not (session.is_new or is_full or isinstance(error, ProcessLost))

    async def _reset(self, key: Key) -> HostedRound:
        context = self._context
        ready = self._environment.ready
        assert ready is not None
        secret = codec.content_hash(context.identity.sign(b"p2prl episodes 1\0" + codec.encode((key, context.unix()))))
        seed = int.from_bytes(secret[:7], "little")
        head = self._head()
        if (order := self._groups.prompts.row_order(head)) is None:
            index = prompt_index(key[0], head, seed, ready.num_prompts)
        else:  # the host goes through the rows as one worker, in an order that only it knows
            index = order.row(self._order_secret, next(self._resets))
        episodes = await self._environment.open_episodes(index, context.recipe.sampling.group_size, seed, head.step)
        self._open[key].episodes = episodes
        transcript = episodes.transcript
        prompt = replace(transcript.prompt, text=cut_middle(transcript.prompt.text, MAX_PROMPT_CHARACTERS))
        return HostedRound(digest_of(*key, transcript.item), prompt=prompt, size=len(transcript.parts))

    async def _step(self, key: Key, turns: tuple[SampledTurn, ...]) -> HostedRound:
        episodes = self._open[key].episodes
        assert episodes is not None
        replies = await episodes.reply(turns)
        digest = digest_of(*key, episodes.transcript.item)
        if episodes.outcome is None:
            return HostedRound(digest, replies=replies)
        scores = episodes.outcome.scores
        measures = self._context.measures
        measures.failed_call = episodes.outcome.failure or measures.failed_call
        if scores.is_unscored and scores.failure:
            raise EpisodesLost(scores.failure)
        if scores.warning:
            self._report(scores.warning)
        return HostedRound(
            digest,
            replies=replies,
            rewards=Rewards(group_id=digest, totals=scores.totals, values=scores.values, errors=scores.errors),
            num_calls=episodes.outcome.num_calls,
            num_failed_calls=episodes.outcome.num_failed_calls,
            prompt_text=cut_middle(episodes.transcript.prompt.text, MAX_PROMPT_CHARACTERS),
            endings=episodes.outcome.endings,
        )

    def _end(self, key: Key, error: str = "") -> None:
        session = self._ended[key] = self._open.pop(key)
        session.error = error
        session.upload.clear()
        if error:
            session.answer = b""
        if session.episodes is not None:
            session.episodes.close()
            session.episodes = None

    def _note_abandoned(self, session: _Session) -> None:
        """A worker whose context is too short for a group leaves it without a word."""
        if session.round:
            return
        now = self._context.now()
        self._abandoned_since = self._abandoned_since or now
        if now - self._abandoned_since >= NO_TURNS_S:
            needed = self._context.recipe.max_completion_tokens
            self._context.log.notice(
                NO_TURNS,
                "no worker can run this recipe: they open episodes, but sample no turn",
                f"see a worker's status. Its context must hold a prompt and {needed} more tokens; for fewer, lower "
                "environment.max_turns, sampling.max_new_tokens or environment.max_given_tokens",
            )

    def _report(self, problem: str) -> None:
        self._failed_at = self._context.now()
        fix = "p2prl generate RECIPE plays episodes without a swarm; what the tools print is in children.log"
        self._context.log.notice(NOTICE, problem, fix)

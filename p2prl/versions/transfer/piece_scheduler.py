"""Decide which pieces of a file to request from which peer: the rarest first, and late ones from a second peer. Pure.

A verified piece is never requested again; a piece is requested from a second (or third) peer only when the
earlier ones would take much longer. A peer that fails or refuses is left alone for a while, longer each time; a slow one
serves only what no other has; one that served a wrong piece is never asked again.

Each stream carries a small share of what is missing, so that all peers finish together. Its pieces are drawn at random
among equally rare ones, so that downloading peers get different pieces to exchange.
"""

import random
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import islice

import msgspec

from p2prl.records import Content
from p2prl.runtime.backoff import backoff_s
from p2prl.versions.chain.pieces import piece_bytes, piece_size_of
from p2prl.versions.transfer.messages import MAX_NAMED, MAX_REQUESTED

MAX_HOLDERS = 1024
NUM_HOLDERS = 12  # no more peers are asked once so many holders are known
MAX_STREAMS = 8
STREAMS_PER_PEER = 2
STREAMS_PER_PIECE = 3
REFRESH_S = 0.5  # until a peer that lacks pieces is asked again what it has
SILENT_S = 1.5  # without a reply or progress, until others are tried
STALLED_S = 30.0  # without progress, until a stream is given up
FAILURE_PAUSE_S = 0.5  # backoff, doubled with each consecutive failure
MAX_FAILURE_PAUSE_S = 30.0
REFUSAL_PAUSE_S = 0.2  # the least backoff after a refusal; it grows with how long the peer has been refusing
MAX_REFUSAL_PAUSE_S = 1.0
MAX_FAILURES = 3  # consecutive failures until a peer counts as slow
MAX_LATE = 2  # the same for pieces that other peers delivered first
LATE_FACTOR = 1.5  # a piece is late if it needs this multiple of the usual time, plus LATE_S
LATE_S = 0.3
PAUSE_FACTOR = 3  # a stream that has paused for a time is expected to pause for so many times longer
PATIENCE_S = 4.0  # without progress from any peer; below `follower.STALLED_S`, so that another path is tried
REFUSED_PATIENCE_S = 120.0  # the same while peers refuse, as they may serve us later
STARVING_S = 60.0  # without a piece


class Ask(msgspec.Struct, frozen=True):
    peer: str  # to ask which pieces it has


class Start(msgspec.Struct, frozen=True):
    stream: int
    peer: str
    indexes: tuple[int, ...]
    without: tuple[str, ...]  # peers that can't provide these pieces


class Stop(msgspec.Struct, frozen=True):
    stream: int


class Holder(msgspec.Struct):
    """A peer that may have pieces, with its failures and backoff."""

    peer: str
    have: frozenset[int] = frozenset()
    has_answered: bool = False
    asked_at: float | None = None  # while its reply is awaited
    ask_at: float = 0.0
    paused_until: float = 0.0
    num_failures: int = 0  # in a row
    refuses_since: float | None = None
    num_late: int = 0
    is_corrupt: bool = False


class PieceStream(msgspec.Struct):
    peer: str
    expected: set[int]  # pieces still to come, including the current one
    began: float  # when the current piece started
    moved: float  # when it last made progress
    current: int | None = None
    num_bytes: int = 0  # of the current piece
    num_delivered: int = 0
    num_refused: int = 0


class PieceScheduler:
    """One download. The caller reports events, then does what `decide` returns."""

    def __init__(self, content: Content, have: Iterable[int], me: str, now: float, rng: random.Random) -> None:
        self._content = content
        self._me = me
        self._missing = set(range(len(content.pieces))) - set(have)  # neither verified nor being verified
        self._verifying: set[int] = set()
        self.holders: dict[str, Holder] = {}
        self._streams: dict[int, PieceStream] = {}
        self._num_started = 0
        self._progress_at = self._last_piece_at = now  # when we last made progress, and got the last piece
        self._stops: list[Stop] = []
        self._random = rng
        self._speed = 0.0  # bytes a second of a usual stream; 0 while no piece has come
        self.min_speed = 0.0  # bytes a second, below which a stream does not count as making progress
        self.patience_s = PATIENCE_S  # once all peers have answered that they have nothing

    @property
    def is_done(self) -> bool:
        return not self._missing and not self._verifying

    @property
    def num_senders(self) -> int:
        return len({stream.peer for stream in self._streams.values()})

    def offer(self, peers: Iterable[str], *, referred: bool = False) -> None:
        """Consider more peers, the most likely first. Peers that a holder `referred` us to are asked before others."""
        for peer in peers:
            if peer not in self.holders and peer != self._me and len(self.holders) < MAX_HOLDERS:
                self.holders[peer] = Holder(peer)
            if referred and peer in self.holders:
                self.holders[peer].ask_at = -1.0  # due at once, and sorted first

    def answered(self, peer: str, have: frozenset[int], now: float) -> None:
        holder = self.holders[peer]
        holder.asked_at = None
        holder.has_answered = True
        holder.have = have
        holder.ask_at = float("inf") if len(have) == len(self._content.pieces) else now + REFRESH_S

    def failed(self, peer: str, now: float) -> None:
        """A peer did not answer, or its stream broke."""
        holder = self.holders[peer]
        holder.asked_at = None
        holder.num_failures += 1
        pause_s = backoff_s(holder.num_failures, FAILURE_PAUSE_S, MAX_FAILURE_PAUSE_S)
        holder.ask_at = holder.paused_until = now + pause_s

    def begins(self, stream: int, index: int, now: float) -> bool:
        """A piece begins; False when it is no longer wanted: close the stream."""
        state = self._streams[stream]
        if index not in state.expected or index not in self._missing:
            return False
        state.current = index
        state.began = now
        state.moved = now
        state.num_bytes = 0
        return True

    def received(self, stream: int, num_bytes: int, now: float) -> bool:
        """Part of a piece came; False when the stream is too slow: give it up."""
        state = self._streams[stream]
        state.num_bytes += num_bytes
        if state.num_bytes >= self.min_speed * (now - state.began):
            state.moved = self._progress_at = now
        return now - state.moved <= STALLED_S

    def refused(self, stream: int, index: int, referrals: Sequence[str]) -> None:
        state = self._streams[stream]
        state.expected.discard(index)
        state.num_refused += 1
        self.offer(referrals, referred=True)

    def arrived(self, stream: int, now: float) -> None:
        """The current piece is complete and will be verified."""
        state = self._streams[stream]
        if state.current in self._missing:  # otherwise another stream was faster
            self._missing.discard(state.current)
            self._verifying.add(state.current)
        state.expected.discard(state.current)
        if state.num_bytes == piece_size_of(self._content):  # the speed of a short piece says little
            speed = state.num_bytes / max(now - state.began, 1e-3)
            self._speed = 0.5 * (self._speed + speed) if self._speed else speed
        state.current = None
        state.began = now
        state.num_bytes = 0
        state.num_delivered += 1

    def verified(self, peer: str, index: int, now: float) -> None:
        self._verifying.discard(index)
        self._missing.discard(index)
        holder = self.holders[peer]
        self._last_piece_at = now
        holder.num_failures = 0
        holder.refuses_since = None
        for number, stream in self._streams.items():
            if index in stream.expected:
                self.holders[stream.peer].num_late += 1
                stream.expected.discard(index)
                if stream.current == index or not stream.expected:
                    self._stops.append(Stop(number))

    def corrupt(self, peer: str, index: int | None = None) -> None:
        """A peer served a wrong piece, now or in an earlier attempt: nothing more is requested from it."""
        if index in self._verifying:
            self._verifying.discard(index)
            self._missing.add(index)
        self.holders.setdefault(peer, Holder(peer)).is_corrupt = True
        self._stops += [Stop(number) for number, stream in self._streams.items() if stream.peer == peer]

    def ended(self, stream: int, now: float, *, failed: bool) -> None:
        state = self._streams.pop(stream)
        holder = self.holders[state.peer]
        if failed:
            self.failed(state.peer, now)
        elif state.num_refused and not state.num_delivered:
            if holder.refuses_since is None:
                holder.refuses_since = now
            holder.paused_until = now + min(max(REFUSAL_PAUSE_S, now - holder.refuses_since), MAX_REFUSAL_PAUSE_S)

    def silent_s(self, stream: int, now: float) -> float:
        return now - self._streams[stream].moved

    def expects_more(self, stream: int) -> bool:
        return bool(self._streams[stream].expected)

    # -- decisions --------------------------------------------------------------------------------------------------

    def is_hopeless(self, now: float) -> bool:
        """Whether no peer is of any use, or nothing came for too long."""
        if self._streams or self._verifying:
            return False
        holders = [holder for holder in self.holders.values() if not holder.is_corrupt]
        max_failures = MAX_FAILURES if any(holder.has_answered for holder in holders) else 1
        if all(holder.num_failures >= max_failures and holder.asked_at is None for holder in holders):
            return True
        may_serve_later = any(holder.refuses_since is not None and not holder.num_failures for holder in holders)
        patience_s = (
            self.patience_s if all(holder.has_answered and not holder.have for holder in holders) else PATIENCE_S
        )
        return now - self._progress_at > (REFUSED_PATIENCE_S if may_serve_later else patience_s)

    def decide(self, now: float) -> list[Ask | Start | Stop]:
        stops = self._stops
        self._stops = []
        unrequested = self._missing.difference(*(stream.expected for stream in self._streams.values()))
        return [*stops, *self._peers_to_ask(len(unrequested), now), *self._starts(unrequested, now)]

    def _peers_to_ask(self, num_unrequested: int, now: float) -> list[Ask]:
        """Look for two holders of each unrequested piece. More questions would cost too much for a small content."""
        num_silent = sum(now - stream.moved > SILENT_S for stream in self._streams.values())
        num_wanted = min(2 * (num_unrequested + num_silent), NUM_HOLDERS)
        candidates = [holder for holder in self.holders.values() if not holder.is_corrupt]
        num_found = sum(
            now - holder.asked_at <= SILENT_S
            if holder.asked_at is not None
            else bool(holder.have) and not holder.num_failures and holder.refuses_since is None
            for holder in candidates
        )
        due = [holder for holder in candidates if holder.asked_at is None and holder.ask_at <= now and num_wanted]
        due.sort(key=lambda holder: (not holder.have, holder.ask_at))  # first the peers that may have more pieces now
        chosen = due[: sum(bool(holder.have) for holder in due) + max(0, num_wanted - num_found)]
        for holder in chosen:
            holder.asked_at = now
        return [Ask(holder.peer) for holder in chosen]

    def _starts(self, unrequested: set[int], now: float) -> list[Start]:
        starts: list[Start] = []
        usable = [h for h in self.holders.values() if h.have and not h.is_corrupt and h.paused_until <= now]
        num_streams = Counter(stream.peer for stream in self._streams.values())
        if all(num_streams[holder.peer] == STREAMS_PER_PEER for holder in usable) or len(self._streams) == MAX_STREAMS:
            return starts  # ranking many pieces takes time
        partial = [holder.have for holder in usable if len(holder.have) < len(self._content.pieces)]
        rarity = {index: (sum(index in have for have in partial), self._random.random()) for index in unrequested}
        ranked = dict.fromkeys(sorted(unrequested, key=rarity.__getitem__))
        share = min(MAX_REQUESTED, -(-len(ranked) // (2 * MAX_STREAMS)))
        for limit in range(1, STREAMS_PER_PEER + 1):
            for holder in sorted(usable, key=lambda holder: (self._is_slow(holder), holder.num_late)):
                if len(self._streams) == MAX_STREAMS or num_streams[holder.peer] >= limit:
                    continue
                if limit > 1 and len(ranked) < len(usable):  # leave the last pieces to peers without a stream
                    break
                have = holder.have
                if self._is_slow(holder):
                    have = have.difference(*(other.have for other in usable if not self._is_slow(other)))
                chosen = list(islice((index for index in ranked if index in have), share))
                chosen = chosen or self._late_piece(holder, have, now)
                if chosen:
                    num_streams[holder.peer] += 1
                    starts.append(self._start(holder, chosen, now))
                    for index in chosen:
                        ranked.pop(index, None)
        return starts

    def _late_piece(self, holder: Holder, have: frozenset[int], now: float) -> list[int]:
        """Return the piece that its streams will deliver last, if another stream would be much faster."""
        rivals: dict[int, list[PieceStream]] = {}
        for stream in self._streams.values():
            for index in stream.expected & have & self._missing:
                rivals.setdefault(index, []).append(stream)
        expected = [
            (min(self._left_s(stream, index, now) for stream in streams), index)
            for index, streams in rivals.items()
            if len(streams) < STREAMS_PER_PIECE and all(stream.peer != holder.peer for stream in streams)
        ]
        left_s, index = max(expected, default=(0.0, 0))
        limit_s = PAUSE_FACTOR * SILENT_S
        if self._speed:
            limit_s = LATE_FACTOR * piece_bytes(self._content, index) / self._speed + LATE_S
        return [index] if left_s > limit_s else []

    def _left_s(self, stream: PieceStream, index: int, now: float) -> float:
        """Estimate the seconds until a stream has delivered a piece; by its pauses while the usual speed is unknown."""
        before = {index} if index == stream.current else stream.expected
        num_bytes = sum(piece_bytes(self._content, piece) for piece in before) - stream.num_bytes
        by_rate = (now - stream.began) * num_bytes / stream.num_bytes if stream.num_bytes and self._speed else 0.0
        return max(by_rate, PAUSE_FACTOR * (now - stream.moved))

    def _start(self, holder: Holder, chosen: list[int], now: float) -> Start:
        stream = self._num_started
        self._num_started += 1
        self._streams[stream] = PieceStream(holder.peer, set(chosen), now, now)
        return Start(stream, holder.peer, tuple(chosen), tuple(self._useless_for(chosen, now)))

    def _useless_for(self, pieces: Sequence[int], now: float) -> list[str]:
        """Return the peers that can't provide these pieces, and ourselves when no peer has sent us a piece for long."""
        long_ago = now - STARVING_S
        useless = [
            holder.peer
            for holder in self.holders.values()
            if holder.is_corrupt
            or holder.num_failures
            or self._is_slow(holder)
            or (holder.has_answered and holder.have.isdisjoint(pieces))
            or (holder.refuses_since is not None and holder.refuses_since <= long_ago)
        ]
        return [*useless, *([self._me] if self._last_piece_at <= long_ago else [])][-MAX_NAMED:]

    def _is_slow(self, holder: Holder) -> bool:
        return holder.num_late >= MAX_LATE or holder.num_failures >= MAX_FAILURES

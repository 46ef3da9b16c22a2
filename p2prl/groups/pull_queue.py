"""The queue of announced groups: known, wanted, being pulled, or here. It holds no clock and no socket.

Workers announce a rollout group by its small header, and learners pull (download) its body. In a digest exchange, a peer
lists the ids that it knows, and is offered the groups that it lacks.

A group's announcer is the peer that we learnt of it from: its worker, or a peer that offered it in a digest exchange. A new
key is a peer with few verified groups. An owner is the key under which announcers share their limits.

* A group counts as new once, however often it is announced.
* Every table is bounded, also for each announcer. When one is full, the announcer with the most groups loses one, so that no
  peer can displace the groups of others, not even in another worker's name.
* Pulls rotate among announcers, with few bodies at once for each, so that a silent peer delays only its own groups. New keys
  together have a quarter of the pulls, and those of one network count as one announcer.
* A slow pull that still makes progress frees its slot for others, and has no deadline here.
* A peer that announces another worker's group id is only one more source for it. A body is requested from one source at a
  time, and given up after `max_attempts`.
"""

import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import filterfalse, islice, repeat
from operator import attrgetter

import msgspec

from p2prl.records import Announcement, GroupHeader
from p2prl.runtime.backoff import backoff_s
from p2prl.runtime.bounded import BoundedDict
from p2prl.versions.chain.manifest import PREFIX_BYTES, is_short, short_id

IsNew = Callable[[str], bool]
Owner = Callable[[str], str]
NUM_RECLASSIFIED = 32  # cached classifications that expire in each refresh
MAX_CLASSIFIED = 128  # in each refresh
UNCLASSIFIED = ("", True)


class Announcers:
    """Caches each announcer's owner, and whether it is a new key.

    Keys cost nothing, so there may be thousands, and one refresh classifies at most MAX_CLASSIFIED. Those not yet
    classified count together as one new key.
    """

    def __init__(self) -> None:
        self._classified: dict[str, tuple[str, bool]] = {}  # the longest ago first

    def refresh(self, announcers: Iterable[str], is_new: IsNew, owner_of: Owner) -> None:
        """Classify new announcers, and again those that were classified longest ago."""
        for announcer in list(islice(self._classified, NUM_RECLASSIFIED)):
            del self._classified[announcer]
        for announcer in islice(filterfalse(self._classified.__contains__, announcers), MAX_CLASSIFIED):
            self._classified[announcer] = owner_of(announcer), is_new(announcer)

    def of(self, announcers: Iterable[str]) -> Iterator[tuple[str, bool]]:
        """Yield (owner, is new) for each announcer."""
        return map(self._classified.get, announcers, repeat(UNCLASSIFIED))

    def forget(self, announcer: str) -> None:
        self._classified.pop(announcer, None)


class Shares:
    """The ids of each announcer's groups, oldest first, indexed by count so that finding the largest needs no scan."""

    def __init__(self) -> None:
        self.ids: dict[str, OrderedDict[bytes, None]] = {}
        self._by_size: dict[int, OrderedDict[str, None]] = {}

    def add(self, announcer: str, group_id: bytes) -> None:
        ids = self.ids.setdefault(announcer, OrderedDict())
        ids[group_id] = None
        self._move(announcer, len(ids) - 1, len(ids))

    def remove(self, announcer: str, group_id: bytes) -> None:
        ids = self.ids[announcer]
        del ids[group_id]
        self._move(announcer, len(ids) + 1, len(ids))
        if not ids:
            del self.ids[announcer]

    def oldest(self, announcer: str) -> bytes:
        return next(iter(self.ids[announcer]))

    def largest(self) -> str:
        """Return the announcer with the most groups; of several, the one that has had so many for the longest time."""
        return next(iter(self._by_size[max(self._by_size)]))

    def _move(self, announcer: str, before: int, after: int) -> None:
        if before:
            del self._by_size[before][announcer]
            if not self._by_size[before]:
                del self._by_size[before]
        if after:
            self._by_size.setdefault(after, OrderedDict())[announcer] = None


MAX_SEEN = 2048  # groups that one call of `to_pull` scans; later calls cover the others
MAX_EXPIRED = 512  # the same for `expire`


def never(peer: str) -> bool:
    return False


class PullRules(msgspec.Struct, frozen=True):
    max_groups: int = 8192  # groups that are neither trained nor forgotten
    max_per_announcer: int = 512
    max_asked: int = 32  # bodies being pulled at once for each announcer
    max_sources: int = 8  # peers to ask for one group
    max_done: int = 65536  # ids remembered after they were trained or forgotten
    pull_s: float = 15.0  # timeout of a pull
    backoff_s: float = 0.5  # after the first failure, doubled with each
    max_backoff_s: float = 30.0
    max_attempts: int = 8
    batch: int = 16  # groups in one request


class Pull(msgspec.Struct, frozen=True):
    """Ask `peer` for the bodies of these groups in one stream."""

    peer: str
    headers: tuple[GroupHeader, ...]


class _Entry:
    """One known group, its sources, and the state of its pull."""

    __slots__ = (
        "announcer",
        "asked",
        "attempts",
        "deadline",
        "given_up",
        "have",
        "header",
        "heard_at",
        "next_at",
        "sources",
        "worker",
    )

    def __init__(self, header: GroupHeader, worker: str, announcer: str, now: float) -> None:
        self.header = header
        self.worker = worker
        self.announcer = announcer
        self.heard_at = now
        self.sources: dict[str, int] = {worker: 0}  # failed pulls by peer
        self.have = False  # whether the body is here
        self.given_up = False
        self.attempts = 0
        self.next_at = 0.0  # earliest time of the next attempt
        self.asked = ""  # the peer that the body is being pulled from
        self.deadline = 0.0


class PullQueue:
    """Tracks announced groups, and decides which bodies to pull from which peer."""

    def __init__(self, rules: PullRules | None = None) -> None:
        self._rules = rules or PullRules()
        self._entries: dict[bytes, _Entry] = {}  # the longest known first
        self._by_step: dict[int, dict[bytes, _Entry]] = {}  # the same, by the step of their first version
        self._start = 0  # offset at which the last `to_pull` began its scan
        self._shares = Shares()
        self._announcers = Announcers()
        self._done = BoundedDict[bytes, None](self._rules.max_done)
        self._asked: dict[bytes, None] = {}  # groups being pulled, and some that have arrived since

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, group_id: object) -> bool:
        """Whether the group is known, also when it was trained on or forgotten."""
        return group_id in self._entries or group_id in self._done

    def heard(self, announcement: Announcement, now: float) -> tuple[GroupHeader, ...]:
        """Take an announcement; return the headers that are new."""
        return self._add_headers(announcement.worker, announcement.headers, now, announcement.worker)

    def announced(
        self, holder: str, worker: str, headers: Iterable[GroupHeader], now: float
    ) -> tuple[GroupHeader, ...]:
        """Take `worker`'s groups that `holder` offered in a digest exchange, as a source in case the worker fails."""
        return self._add_headers(worker, headers, now, holder)

    def own(self, worker: str, header: GroupHeader, now: float) -> None:
        """Add a group whose body is here."""
        self._add_headers(worker, (header,), now, worker)
        self.have(header.id)

    def have(self, group_id: bytes) -> None:
        """Note that the body arrived and was verified."""
        entry = self._entries.get(group_id)
        if entry is not None:
            entry.have = True
            entry.asked = ""

    def failed(self, group_id: bytes, peer: str, now: float) -> bool:
        """Note that `peer` did not send a requested body; True when the group is given up."""
        entry = self._entries.get(group_id)
        if entry is None or entry.have or entry.asked != peer:
            return False
        return self._fail(entry, now)

    def let_finish(self, group_ids: Iterable[bytes]) -> None:
        """Let a pull go on beyond its deadline. The caller must report its end, by `have` or `failed`."""
        for group_id in group_ids:
            self._asked.pop(group_id, None)

    def to_pull(
        self, now: float, limit: int, is_new: IsNew = never, owner_of: Owner = str, busy: Container[str] = ()
    ) -> tuple[Pull, ...]:
        """Return the pulls to start now, with at most `limit` bodies on their way; groups of the newest versions first.

        Announcers with the same `owner_of` share one limit. Those that are `busy` get no further pull.
        """
        for group_id in tuple(self._asked):
            entry = self._entries.get(group_id)
            if entry is None or not entry.asked:
                del self._asked[group_id]
            elif now >= entry.deadline:
                del self._asked[group_id]
                self._fail(entry, now)
        room = limit - len(self._asked)
        if room <= 0:
            return ()
        self._start = self._start + MAX_SEEN if self._start + MAX_SEEN < len(self._entries) else 0
        by_step = (self._by_step[step].values() for step in sorted(self._by_step, reverse=True))
        entries = itertools.islice(itertools.chain.from_iterable(by_step), self._start, self._start + MAX_SEEN)
        ready = [
            entry for entry in entries if not (entry.have or entry.given_up or entry.asked) and now >= entry.next_at
        ]
        ready = [entry for entry in ready if entry.announcer not in busy]
        if ready:
            self._announcers.refresh(self._shares.ids, is_new, owner_of)
        batches: dict[str, list[GroupHeader]] = {}
        for entry in itertools.islice(self._round_robin(ready, room, limit // 4), room):
            # The source with the fewest failures; of several, the first one, which is the worker.
            peer = min(entry.sources, key=entry.sources.__getitem__)
            entry.asked = peer
            self._asked[entry.header.id] = None
            entry.deadline = now + self._rules.pull_s
            batches.setdefault(peer, []).append(entry.header)
        size = self._rules.batch
        return tuple(
            Pull(peer, tuple(headers[i : i + size]))
            for peer, headers in batches.items()
            for i in range(0, len(headers), size)
        )

    def _round_robin(self, ready: list[_Entry], room: int, max_new: int) -> Iterator[_Entry]:
        """Rotate among the announcers, each up to its limit of bodies being pulled, and all new ones up to `max_new`.

        It stops at the first entries of `room` announcers: there may be thousands.
        """
        classified = list(self._announcers.of(self._entries[group_id].announcer for group_id in self._asked))
        asked = Counter(owner for owner, _ in classified)
        new_room = max_new - sum(is_new for _, is_new in classified)
        rounds: list[list[tuple[_Entry, bool]]] = [[] for _ in range(self._rules.max_asked)]
        num_first_new = 0
        for entry, (owner, is_new) in zip(ready, self._announcers.of(map(attrgetter("announcer"), ready)), strict=True):
            if (is_new and num_first_new >= new_room) or (number := asked[owner]) >= len(rounds):
                continue
            rounds[number].append((entry, is_new))
            asked[owner] = number + 1
            num_first_new += is_new and number == 0
            if len(rounds[0]) == room:
                break
        new_counter = itertools.count()
        return (entry for entry, is_new in itertools.chain(*rounds) if not is_new or next(new_counter) < new_room)

    def forget(self, group_ids: Iterable[bytes]) -> None:
        """Drop groups for good: they are not pulled, not in digests, and don't count as new again."""
        for group_id in group_ids:
            self._drop(group_id)
            self._done[group_id] = None

    def trained(self, listed: Sequence[bytes]) -> None:
        """Forget the groups that were trained on. Short ids (prefixes) stand for groups whose bodies are not here."""
        if prefixes := {group_id[:PREFIX_BYTES] for group_id in listed if is_short(group_id)}:
            for group_id in [known_id for known_id in self._entries if known_id[:PREFIX_BYTES] in prefixes]:
                self._drop(group_id)
        self.forget(listed)

    def reopen(self, group_ids: Iterable[bytes]) -> None:
        """Count these groups as new when they are announced again."""
        for group_id in group_ids:
            self._done.pop(group_id, None)
            self._done.pop(short_id(group_id), None)

    def expire(self, now: float, max_age_s: float, min_step: int = 0, grace_s: float = 0.0) -> tuple[bytes, ...]:
        """Forget groups that were announced over `max_age_s` ago, or begun before the version of step `min_step`.

        The latter are kept for `grace_s` after their announcement, so that they can still be pulled.
        """
        known_long = itertools.takewhile(
            lambda group_id: now - self._entries[group_id].heard_at > max_age_s, self._entries
        )
        early = (entry for step, entries in self._by_step.items() if step < min_step for entry in entries.values())
        begun_early = (
            entry.header.id for entry in early if not grace_s or not (entry.asked or now - entry.heard_at < grace_s)
        )
        old = tuple(dict.fromkeys(itertools.islice(itertools.chain(known_long, begun_early), MAX_EXPIRED)))
        self.forget(old)
        return old

    def digest(self, limit: int | None = None) -> tuple[bytes, ...]:
        """Return prefixes of the ids of known groups, the newest first, for a peer to compare with its own."""
        return tuple([group_id[:PREFIX_BYTES] for group_id in itertools.islice(reversed(self._entries), limit)])

    def missing(self, prefixes: Iterable[bytes]) -> Iterator[tuple[str, GroupHeader]]:
        """Yield (worker, header) of the groups whose body is here and that a peer with this digest does not know."""
        known = frozenset(prefixes)
        for group_id, entry in self._entries.items():
            if entry.have and group_id[:PREFIX_BYTES] not in known:
                yield entry.worker, entry.header

    def open_groups(self) -> Iterator[tuple[bytes, str]]:
        """Yield the id and the announcer of each group that is here or still expected."""
        return ((group_id, entry.announcer) for group_id, entry in self._entries.items() if not entry.given_up)

    def num_waiting(self) -> int:
        """Number of bodies that are not here yet and not given up."""
        return sum(1 for entry in self._entries.values() if not (entry.have or entry.given_up))

    def _add_headers(
        self, worker: str, headers: Iterable[GroupHeader], now: float, source: str
    ) -> tuple[GroupHeader, ...]:
        new = []
        for header in headers:
            entry = self._entries.get(header.id)
            if entry is not None:
                self._add_source(entry, header, source, now)
                continue
            if header.id in self._done or short_id(header.id) in self._done:
                continue
            entry = _Entry(header, worker, source, now)
            entry.sources.setdefault(source, 0)
            self._entries[header.id] = entry
            self._charge(entry)
            new.append(header)
        return tuple(new)

    def _charge(self, entry: _Entry) -> None:
        """Count the group towards its announcer; over a limit, the announcer with the most groups loses its oldest one."""
        shares = self._shares
        shares.add(entry.announcer, entry.header.id)
        self._by_step.setdefault(entry.header.version.step, {})[entry.header.id] = entry
        if len(shares.ids[entry.announcer]) > self._rules.max_per_announcer:
            self.forget([shares.oldest(entry.announcer)])
        elif len(self._entries) > self._rules.max_groups:
            self._drop(shares.oldest(shares.largest()))  # not for good: its worker will announce it again

    def _uncharge(self, entry: _Entry) -> None:
        step = entry.header.version.step
        del self._by_step[step][entry.header.id]
        if not self._by_step[step]:
            del self._by_step[step]
        self._shares.remove(entry.announcer, entry.header.id)
        if entry.announcer not in self._shares.ids:
            self._announcers.forget(entry.announcer)

    def _add_source(self, entry: _Entry, header: GroupHeader, source: str, now: float) -> None:
        if source == entry.worker != entry.announcer:  # the worker now announces a group that another peer told of
            self._uncharge(entry)
            entry.announcer = source
            entry.header = header
            self._charge(entry)
        if source in entry.sources or len(entry.sources) >= self._rules.max_sources:
            return
        entry.sources[source] = 0
        if entry.given_up:  # another source: one more try
            entry.given_up = False
            entry.attempts = self._rules.max_attempts - 1
            entry.next_at = now

    def _fail(self, entry: _Entry, now: float) -> bool:
        entry.sources[entry.asked] = entry.sources.get(entry.asked, 0) + 1
        entry.asked = ""
        entry.attempts += 1
        entry.given_up = entry.attempts >= self._rules.max_attempts
        untried = any(failures == 0 for failures in entry.sources.values())
        pause_s = backoff_s(entry.attempts, self._rules.backoff_s, self._rules.max_backoff_s)
        entry.next_at = now if untried else now + pause_s
        return entry.given_up

    def _drop(self, group_id: bytes) -> None:
        entry = self._entries.pop(group_id, None)
        if entry is not None:
            self._uncharge(entry)

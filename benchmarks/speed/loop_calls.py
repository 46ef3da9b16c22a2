"""Measure what a node's event loop does in one go in a large swarm: 10,000 peers known, 10,000 groups waiting.

Out: milliseconds of CPU time of each call, the median and the worst of many, and the median of wall time, which
includes waits for the disk and for other processes. No round may keep the other tasks waiting. Signatures of large groups
are made and checked in a thread; of that work, only encoding and decoding hold up the loop.

    python -m benchmarks.speed.loop_calls
"""

import asyncio
import itertools
import math
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from benchmarks.harness.report import median
from benchmarks.recipes import plain_recipe
from p2prl.groups import admission
from p2prl.groups.exchange import MAX_OFFERS, MAX_PREFIXES
from p2prl.groups.store import KNOWN_S
from p2prl.leadership.make_roster import make_roster
from p2prl.node.status.control import ROWS_AT_ONCE
from p2prl.node.status.peer_rows import peer_rows
from p2prl.node.stores import Stores
from p2prl.peers.loop import PeersLoop
from p2prl.peers.record_exchange import RecordExchange
from p2prl.recipe import Recipe
from p2prl.records import Announcement, Group, GroupHeader, Trajectory, Verdict
from p2prl.runtime import codec
from p2prl.runtime.paths import replace_file
from p2prl.trust.store import NEW_GROUPS
from p2prl.versions.sync.follower import upstream
from tests import factories
from tests.stores import database_of, make_stores, status_of

NUM = 10_000
ROUNDS = 30
MAX_MS = 5.0
FOUNDER = factories.identity(7)


class Still:
    """A clock that stands still, so that all peers stay alive."""

    def monotonic(self) -> float:
        return 1000.0

    def unix(self) -> float:
        return 1_790_000_000.0


def main() -> None:
    slow = []
    for swarm, has_founder in (("friends", False), ("strangers", True)):
        print(f"among {swarm}:")
        with tempfile.TemporaryDirectory() as folder:
            database = database_of(Path(folder))
            stores = make_stores(Path(folder), database, clock=Still(), recipe=founded() if has_founder else None)
            if has_founder:
                name_as_learner(stores)
            fill(stores)
            timed = peer_calls(stores) | group_calls(stores) | ({} if has_founder else large_calls(stores))
            slow += [f"{name} ({swarm})" for name, call in timed.items() if report(name, call, stores) > MAX_MS]
            database.close()
    sys.exit(f"over {MAX_MS:g} ms: {', '.join(slow)}" if slow else 0)


def founded() -> Recipe:
    recipe, _ = plain_recipe("addition")
    return recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"founder": FOUNDER.peer_id})})


def name_as_learner(stores: Stores, *others: str) -> None:
    context = stores.context
    roster = make_roster(None, context.unix(), until=context.unix() + 3600, add=[context.me, *others])
    replace_file(context.home.of(context.swarm).roster, codec.sign_record(roster, FOUNDER, context.swarm))
    context.rosters.reload()
    assert context.rosters.may_learn(context.me)


def fill(stores: Stores) -> None:
    """Half of the groups are of new keys and wait to be fetched; the others, of proven keys, wait to be trained on."""
    version = stores.versions.base
    info = stores.peers.describe(version)
    for number in range(NUM):
        for _ in range(2 * NEW_GROUPS * (number >= NUM // 2)):
            stores.context.trust.record_verdict(peer(number), Verdict(codec.ZERO_HASH, True, ""))
        stores.peers.heard(peer(number))
        stores.peers.record(msgspec.structs.replace(info, peer_id=peer(number)))
    for number in range(NUM // 2):
        stores.groups.pulls.heard(announcement(stores, number, 1), stores.context.now())
        group = msgspec.structs.replace(factories.group(counter=number), worker=peer(NUM // 2 + number))
        stores.groups.admit(
            group,
            codec.content_hash(b"admitted %d" % number),
            codec.sign_record(group, factories.identity(0), stores.context.swarm),
        )


def peer(number: int) -> str:
    return f"12D3KooW{number:044d}"


def announcement(stores: Stores, number: int, num_groups: int) -> Announcement:
    ids = (codec.content_hash(b"%d %d" % (number, each)) for each in range(num_groups))
    return Announcement(peer(number), tuple(GroupHeader(each, 4000, stores.versions.base, 8, 0.5) for each in ids))


def peer_calls(stores: Stores) -> dict[str, Callable[[], object]]:
    context, peers, numbers = stores.context, stores.peers, itertools.count(NUM)
    records = RecordExchange(context, peers, lambda: stores.versions.head, lambda _: asyncio.sleep(0), print)
    loop, connected = PeersLoop(context, peers, records, print), frozenset(map(peer, range(NUM)))
    known = peers.infos()[peers.others()[0]]

    def rank_anew() -> None:
        peers.record(msgspec.structs.replace(known, sequence=next(numbers)))
        stores.leadership._facts()

    def count_anew() -> None:
        peers._members._counted_at = -math.inf  # as once a second
        loop._to_greet(connected)

    return {
        "live peers": peers.live,
        "one more peer is heard": lambda: peers.heard(peer(next(numbers))),
        "peers to call": count_anew,
        "facts for the election": stores.leadership._facts,
        "the same after a new record": rank_anew,
        "whom to ask for a version": lambda: upstream(codec.ZERO_HASH, peer(0), context.me, peers.probable(), NUM),
        "the status": lambda: status_of(stores),
        "rows of the table of peers": lambda: list(itertools.islice(peer_rows(stores), ROWS_AT_ONCE)),
        "the peer table is swept": peers.expire,
        "addresses are saved": peers.save_addresses,
    }


def group_calls(stores: Stores) -> dict[str, Callable[[], object]]:
    groups, numbers = stores.groups, itertools.count(NUM)
    limits = itertools.count(64, 64)  # so that each call finds room for more
    digest = groups.pulls.digest(MAX_PREFIXES)
    offers = [announcement(stores, next(numbers), MAX_OFFERS) for _ in range(ROUNDS)]

    def take_offers() -> None:
        offered = offers.pop()
        for header in offered.headers:
            groups.pulls.announced(offered.worker, offered.worker, (header,), stores.context.now())

    return {
        "groups to pull": lambda: groups.pulls.to_pull(
            stores.context.now(), next(limits), stores.context.transport.is_new, stores.context.trust.limit_key
        ),
        "groups to train on": groups.to_train,
        "our own waiting groups": groups.own_waiting,
        "digest of the groups": lambda: groups.pulls.digest(MAX_PREFIXES),
        "a digest is answered": lambda: list(itertools.islice(groups.pulls.missing(digest), MAX_OFFERS)),
        "eight more groups are heard of": lambda: groups.pulls.heard(
            announcement(stores, next(numbers), 8), stores.context.now()
        ),
        "a digest's offers are taken": take_offers,
        "old groups are forgotten": groups.expire,
        "the same when all are old": lambda: groups.pulls.expire(stores.context.now(), KNOWN_S, min_step=1),
    }


def large_calls(stores: Stores) -> dict[str, Callable[[], object]]:
    """Return the calls for one group of 16 answers with 4,096 tokens each. Other tasks run between them."""
    sampling = msgspec.structs.replace(factories.SAMPLING, max_new_tokens=4096)
    rules = msgspec.structs.replace(factories.RULES, sampling=sampling, group_size=16, vocab_size=151_936)
    answer = Trajectory(factories.completion(*range(70_000, 74_095), factories.END_ID), 1.0)
    group = factories.group(trajectories=(answer,) * 16, sampling=sampling)
    group_id, data = factories.signed(group)
    known = admission.AdmissionLookups(lambda _: 0, lambda _: False, lambda *_: None, lambda *_: group.prompt_index)
    assert not (reason := admission.examine(group, group_id, group.worker, rules, known)), reason
    ids = (codec.content_hash(b"large %d" % number) for number in itertools.count())
    payload = codec.encode(group)
    return {
        "a large group is packed": lambda: codec.encode(group),
        "a large group is unpacked": lambda: codec.decode(payload, Group),
        "a large group is examined": lambda: admission.examine(group, group_id, group.worker, rules, known),
        "a large group is saved": lambda: stores.groups.admit(group, next(ids), data),
    }


def report(name: str, call: Callable[[], object], stores: Stores) -> float:
    """Print the milliseconds of a call, and return those of its worst round."""
    cpu_ms, wall_ms = [], []
    for _ in range(ROUNDS):
        asyncio.run(stores.groups.make_room())  # as the loops do before they save a group
        began, began_cpu = time.perf_counter(), time.thread_time()
        call()
        cpu_ms.append(1000 * (time.thread_time() - began_cpu))
        wall_ms.append(1000 * (time.perf_counter() - began))
    print(f"{name:32} {median(cpu_ms):6.2f} ms, at most {max(cpu_ms):6.2f}; wall {median(wall_ms):6.2f}")
    return max(cpu_ms)


if __name__ == "__main__":
    main()

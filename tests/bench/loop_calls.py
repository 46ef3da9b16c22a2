"""Measure what a node's event loop does in one go in a large swarm: 10,000 peers known, 10,000 groups waiting.

Out: milliseconds of CPU time of each call, the median of many. None may keep the other tasks waiting.

    python -m tests.bench.loop_calls
"""

import itertools
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from p2prl import codec
from p2prl.groups import admission
from p2prl.node.parts import Parts
from p2prl.records import Announcement, Group, GroupHeader, Trajectory
from tests import factories
from tests.bench.report import median
from tests.parts import database_of, make_parts, status_of

NUM = 10_000
ROUNDS = 30
MAX_MS = 5.0


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        database = database_of(Path(folder))
        parts = make_parts(Path(folder), database)
        fill(parts)
        slow = [name for name, call in (calls(parts) | large_calls(parts)).items() if report(name, call) > MAX_MS]
        database.close()
    sys.exit(f"over {MAX_MS:g} ms: {', '.join(slow)}" if slow else 0)


def fill(parts: Parts) -> None:
    """Half of the groups wait to be fetched, and half to be trained on."""
    version = parts.versions.base
    info = parts.peers.describe(version)
    for number in range(NUM):
        parts.peers.heard(peer(number))
        parts.peers.record(msgspec.structs.replace(info, peer_id=peer(number)))
    for number in range(NUM // 2):
        header = GroupHeader(codec.content_hash(b"%d" % number), 4000, version, 8, 0.5)
        parts.groups.heard(Announcement(peer(number), (header,)))
        group = factories.group(counter=number)
        parts.groups.admit(
            group,
            codec.content_hash(b"admitted %d" % number),
            codec.seal(group, factories.identity(0), parts.here.swarm),
        )


def peer(number: int) -> str:
    return f"12D3KooW{number:044d}"


def calls(parts: Parts) -> dict[str, Callable[[], object]]:
    peers, groups, leadership = parts.peers, parts.groups, parts.leadership
    limits = itertools.count(64, 64)  # so that each call finds room for more
    return {
        "live peers": peers.live,
        "peers to call": lambda: peers.to_greet(0),
        "facts for the election": leadership._facts,
        "groups to pull": lambda: groups.to_pull(next(limits), peers.is_new, peers.limit_key),
        "groups to train on": groups.to_train,
        "digest of the groups": groups.digest,
        "one more group is heard of": lambda: groups.heard(Announcement(peer(1), ())),
        "the status": lambda: status_of(parts),
        "the peer table is swept": peers.expire,
        "addresses are saved": peers.save_addresses,
        "old groups are forgotten": groups.expire,
    }


def large_calls(parts: Parts) -> dict[str, Callable[[], object]]:
    """Return the calls for one group of 16 answers with 4,096 tokens each. Other tasks run between them."""
    sampling = msgspec.structs.replace(factories.SAMPLING, max_new_tokens=4096)
    rules = msgspec.structs.replace(factories.RULES, sampling=sampling, group_size=16, vocab_size=151_936)
    answer = Trajectory(factories.completion(*range(70_000, 74_095), factories.END_ID), 1.0)
    group = factories.group(trajectories=(answer,) * 16, sampling=sampling)
    group_id, data = factories.sealed(group)
    known = admission.Knowledge(lambda _: 0, lambda _: False, lambda *_: None, lambda *_: group.prompt_index)
    assert not (reason := admission.examine(group, group_id, group.maker, rules, known)), reason
    ids = (codec.content_hash(b"large %d" % number) for number in itertools.count())
    return {
        "a large group is unpacked": lambda: codec.unseal(data, Group, factories.SWARM),
        "a large group is examined": lambda: admission.examine(group, group_id, group.maker, rules, known),
        "a large group is saved": lambda: parts.groups.admit(group, next(ids), data),
    }


def report(name: str, call: Callable[[], object]) -> float:
    """Print and return the milliseconds of a call."""
    samples = []
    for _ in range(ROUNDS):
        began = time.process_time()
        call()
        samples.append(1000 * (time.process_time() - began))
    print(f"{name:30} {median(samples):6.2f} ms, at most {max(samples):6.2f}")
    return median(samples)


if __name__ == "__main__":
    main()

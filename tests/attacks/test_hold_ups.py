"""Peers that take a node's time, or slip a newcomer a false past.

The numbers are those of the attacks in README.md.
"""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest
from blake3 import blake3

from p2prl.core.supervisor import end_tasks
from p2prl.core.traffic_budget import TrafficBudget
from p2prl.errors import BadRecord, OverQuota, PeerError, Stale
from p2prl.learner.audits import DelegatedAudits
from p2prl.network.limits import LOOP_BURST_S, LOOP_SHARE
from p2prl.node.startup import peer_files
from p2prl.records import Group, Manifest
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from p2prl.trainer.parallel.messages import WorkUnit
from p2prl.versions.chain.manifest import compressed
from p2prl.versions.sync import attestation, model_files
from tests import factories
from tests.attacks.siege import Siege, besieged, run
from tests.sim.scripted_ports import LearnerScript
from tests.unit.network.test_metered_transport import drain, now, swarm
from tests.unit.node.test_data_from_peers import home_with, recipe_for
from tests.unit.version_nodes import Swarm
from tests.unit.versions.long_chain import lengthen

SEARCH_S = 0.05  # of CPU time, as for the best of 20,000 groups
FALSE = 10**9  # counter of a group


@pytest.mark.parametrize("is_stream", [False, True])
def test_46_small_requests_for_long_searches_leave_a_node_most_of_its_time(is_stream: bool) -> None:
    async def attack() -> None:
        spent, names = defaultdict[str, float](float), [f"new {number}" for number in range(12)]
        server, honest, *cheats = await swarm("server", "honest", "proven", *names, cpu=lambda: sum(spent.values()))
        server.is_new = lambda peer: peer in names

        async def search(peer: str, body: bytes) -> bytes:
            await asyncio.sleep(0)
            spent[peer] += SEARCH_S
            return b"found"

        async def items(peer: str, body: bytes) -> AsyncIterator[bytes]:
            yield await search(peer, body)

        async def ask(node) -> object:
            return await (drain(node, "server", 0) if is_stream else node.call("server", "load", b""))

        async def flood(node) -> None:
            while True:
                with contextlib.suppress(OverQuota):
                    await ask(node)
                await asyncio.sleep(0.1)

        server.serve_stream("load", items) if is_stream else server.serve("load", search)
        tasks = [asyncio.create_task(flood(node)) for node in cheats]
        await asyncio.sleep(20)
        began = now()
        assert await ask(honest) and now() - began < 0.1
        await end_tasks(tasks)
        assert 0.09 * 20 < spent["proven"] < LOOP_SHARE * (20 + LOOP_BURST_S) + 2 * SEARCH_S
        assert 0.24 * 20 < sum(spent[name] for name in names) < 0.3 * 20 and all(spent[name] for name in names)

    run(attack)


async def drip(peer: str, body: bytes) -> AsyncIterator[bytes]:
    while True:
        yield b"x"
        await asyncio.sleep(9)


@pytest.mark.parametrize("rate", [1e6, 2e4])
def test_47_a_peer_that_sends_a_data_file_drop_by_drop_keeps_no_newcomer_out(memory_path: Path, rate: float) -> None:
    """The newcomer's own line may be slow too."""

    async def attack() -> None:
        founder, home = home_with(memory_path / "founder", "x" * 10**6), home_with(memory_path / "guest")
        place = Swarm(memory_path / "swarm", LoopClock())
        recipe = recipe_for(place, blake3(b"x" * 10**6).hexdigest())
        place.close()
        guest, cheat, honest = await swarm("guest", "cheat", "honest")
        guest.set_rates(None, rate)
        cheat.serve_stream(peer_files.METHOD, drip)
        peer_files.serve_data(honest, recipe, founder)
        taking = peer_files.download_data(
            recipe, home, guest, ["cheat", "honest"], lambda error: None, print, TrafficBudget(home)
        )
        await asyncio.wait_for(taking, 120)
        assert not peer_files.missing_data_files(recipe, home)

    run(attack)


def test_47_a_peer_that_lists_the_models_files_drop_by_drop_is_given_up() -> None:
    async def attack() -> None:
        (guest, cheat), blamed = await swarm("guest", "cheat"), list[PeerError]()
        cheat.serve_stream(model_files.METHOD, drip)
        with pytest.raises(PeerError, match="no peer has the model"):
            await asyncio.wait_for(model_files.fetch_list(guest, ["cheat"], bytes(32), blamed.append), 120)
        assert [error.peer for error in blamed] == ["cheat"]

    run(attack)


@pytest.mark.parametrize("steps", [(), (9,)])
def test_48_no_false_version_hides_among_many_true_old_ones(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch, steps: tuple[int, ...]
) -> None:
    """No signer is checked before the roster's version, and the workers that such a manifest names would count as proven."""
    monkeypatch.setattr(attestation, "MILESTONES_PER_CALL", 4)

    async def attack() -> None:
        place = Swarm(memory_path / "swarm", LoopClock(), max_age=16, num_learners=2)
        learner, cheat, newcomer = place.learner, place.node(1), place.node(2)
        await place.connect(cheat, newcomer)
        await lengthen(learner, 12)
        true = {each.version.step: learner.versions.signed(name) for name, each in learner.versions.history()}
        first = codec.verify_record(true[1] or b"", Manifest, learner.context.swarm).record
        false = cheat.context.sign_record(msgspec.structs.replace(first, learner=cheat.context.me))
        if steps:  # the parent of a false version 1 is a true, later one: these would take its place in a checkpoint
            later = codec.signed_id(true[steps[0]] or b"")
            false = cheat.context.sign_record(msgspec.structs.replace(first, learner=cheat.context.me, parent_id=later))
        sent = [*map(true.get, (12, 11, 10, 8, 7, 6, 5, 4, 3, 2)), false, *map(true.get, steps)]

        async def manifests(*request: object, **limits: object) -> AsyncIterator[bytes | None]:
            for before, each in pairwise([b"", *sent]):
                yield compressed(each, before)

        monkeypatch.setattr(newcomer.context.transport, "stream", manifests)
        newcomer.context.rosters.may_learn = lambda peer: peer == learner.context.me
        newcomer.context.rosters.resumes_from = lambda manifest_id: manifest_id == codec.signed_id(true[11] or b"")
        with pytest.raises(BadRecord if steps else Stale, match="not older" if steps else "0 of 1 learners"):
            await newcomer.follower.manifests.fetch(learner.versions.head_id, (learner.context.me,))
        assert codec.signed_id(false) not in newcomer.versions.tree
        place.close()

    run(attack)


def test_49_a_leader_cannot_feed_its_standby_groups_that_break_the_rules(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lent, scored, score = list[bytes](), set[int](), LearnerScript._evidence

    async def lend(audits: DelegatedAudits, peer: str, body: bytes) -> bytes:
        context, groups = audits._context, audits._groups
        group = msgspec.structs.replace(
            factories.group(counter=FALSE), worker=context.me, versions=(audits._versions.head,)
        )
        signed, body_of = context.sign_record(group), groups.body
        lent.append(name := codec.signed_id(signed))
        monkeypatch.setattr(groups, "body", lambda wanted: signed if wanted == name else body_of(wanted))
        return codec.encode(WorkUnit(0, (name,)))

    def evidence(script: LearnerScript, group: Group, *more: Any) -> tuple[float, ...]:
        scored.add(group.counter)
        return score(script, group, *more)

    monkeypatch.setattr(DelegatedAudits, "_on_ask", lend)
    monkeypatch.setattr(LearnerScript, "_evidence", evidence)

    @besieged(num_nodes=2, is_dictated=True)
    async def attack(siege: Siege) -> None:
        await siege.until(lambda: len(lent) > 2, 60)
        assert scored and FALSE not in scored

    attack(memory_path)

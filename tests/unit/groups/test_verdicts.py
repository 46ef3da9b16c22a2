"""The leader's calls to workers: refusals at once, admissions in turns."""

import asyncio
from pathlib import Path

import pytest

from p2prl.groups.verdicts import BURST_S, CALLS_PER_S, VerdictBatch, Verdicts
from p2prl.leadership.store import Leadership
from p2prl.records import Verdict
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from tests.sim.event_loop import VirtualLoop
from tests.stores import database_of, make_stores

NUM_MAKERS = 100


def test_makers_of_admitted_groups_take_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    told: dict[str, tuple[Verdict, ...]] = {}
    admitted, refused = Verdict(codec.ZERO_HASH, True, ""), Verdict(codec.ZERO_HASH, False, "too_old")

    async def call(peer: str, method: str, body: bytes) -> bytes:
        told[peer] = (*told.get(peer, ()), *codec.decode(body, VerdictBatch).verdicts)
        return b""

    async def program() -> None:
        stores = make_stores(tmp_path, database, clock=LoopClock())
        monkeypatch.setattr(Leadership, "leads", True)
        monkeypatch.setattr(stores.context.transport, "call", call)
        verdicts = Verdicts(stores.context, stores.leadership, stores.groups)
        for number in range(NUM_MAKERS):
            verdicts.record_verdict(f"maker {number}", admitted)
        verdicts.record_verdict("maker 99", refused)
        for second in range(int(NUM_MAKERS / CALLS_PER_S)):
            verdicts.send()
            await asyncio.sleep(1)
            assert told["maker 99"] == (admitted, refused)
            assert len(told) == min(NUM_MAKERS, 1 + CALLS_PER_S * (BURST_S + second))
        assert sum(map(len, told.values())) == NUM_MAKERS + 1

    database = database_of(tmp_path)
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())
    database.close()

"""Weights over real hivemind: eight nodes, and what holders do in mid transfer: die, freeze, lie, crawl."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import psutil
import pytest

from benchmarks.harness.processes import Processes
from benchmarks.traffic.transfer_holder import content_in, make_transport
from benchmarks.traffic.transfers import BEHAVE, VERSION, Behaviour, Holder
from p2prl.errors import PeerError
from p2prl.network.addresses import peer_of
from p2prl.network.metered_transport import MeteredTransport
from p2prl.records import PIECE_BYTES
from p2prl.runtime import codec
from p2prl.versions.transfer.messages import HAVE, HaveRequest
from p2prl.versions.transfer.transfer import DownloadContext, Options, fetch

MIB = 2**20
NUM_PIECES = 16
UP = 8.0 * MIB


@pytest.fixture
def processes() -> Iterator[Processes]:
    """The folder that all holders share; it has the version."""
    with Processes() as started:
        (started.root / VERSION).write_bytes(os.urandom(NUM_PIECES * PIECE_BYTES - 99))
        yield started


def start_holders(processes: Processes, count: int) -> list[Holder]:
    """Start holders of the version, each a process with its own p2pd."""
    told = [processes.background("benchmarks.traffic.transfer_holder", False)[1] for _ in range(count)]
    return msgspec.convert(told, list[Holder])


def p2pd_of(holder: Holder) -> int:
    """Return the pid of a holder's p2pd."""
    return next(child.pid for child in psutil.Process(holder.pid).children() if child.name() == "p2pd")


async def behave(transport: MeteredTransport, peer: str, up: float | None, corrupt: bool = False) -> None:
    await transport.call(peer, BEHAVE, msgspec.json.encode(Behaviour(up, corrupt)))


@pytest.mark.slow
async def test_what_seven_holders_do_in_mid_transfer_is_survived(processes: Processes, record_property, capsys):
    root = processes.root
    content = content_in(root)
    holders = start_holders(processes, 7)
    addresses = [holder.address for holder in holders]
    frozen, killed, good, other, liar, crawler, reborn = peers = [peer_of(address) for address in addresses]
    transport = make_transport(root, "fetcher")
    blamed: list[PeerError] = []
    pings: list[float] = []
    faults_done = asyncio.Event()
    slowing: list[asyncio.Task[None]] = []

    def progress(num_bytes: int, of_bytes: int) -> None:
        if num_bytes > of_bytes / 4 and not faults_done.is_set():
            faults_done.set()
            os.kill(holders[0].pid, signal.SIGSTOP)
            os.kill(holders[1].pid, signal.SIGKILL)
            os.kill(p2pd_of(holders[6]), signal.SIGKILL)
            slowing.append(asyncio.create_task(behave(transport, crawler, 32.0 * 2**10)))

    async def beat() -> None:
        body = codec.encode(HaveRequest(bytes(32)))
        while True:
            began = time.perf_counter()
            await transport.call(good, HAVE, body)
            pings.append(time.perf_counter() - began)
            await asyncio.sleep(0.05)

    node = DownloadContext(blame=blamed.append, progress=progress)
    try:
        await transport.start()
        reports = await transport.join(addresses)
        assert all(report.peer for report in reports), reports
        for peer in peers:
            await behave(transport, peer, UP, corrupt=peer == liar)
        beating = asyncio.create_task(beat())
        began = time.perf_counter()
        path = await fetch(transport, content, lambda: peers, root / "got", options=Options(seed=1), node=node)
        took_s = time.perf_counter() - began
        await asyncio.gather(*slowing)
        beating.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await beating
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(holders[0].pid, signal.SIGCONT)
        await transport.stop()
    assert path.read_bytes() == (root / VERSION).read_bytes()
    assert faults_done.is_set()
    assert {error.peer for error in blamed} == {liar}
    assert {frozen, killed, crawler, reborn, other} & {error.peer for error in blamed} == set()
    p95 = sorted(pings)[int(0.95 * len(pings))]
    record_property("heartbeat_p95_s", p95)
    with capsys.disabled():
        print(f"\n{content.content_bytes / MIB / took_s:.1f} MiB/s; {len(pings)} heartbeats, p95 {p95 * 1e3:.1f} ms")


@pytest.mark.slow
async def test_a_fetcher_that_is_killed_goes_on_where_it_was(processes: Processes, tmp_path: Path):
    root = processes.root
    content = content_in(root)
    address = start_holders(processes, 1)[0].address
    holder = peer_of(address)
    transport = make_transport(root, "fetcher")
    verified: list[int] = []
    enough = asyncio.Event()

    def progress(num_bytes: int, _: int) -> None:
        verified.append(num_bytes)
        if len(verified) == 5:
            enough.set()

    try:
        await transport.start()
        await transport.join([address])
        await behave(transport, holder, 4 * UP)
        fetching = asyncio.create_task(
            fetch(transport, content, lambda: [holder], tmp_path, node=DownloadContext(progress=progress))
        )
        await enough.wait()
        fetching.cancel()
        await asyncio.wait([fetching])
        before = transport.with_peer(holder).received_bytes
        path = await fetch(transport, content, lambda: [holder], tmp_path)
        assert path.read_bytes() == (root / VERSION).read_bytes()
        fetched = transport.with_peer(holder).received_bytes - before
        assert fetched <= content.content_bytes - 5 * PIECE_BYTES + 2**16
    finally:
        await transport.stop()


@pytest.mark.slow
async def test_two_that_pull_share_a_cap_that_is_kept_and_changed_live(processes: Processes):
    """One holder and two that fetch from it, over real streams: neither is under 40 %, any 5 s are within 5 % of the cap."""
    root, address = processes.root, start_holders(processes, 1)[0].address
    content = content_in(root)
    peer = peer_of(address)
    pulling = [make_transport(root, f"puller{number}") for number in range(2)]
    fetching: list[asyncio.Task[Path]] = []

    async def received(cap: float) -> list[int]:
        """Bytes that each fetcher received in five seconds, counted from a second after the change of cap."""
        await behave(pulling[0], peer, cap)
        await asyncio.sleep(1.0)
        began, before = time.perf_counter(), [each.with_peer(peer).received_bytes for each in pulling]
        await asyncio.sleep(5.0)
        span_s = time.perf_counter() - began
        return [
            int((each.with_peer(peer).received_bytes - old) * 5.0 / span_s)
            for each, old in zip(pulling, before, strict=True)
        ]

    try:
        for number, transport in enumerate(pulling):
            await transport.start()
            await transport.join([address])
            if number == 0:
                await behave(transport, peer, 3.0 * MIB)
            work = fetch(transport, content, lambda: [peer], root / f"pulled{number}", options=Options(seed=number))
            fetching.append(asyncio.create_task(work))
        for cap in (3.0 * MIB, 1.5 * MIB):
            shares = await received(cap)
            assert 0.95 * cap * 5 <= sum(shares) <= 1.05 * cap * 5, (cap, shares)
            assert min(shares) >= 0.4 * sum(shares), shares
        await behave(pulling[0], peer, None)
        for path in await asyncio.gather(*fetching):
            assert path.read_bytes() == (root / VERSION).read_bytes()
    finally:
        for task in fetching:
            task.cancel()
        await asyncio.gather(*fetching, return_exceptions=True)
        await asyncio.gather(*(transport.stop() for transport in pulling))

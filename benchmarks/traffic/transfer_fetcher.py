"""The fetching side of the transfer benchmark: each case in turn.

In: a `transfers.Plan`, the file `version` in FOLDER. Out: `transfers.Measured`.

    python -m benchmarks.traffic.transfer_fetcher FD FOLDER
"""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from benchmarks.harness.measuring import read_plan, run, say
from benchmarks.harness.processes import cost
from benchmarks.traffic import bare_hivemind
from benchmarks.traffic.transfer_holder import content_in, make_transport
from benchmarks.traffic.transfers import BEHAVE, CAP_MIB_S, LIAR, MIB, Behaviour, Capped, Faults, Holder, Measured, Plan
from p2prl.errors import PeerError
from p2prl.network.addresses import peer_of
from p2prl.records import PIECE_BYTES, Content
from p2prl.runtime import codec
from p2prl.versions.transfer.messages import HAVE, HaveRequest
from p2prl.versions.transfer.transfer import DownloadContext, fetch

CAP = float(CAP_MIB_S * MIB)
ROUNDS = 5
PING_EVERY_S = 0.05
KILL_AT = 0.4  # of the content


class Fetcher:
    """A node that fetches the version again and again from `peers`."""

    def __init__(self, folder: Path, name: str, content: Content, addresses: Sequence[str]) -> None:
        self.folder, self._content, self._addresses = folder / name, content, addresses
        self.peers = [peer_of(address) for address in addresses]
        self.transport = make_transport(folder, name)

    async def start(self) -> None:
        await self.transport.start()
        reports = await self.transport.join(self._addresses)
        if not all(report.peer for report in reports):
            raise RuntimeError(f"holders can't be reached: {reports}")

    async def behave(self, peers: Sequence[str], behaviour: Behaviour) -> None:
        for peer in peers:
            await self.transport.call(peer, BEHAVE, msgspec.json.encode(behaviour))

    async def timed(self, count: int, node: DownloadContext | None = None) -> float:
        """MiB a second from the first `count` holders."""
        started = time.perf_counter()
        path = await fetch(
            self.transport, self._content, lambda: self.peers[:count], self.folder, node=node or DownloadContext()
        )
        took_s = time.perf_counter() - started
        if path.stat().st_size != self._content.content_bytes:
            raise RuntimeError("the transfer is not whole")
        await asyncio.to_thread(shutil.rmtree, self.folder)
        return self._content.content_bytes / MIB / took_s

    async def ping(self, pings_s: list[float]) -> None:
        """Make small calls to each holder in turn, until cancelled."""
        body = codec.encode(HaveRequest(codec.ZERO_HASH))
        while True:
            for peer in self.peers:
                started = time.perf_counter()
                await self.transport.call(peer, HAVE, body)
                pings_s.append(time.perf_counter() - started)
                await asyncio.sleep(PING_EVERY_S)


async def uncapped(fetcher: Fetcher, holder: Holder, num_mib: float) -> tuple[list, list]:
    """Rates by round, and CPU time of both ends; see `Measured`."""
    rounds: list[dict[str, float]] = []
    cpu: list[dict[str, float]] = []

    def cpu_s() -> float:
        return cost(os.getpid()).cpu_s + cost(holder.pid).cpu_s

    bare = await bare_hivemind.connected_to(holder.raw)
    try:
        await fetcher.timed(1)  # connections and caches are warm for all
        for _ in range(ROUNDS):
            at_start = cpu_s()
            rates = {"raw": num_mib / await bare_hivemind.read_stream(bare, holder.raw, int(num_mib * MIB))}
            after_raw = cpu_s()
            rates["1"] = await fetcher.timed(1)
            cpu.append({"raw": after_raw - at_start, "1": cpu_s() - after_raw})
            rates |= {"2": await fetcher.timed(2), "4": await fetcher.timed(4)}
            rates["disk"] = num_mib / await asyncio.to_thread(_write_s, fetcher.folder, num_mib)
            rounds.append(rates)
            say("MiB/s: " + ", ".join(f"{name} {rate:.0f}" for name, rate in rates.items()))
    finally:
        await bare_hivemind.end_p2p(bare)
    return rounds, cpu


def _write_s(path: Path, num_mib: float) -> float:
    """Seconds to write and sync a new file of that size, in one thread that does nothing else."""
    data = os.urandom(PIECE_BYTES)
    started = time.perf_counter()
    with path.open("wb", buffering=0) as file:
        for _ in range(int(num_mib * MIB) // PIECE_BYTES):
            file.write(data)
        os.fsync(file.fileno())
    took_s = time.perf_counter() - started
    path.unlink()
    return took_s


async def capped(fetcher: Fetcher) -> Capped:
    await fetcher.behave(fetcher.peers, Behaviour(up=CAP))
    one = await fetcher.timed(1)
    pings_s: list[float] = []
    pings = asyncio.create_task(fetcher.ping(pings_s))
    try:
        four = await fetcher.timed(4)
    finally:
        pings.cancel()
        await asyncio.wait([pings])
    say(f"MiB/s: one {one:.1f}, four {four:.1f}")
    return Capped(one, four, tuple(pings_s))


async def faults(fetcher: Fetcher, pid: int) -> Faults:
    """Fetch from four holders, one of which lies; kill the process `pid`, another one, in mid transfer."""
    await fetcher.behave(fetcher.peers[LIAR : LIAR + 1], Behaviour(up=CAP, corrupt=True))
    blamed: list[PeerError] = []
    killed = False

    def progress(num_bytes: int, of_bytes: int) -> None:
        nonlocal killed
        if not killed and num_bytes > KILL_AT * of_bytes:
            killed = True
            os.kill(pid, signal.SIGKILL)

    rate = await fetcher.timed(4, DownloadContext(blame=blamed.append, progress=progress))
    return Faults(rate, tuple(sorted({fetcher.peers.index(error.peer) for error in blamed})), killed)


async def measure(folder: Path) -> Measured:
    plan = read_plan(folder, Plan)
    content = await asyncio.to_thread(content_in, folder)
    addresses = [holder.address for holder in plan.holders]
    delayed = [
        f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer_of(address)}"
        for address, port in zip(addresses, plan.proxies, strict=True)
    ]
    near, far = Fetcher(folder, "near", content, addresses), Fetcher(folder, "far", content, delayed)
    try:
        await near.start()
        say("transfer: the bare stream, then from 1, 2 and 4 holders without a cap")
        rounds, cpu = await uncapped(near, plan.holders[0], content.content_bytes / MIB)
        say(f"transfer: each holder at {CAP_MIB_S} MiB/s")
        under_cap = await capped(near)
        await far.start()
        say("transfer: the same over a long line")
        over_line = await capped(far)
        say("transfer: one holder lies, one is killed")
        with_faults = await faults(near, plan.holders[3].pid)
        return Measured(content.content_bytes, tuple(rounds), tuple(cpu), under_cap, over_line, with_faults)
    finally:
        for each in (near, far):
            await each.transport.stop()


if __name__ == "__main__":
    raise SystemExit(run(measure))

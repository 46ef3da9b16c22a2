"""How fast a version comes from its holders: from one beside the bare stream, from several, over a long line, with faults.

In: a size. Out: what was measured, its figures, the part `transfer` of the JSON of `bin/bench weights`. No torch.

Four holders, a fetcher and a proxy that delays are a process each, on loopback. A transfer ends when the content is
verified and on the disk.

Invariant: a ratio is the median of ratios within a round, so that a busy machine slows both sides.
"""

import os
from typing import Any

import msgspec

from benchmarks.harness.processes import Processes
from benchmarks.harness.report import Figure, Say, median, quantile
from p2prl.network.addresses import tcp_endpoint

MIB = 2**20
VERSION = "version"  # the file that all holders serve
VERSION_MIB, QUICK_MIB = 256, 64
NUM_HOLDERS = 4
LIAR = 1  # the holder that serves false bytes
CAP_MIB_S, DELAY_MS = 20, 100
BEHAVE = "behave"


class Behaviour(msgspec.Struct, frozen=True):
    """Settings of a holder: its cap in bytes a second, and whether it flips the first byte of each item."""

    up: float | None = None
    corrupt: bool = False


class Holder(msgspec.Struct, frozen=True):
    """`raw`: its address for the bare stream, if it has one."""

    address: str
    pid: int
    raw: str = ""


class Plan(msgspec.Struct, frozen=True):
    """Settings of the fetcher. `proxies` are the ports of the delayed connections to the holders."""

    holders: tuple[Holder, ...]
    proxies: tuple[int, ...]


class Capped(msgspec.Struct, frozen=True):
    """MiB a second from one and from four holders with caps, and seconds of small calls to them while four sent."""

    one: float
    four: float
    pings_s: tuple[float, ...]


class Faults(msgspec.Struct, frozen=True):
    """A transfer from four capped holders, of which one lies and one is killed: MiB a second, who was blamed."""

    rate: float
    blamed: tuple[int, ...]
    killed: bool

    @property
    def broken(self) -> str:
        if not self.killed:
            return "the transfer ended before a holder could be killed"
        return "" if self.blamed == (LIAR,) else f"the holders {self.blamed} were blamed, but only {LIAR} lied"


class Measured(msgspec.Struct, frozen=True):
    """`rounds`: MiB a second of the bare stream ("raw"), from "1", "2" and "4" holders, of a plain write to the "disk".

    `cpu_s`: CPU time of both ends, for the bare stream and for one holder.
    """

    bytes: int
    rounds: tuple[dict[str, float], ...]
    cpu_s: tuple[dict[str, float], ...]
    capped: Capped
    delayed: Capped
    faults: Faults

    def rate(self, name: str) -> float:
        return median([rates[name] for rates in self.rounds])

    @property
    def over_raw(self) -> list[float]:
        return [rates["1"] / rates["raw"] for rates in self.rounds]

    @property
    def cpu_over_raw(self) -> float:
        return median([cpu["1"] / cpu["raw"] for cpu in self.cpu_s])


def measure(say: Say, version_mib: int = VERSION_MIB) -> Measured:
    """Takes two minutes."""
    with Processes() as processes:
        say(f"transfer: {NUM_HOLDERS} holders of {version_mib} MiB start")
        with (processes.root / VERSION).open("wb") as file:
            for _ in range(version_mib):
                file.write(os.urandom(MIB))
        told = [
            processes.background("benchmarks.traffic.transfer_holder", number == 0)[1] for number in range(NUM_HOLDERS)
        ]
        holders = msgspec.convert(told, tuple[Holder, ...])
        endpoints = [tcp_endpoint(holder.address) for holder in holders]
        ports = [endpoint[1] for endpoint in endpoints if endpoint is not None]
        _, proxies = processes.background("benchmarks.traffic.delay_proxy", ports)
        return processes.child("benchmarks.traffic.transfer_fetcher", Measured, Plan(holders, tuple(proxies)))


def figures(measured: Measured) -> list[Figure]:
    what = f"{measured.bytes / MIB:.0f} MiB, verified and on the disk, over loopback"
    capped = f"{what}; each holder sends {CAP_MIB_S} MiB/s"
    return [
        Figure.of(
            measured.over_raw,
            name="one_holder_over_raw",
            unit="x",
            how=f"{what}, from one holder by the bare stream's rate; median of rounds",
            reference=measured.rate("raw"),
            reference_how="MiB/s of hivemind's bare stream between the same two processes, nothing verified or stored",
            target=0.7,
            at_least=True,
            details={
                "mib_s": measured.rate("1"),
                "cpu_of_raw": measured.cpu_over_raw,
                "plain_write_mib_s": measured.rate("disk"),
            },
        ),
        _four_over_one("four_capped_over_one", measured.capped, 3.5, capped),
        _four_over_one(
            "four_delayed_over_one", measured.delayed, 2.0, f"{capped} over a line with {DELAY_MS} ms there and back"
        ),
        Figure.of(
            measured.capped.pings_s,
            share=0.95,
            name="call_while_four_send",
            unit="s",
            how="95th percentile of small calls to the holders during that capped transfer from four",
            target=0.1,
        ),
        Figure(
            name="with_faults",
            value=measured.faults.rate,
            unit="MiB/s",
            how=f"{what}; of four capped holders one lies and one is killed in mid transfer",
            reference=measured.capped.four,
            reference_how="the same without faults",
            broken=measured.faults.broken,
        ),
    ]


def _four_over_one(name: str, capped: Capped, target: float, how: str) -> Figure:
    return Figure(
        name=name,
        value=capped.four / capped.one,
        unit="x",
        how=f"{how}: the rate from four holders by that from one",
        reference=capped.one,
        reference_how="MiB/s from one holder",
        target=target,
        at_least=True,
        details={"four_mib_s": capped.four},
    )


def section(measured: Measured) -> dict[str, Any]:
    """The figures under plain names, for the JSON."""
    lines = {
        name: {
            "one_mib_s": capped.one,
            "four_mib_s": capped.four,
            "four_over_one": capped.four / capped.one,
            "call_p50_s": median(capped.pings_s),
            "call_p95_s": quantile(capped.pings_s, 0.95),
        }
        for name, capped in (("capped", measured.capped), ("delayed", measured.delayed))
    }
    return lines | {
        "version_bytes": measured.bytes,
        "raw_mib_s": measured.rate("raw"),
        "plain_write_mib_s": measured.rate("disk"),
        "holders_mib_s": {name: measured.rate(name) for name in ("1", "2", "4")},
        "one_over_raw": median(measured.over_raw),
        "one_over_raw_cpu": measured.cpu_over_raw,
        "cap_mib_s": CAP_MIB_S,
        "delay_ms": DELAY_MS,
        "faults": {"mib_s": measured.faults.rate, "wrong": measured.faults.broken},
    }

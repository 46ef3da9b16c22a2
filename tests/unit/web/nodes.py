"""A node with fixed answers but a real event ring and server, for tests of the page and the command line."""

import asyncio
import contextlib
import json
import os
import threading
from collections.abc import AsyncIterator, Iterator
from datetime import UTC
from pathlib import Path

from p2prl.config.limits import Limits, SensorReadings, changed, decide, paused, resumed
from p2prl.core.pause import report
from p2prl.environments.display import DecodedCompletion, DecodedGroup, Piece, Reading, TrainedSample, Turn
from p2prl.errors import ConfigError
from p2prl.telemetry import figures
from p2prl.telemetry import report as r
from p2prl.telemetry import status as s
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.logs import LogLine
from p2prl.telemetry.metrics import Metrics
from p2prl.versions.chain.credit import Credit
from p2prl.web.app import AccessSettings, make_app
from p2prl.web.server import Server, listen, port_of, url_of
from tests.factories import identity

TOKEN = "t" * 43
HOSTILE = "<img src=x onerror=alert(1)>\x1b[31m"
PEER = "12D3KooWGRUACHjNvQkRkWbzDXfHkzJ7kLUxYBSGBrtaFDPjwsLb"
STARTED_AT = 1_790_000_000.0


def status(**over: object) -> s.Status:
    fields: dict = {
        "version": "0.1.0",
        "node": s.NodeStatus(peer_id=PEER, name="quiet-otter", started_at=s.rfc3339(STARTED_AT)),
        "swarm": s.SwarmStatus(
            id="7c1e" * 16,
            recipe="addition",
            policy_version="1.42.deadbeef",
            term=1,
            leader=PEER,
            role="leader",
            peers_alive=3,
            num_nodes=4,
            peers_relayed=1,
            reachability="direct",
            addresses=(f"/ip4/127.0.0.1/tcp/7001/p2p/{PEER}",),
            invite=f"p2prl://{'7c1e' * 16}?peer=/ip4/127.0.0.1/tcp/7001/p2p/{PEER}",
        ),
        "state": s.StateStatus(now="working"),
        "policy": s.PolicyStatus(version="1.41.cafecafe", step=41, behind=1, staleness_p50=1.0, staleness_p95=3.0),
        "rates": s.RateStatus(
            rollout_tokens_per_s=1840.0, up_bytes_per_s=1.2e6, down_bytes_per_s=3.4e6, up_cap_bytes_per_s=2e6
        ),
        "given": s.GivenStatus(
            groups=1204,
            admitted=1150,
            refused={"stale": 4},
            waiting=50,
            too_old=3,
            screened_out=9,
            tokens=31000,
            sent_bytes=740000,
            achievement="since you joined, the model has improved",
        ),
        "training": s.TrainingStatus(
            step=42,
            reward_mean=0.81,
            reward_first=0.74,
            reward_last=0.81,
            num_groups=1344,
            counted_groups=1344,
            eval_sets={"longer sums": (0.4, 0.2)},
            learners={HOSTILE: s.LearnerRow(groups=8, share=0.25, tokens_per_s=660, parts=5, checked=2)},
        ),
        "fetches": (
            s.FetchStatus(
                version="1.43.deadbeef",
                kind="anchor",
                num_bytes=120_000_000,
                of_bytes=269_060_520,
                bytes_per_s=3.1e6,
                num_peers=2,
            ),
        ),
        "health": (s.HealthItem(code="clock_skew", message="clock is 2.4 s ahead", fix="enable NTP"),),
    }
    return s.Status(**(fields | over))


class Node:
    """Implements `Commands` without a swarm."""

    def __init__(self) -> None:
        self.status = status()
        self.stopped: list[float] = []
        self.asked: list[tuple] = []
        self.set = Limits()
        self.step_rows: list[s.StepRow] = []
        self.removed: tuple[str, ...] = ()
        self.on_stop = lambda: None
        self.numbers = figures.Series()
        for step in range(60):
            row = {figure.name: 0.5 + step / (200 + len(figure.name)) for figure in figures.figures_of(self.status)}
            row |= {"up_bytes_per_s": 1.2e6 + 1e4 * step, "down_bytes_per_s": 3.4e6 - 2e4 * step, "peers": 3.0}
            row |= {"version": 42.0 + step, "held_version": 41.0 + step, "tokens_per_s": 1840.0 - step}
            self.numbers.record(STARTED_AT + step * 10, row)

    def stop(self, timeout_s: float) -> None:
        self.stopped.append(timeout_s)
        self.on_stop()

    async def peers(self) -> list[s.PeerRow]:
        return [
            s.PeerRow(
                peer_id=PEER,
                name=HOSTILE,
                role="full",
                rtt_s=0.023,
                version="1.42.deadbeef",
                step=42,
                groups=812,
                leader=True,
                share=0.625,
                run_groups=5000,
                run_share=0.5,
                accelerator_bytes=24 * 2**30,
                tokens_per_s=480,
                behind=0,
            ),
            s.PeerRow(
                peer_id=PEER[::-1],
                name="amber-fox",
                role="rollout",
                path="relay",
                seen_s=8.0,
                groups=900,
                version="1.39.cafecafe",
                step=39,
                share=0.01,
                run_groups=625,
                run_share=0.0625,
                behind=3,
                received_bytes=4_000_000,
                sent_bytes=1_200_000,
            ),
            s.PeerRow(peer_id=PEER[1:], name="late-heron", role="rollout", presence="left", seen_s=300.0),
        ]

    def weights(self) -> s.WeightsReport:
        """Return two keyframes and the deltas between them, as a node keeps them."""
        rows = []
        for step in range(42, 29, -1):
            keyframe = s.WayRow(kind="anchor", num_bytes=269_060_520, held=True)
            ways = [s.WayRow(kind="delta", base_step=step - 1, num_bytes=1_010_000 + 3000 * step, held=step > 31)]
            ways += [keyframe] if step in (32, 40) else []
            has_state = step in (32, 40, 42)
            rows.append(
                s.VersionRow(
                    step=step,
                    version=f"1.{step}.deadbeef",
                    published_at=STARTED_AT + 60 * step,
                    ways=tuple(ways),
                    state_bytes=269_060_520 if has_state else 0,
                    held_bytes=(269_060_520 if has_state else 0) + (ways[0].num_bytes if step > 31 else 0),
                    kept="newest" if step == 42 else "anchor" if has_state else "within max age" if step > 31 else "",
                    holders=(PEER,) if step == 42 else (PEER[::-1],) if step == 39 else (),
                )
            )
        held_bytes = sum(row.held_bytes for row in rows)
        return s.WeightsReport(
            head="1.42.deadbeef", full_bytes=269_060_520, held_bytes=held_bytes, home_bytes=held_bytes + 10**6,
            budget_bytes=10**10, newest=1,
            num_peers=2, versions=tuple(rows),
            awaited=s.AwaitedRow(version="1.44.deadbeef", num_files=3, whole_files=1, num_bytes=4000, here_bytes=3000),
        )  # fmt: skip

    def series(self, names: tuple[str, ...], since_s: float, points: int) -> dict[str, list[float | None]]:
        return self.numbers.columns(names, 0.0, points)

    async def curve(self) -> dict[str, list[float | None]]:
        return {
            "t": [0, 1, 21, 42],
            "at": [None, STARTED_AT, STARTED_AT + 600, STARTED_AT + 900],
            "reward": [None, 0.5, 0.6, 0.8],
            "eval_reward": [0.5, None, None, 0.7],
            "eval_error": [0.03, None, None, 0.02],
            "eval_base": [0.5] * 4,
            "eval_set_1": [0.2, None, None, 0.4],
            "lr": [None, 2e-6, 2e-6, 5e-7],
            "entropy": [None] * 4,
            "novelty": [None, 0.1, 0.2, 0.3],
            f"reward/{HOSTILE}": [None, -3.0, -2.0, None],
        }

    def steps(self, limit: int) -> list[s.StepRow]:
        return self.step_rows[-limit:]

    def changes(self) -> tuple[s.Change, ...]:
        return s.Change(step=30, settings=("given up",)), s.Change(step=21, settings=(HOSTILE,))

    async def runs(self) -> list[s.RunRow]:
        curve = {"t": [0, 10, 30], "reward": [None, 0.4, 0.45], "eval_reward": [0.5, 0.625, 0.25]}
        scores = {"best_step": 10, "best_score": 0.625, "last_step": 30, "last_score": 0.25}
        return [
            s.RunRow(name="addition", id="7c1e7c1e", settings={"reward.functions": "sum"}),
            s.RunRow(
                name="unread", id="0a0a0a0a", problem="the store lacks a version", settings={"reward.functions": "sum"}
            ),
            s.RunRow(
                name="hasty", id="5b5b5b5b", step=30, curve=curve, settings={"reward.functions": HOSTILE}, **scores
            ),
        ]

    async def report(self, run: str) -> r.Report:
        if run:
            return r.Report(name="hasty", id=run, step=30, is_finished=True)
        before, after = (r.SampleCompletion(step=step, text=HOSTILE, reward=0.5) for step in (0, 40))
        return r.Report(
            name="addition",
            id="7c1e7c1e",
            step=42,
            summary="The score has improved.",
            changes=(r.ScoreChange(measure=HOSTILE, before=0.3, after=0.7, standard_error=0.02, detectable=0.056),),
            measure="held-out reward",
            best_step=40,
            best_score=0.7,
            findings=(r.Finding(code="loops", message=HOSTILE, first_step=20, fix="see `p2prl answers`", command=""),),
            labels=(r.LabelRow(label=HOSTILE, num_prompts=9, before=None, after=0.25, given=0.5),),
            examples=(r.Example(prompt=HOSTILE, before=before, after=after),),
        )

    async def usage(self) -> s.Usage:
        gpu = s.GpuUsage(name="RTX 3060", busy_share=0.97, memory_bytes=9 * 10**9, total_memory_bytes=12 * 10**9)
        return s.Usage(cpu_share=0.25, num_cpus=8, memory_bytes=2 * 10**9, total_memory_bytes=16 * 10**9, gpus=(gpu,))

    def logs(self, level: str, component: str, since_s: float, limit: int) -> list[LogLine]:
        lines = [
            LogLine(
                t=s.rfc3339(STARTED_AT), level="info", component="rollout", event="group done", values={"reward": 0.62}
            ),
            LogLine(
                t=s.rfc3339(STARTED_AT), level="warning", component="receive", event="refused", values={"peer": HOSTILE}
            ),
        ]
        return [line for line in lines if component in ("", line.component)][-limit:]

    async def answers(
        self, order: str, step: int | None, peer: str, task: str, limit: int, beside: int | None
    ) -> Reading:
        """Return one group, or none of the peer `nobody`."""
        self.asked.append((order, step, peer, task, limit))
        if peer == "nobody":
            return Reading(note="no peers have a name or id that begins so")
        pieces = (Piece(41, "it is "), Piece(42, HOSTILE))
        drawn = (Turn(HOSTILE), Turn("the environment's words", False), Turn(f"it is {HOSTILE}", pieces=pieces))
        answers = (
            DecodedCompletion(drawn, 1.0, "right", 5, "stop"),
            DecodedCompletion((Turn("5"),), 0.0, "expected 4", 1, "length"),
        )
        shown = DecodedGroup(7, f"2 + 2 = {HOSTILE}", answers)
        steps = (41,) if beside is None else (beside, 41)
        groups = (TrainedSample(f"1.{each}.cafecafe", each, PEER, HOSTILE, STARTED_AT, 0.5, shown) for each in steps)
        return Reading(PEER, "", tuple(groups))

    async def improvement(self) -> s.BeforeAndAfter:
        return s.BeforeAndAfter(prompt=HOSTILE, before="5", after="4", after_step=40, after_reward=1.0, num_prompts=8)

    async def credit(self) -> dict[str, Credit]:
        return {"today": Credit(8, 32, 3), "ever": Credit(1157, 9000, 210)}

    def limits(self) -> s.LimitsReport:
        return report(self.set, SensorReadings(), decide(self.set, SensorReadings(), STARTED_AT, UTC))

    def limit(self, changes: dict[str, str]) -> None:
        self.set = changed(self.set, changes)

    def pause(self, time: str) -> None:
        self.set = paused(self.set, time, STARTED_AT, UTC)
        self.status = status(state=s.StateStatus(now="paused", reasons=("user",), why=self.limits().rests))

    async def swarms(self) -> list[s.SwarmRow]:
        return [s.SwarmRow(name="sums@calm-eel", task=HOSTILE)]

    async def search_swarms(self) -> list[s.SwarmRow]:
        self.asked.append(("search",))
        return [s.SwarmRow(name="words@calm-eel", task=HOSTILE, state="3 nodes, step 7")]

    def invite(self) -> str:
        return self.status.swarm.invite and f"{self.status.swarm.invite}#key=secret{len(self.removed) or ''}"

    def members(self) -> s.MembersReport:
        names = {identity(1).peer_id: "ann", identity(2).peer_id: HOSTILE}
        removed = {peer: names.pop(peer) for peer in self.removed}
        return s.MembersReport(owner=self.status.node.peer_id, members=names, removed=removed)

    def revoke(self, keep: tuple[str, ...], remove: tuple[str, ...]) -> None:
        self.asked.append((keep, remove))
        self.removed += remove

    def helpers(self) -> s.HelpersReport:
        rows = (
            s.HelperRow(peer_id=identity(1).peer_id, name="ann", state="barred", is_offering=True, run_groups=40),
            s.HelperRow(peer_id=identity(2).peer_id, name=HOSTILE, state="offered", is_offering=True),
            s.HelperRow(peer_id=identity(3).peer_id, name="carl", state="accepted", is_offering=True),
        )
        return s.HelpersReport(helpers=rows, has_key=True)

    def sign_helpers(self, accept: tuple[str, ...], revoke: tuple[str, ...]) -> None:
        self.asked.append((accept, revoke))

    async def join(self, swarm: str) -> None:
        if "@" not in swarm:
            raise ConfigError("no such swarm")
        self.asked.append((swarm,))

    def resume(self) -> None:
        self.set, self.status = resumed(self.set), status()

    def config(self) -> list[s.ConfigValue]:
        return [s.ConfigValue(key="web.port", value=8420, origin="default")]

    def recipe(self) -> dict[str, object]:
        shown = {"title": f"Learns to add numbers. {HOSTILE}", "page": "https://sums.example/"}
        return {**shown, "name": "addition", "learner": {"learning_rate": 1e-4}}

    async def doctor(self) -> s.DoctorReport:
        return s.DoctorReport(checks=(s.Check(name="disk", message="212 GB free"), s.Check(level="warn", name="clock")))


class Served:
    """A node and its running server."""

    def __init__(self, node: Node, ring: EventBuffer, server: Server, url: str, port: int, metrics: Metrics) -> None:
        self.node, self.ring, self.server, self.url, self.port, self.metrics = node, ring, server, url, port, metrics


@contextlib.asynccontextmanager
async def served(ring: EventBuffer | None = None, port: int = 0) -> AsyncIterator[Served]:
    node, ring, metrics = Node(), ring or EventBuffer(), Metrics("0.1.0")
    sock = listen("127.0.0.1", port)
    app = make_app(lambda: node.status, node, ring, metrics, AccessSettings(TOKEN, port_of(sock)))
    url = url_of(sock)
    server = Server(app, sock)
    await server.start()
    try:
        yield Served(node, ring, server, url, int(url.rpartition(":")[2]), metrics)
    finally:
        ring.close()
        await server.stop()


@contextlib.contextmanager
def served_in_thread(home: Path) -> Iterator[Served]:
    """Serve in a thread and write the home's node.json and token, for the synchronous command line."""
    ready, box = threading.Event(), {}

    async def main() -> None:
        async with served() as each:
            box["served"], box["loop"], box["done"] = each, asyncio.get_running_loop(), asyncio.Event()
            ready.set()
            await box["done"].wait()

    thread = threading.Thread(target=asyncio.run, args=(main(),))
    thread.start()
    assert ready.wait(100)
    state = home / "state"
    state.mkdir(parents=True, mode=0o700, exist_ok=True)
    (state / "node.json").write_text(
        json.dumps({"pid": os.getpid(), "url": box["served"].url, "started_at": STARTED_AT})
    )
    (state / "api.token").write_text(TOKEN)
    try:
        yield box["served"]
    finally:
        box["loop"].call_soon_threadsafe(box["done"].set)
        thread.join(100)

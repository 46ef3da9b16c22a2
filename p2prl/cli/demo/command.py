"""`p2prl demo`: a real swarm on this machine, until it has learned.

The leader is the elected node that runs the optimiser, and each election starts a new term. The committee is the learners
that compute a step's gradient together. The demo can kill the leader or another member, to show the recovery.

It shows a live table, then a summary. The exit code is 1 if the target reward is not reached in time.
"""

import json
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from typing import Any

import click
import msgspec

from p2prl.cli.demo.nodes import SILENT, DemoNode, DemoNodes
from p2prl.cli.demo.view import Snapshot, View, open_view
from p2prl.cli.render import echo
from p2prl.errors import P2prlError

POLL_S = 0.5


@click.command()
@click.option("--nodes", default=4, show_default=True, type=click.IntRange(1, 32), help="The number of nodes to start.")
@click.option(
    "--target-reward", default=0.9, show_default=True, type=click.FloatRange(0, 1), help="End at this mean reward."
)
@click.option(
    "--kill-leader-at",
    type=click.IntRange(1),
    metavar="VERSION",
    help="Kill the leader at this version, to see another take over.",
)
@click.option(
    "--learners", type=click.IntRange(1, 16), help="How many nodes train the model. By default, what the recipe says."
)
@click.option(
    "--kill-member-at",
    type=click.IntRange(1),
    metavar="VERSION",
    help="Kill a learner other than the leader at this version.",
)
@click.option("--seed", type=int, help="Give the nodes the same identities each time.")
@click.option("--recipe", help="The recipe to train. Default: addition.")
@click.option("--limit", "limit_s", default=600.0, show_default=True, help="Give up after this many seconds.")
@click.option("--stay", is_flag=True, help="Keep the swarm running after the target, until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print the summary as one JSON line.")
def demo(
    nodes: int, target_reward: float, kill_leader_at: int | None, learners: int | None, seed: int | None, recipe: str | None,
    kill_member_at: int | None, limit_s: float, stay: bool, as_json: bool,
) -> None:  # fmt: skip
    """Watch a small swarm learn on this machine.

    Several nodes start, find each other, choose a leader and train a small model together. Everything is removed at the
    end.
    """
    from p2prl import recipe as recipes

    text = recipes.find(recipe or "addition")[1]  # raises what each node would raise
    if learners:
        text = with_committee(text, learners)
    size = recipes.parse(text, f"{recipe or 'addition'} with --learners").learner.committee
    if kill_member_at and min(size, nodes) < 2:
        raise click.UsageError("--kill-member-at needs at least two --learners and two --nodes")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # exit by an exception, so that the nodes are cleaned up
    with closing(open_view()) as view, closing(DemoNodes(nodes, text, seed)) as swarm:
        view.say(f"Starting {nodes} nodes; the first one needs some seconds.")
        task = "its task" if recipe else "to add numbers"
        view.say(f"The model learns {task}, until its mean score (the reward) reaches {target_reward}.")
        failover = Failover(swarm, kill_leader_at)
        death = MemberDeath(swarm, kill_member_at, failover)
        snapshots = watch(swarm, failover, death, view, target_reward)
        snapshot = next(snapshots)
        while snapshot.reward < target_reward or not (failover.is_over and death.is_over) or not swarm.are_together():
            if snapshot.elapsed_s > limit_s:
                raise P2prlError(why_unfinished(snapshot, failover, death, limit_s))
            snapshot = next(snapshots)
        summary = summarize(snapshot, failover, death)
        if stay:
            failover.notes.append("The target is reached. Ctrl-C ends the swarm.")
            with suppress(KeyboardInterrupt):
                for _ in snapshots:  # shows the swarm
                    continue
    echo(json.dumps(summary) if as_json else "\n".join((*snapshot.learners, summary_text(summary))))


def why_unfinished(snapshot: Snapshot, failover: Failover, death: MemberDeath, limit_s: float) -> str:
    if snapshot.reward < snapshot.target:
        return (
            f"the mean reward is {snapshot.reward:.2f} after {limit_s:.0f} s, the target is {snapshot.target}. Allow "
            "more time with --limit, or set a lower --target-reward"
        )
    if not failover.is_over:
        missing = "the failover of --kill-leader-at is not complete"
    elif not death.is_over:
        missing = "--kill-member-at is not complete"
    else:
        missing = "some nodes are still behind"
    return f"the target is reached, but after {limit_s:.0f} s {missing}. Allow more time with --limit"


def watch(swarm: DemoNodes, failover: Failover, death: MemberDeath, view: View, target: float) -> Iterator[Snapshot]:
    """Start the swarm, then show it twice a second."""
    started = time.monotonic()
    swarm.start()
    while True:
        swarm.poll()
        failover.advance()
        death.advance()
        snapshot = Snapshot(
            elapsed_s=time.monotonic() - started,
            target=target,
            page=swarm.page(),
            statuses=swarm.statuses,
            notes=tuple(failover.notes),
        )
        view.show(snapshot)
        yield snapshot
        time.sleep(POLL_S)


class Failover:
    """Kills the leader at a version, and restarts it once another node has published one."""

    def __init__(self, swarm: DemoNodes, kill_at: int | None) -> None:
        self._swarm = swarm
        self._kill_at = kill_at
        self._killed: DemoNode | None = None
        self._killed_at = 0.0
        self.last_status = SILENT  # of the leader before it was killed; SILENT is the empty status
        self.seconds: float | None = None  # until another node published a version
        self.notes: list[str] = []

    @property
    def is_over(self) -> bool:
        """Whether the killed node has rejoined, perhaps as the leader. Always true when no leader is to be killed."""
        if self._kill_at is None:
            return True
        status = self._killed.status if self._killed else SILENT
        return self.seconds is not None and status.training.step > 0 and status.swarm.term > self.last_status.swarm.term

    def advance(self) -> None:
        if self._killed is not None:
            if self.seconds is None:
                self._restart(self._killed)
            return
        leader = next((candidate for candidate in self._swarm.nodes if candidate.status.swarm.role == "leader"), None)
        if (
            self._kill_at is None
            or leader is None
            or leader.status.training.step < self._kill_at
            or SILENT in self._swarm.statuses
        ):
            return
        self._killed = leader
        self.last_status = leader.status
        leader.kill()
        self._killed_at = time.time()
        self.notes.append(f"Killed the leader at version {self.last_status.training.step}.")

    def _restart(self, killed: DemoNode) -> None:
        """Start the node again if a survivor holds a version of a higher term."""
        changes = [change for status in self._swarm.statuses for change in status.failover.term_changed_at]
        times = [
            change.at
            for change in changes
            if change.term > self.last_status.swarm.term and change.at >= self._killed_at
        ]
        if times:
            self.seconds = min(times) - self._killed_at
            self.notes.append(f"Another node leads after {self.seconds:.1f} s. Restarting the killed one.")
            self._swarm.launch(killed)


class MemberDeath:
    """Kills a learner that does not lead, and restarts it once a version was made without it."""

    def __init__(self, swarm: DemoNodes, kill_at: int | None, failover: Failover) -> None:
        self._swarm = swarm
        self._kill_at = kill_at
        self._failover = failover
        self._killed: tuple[DemoNode, float, int] | None = None  # with the time and the newest version
        self.last_status = SILENT
        self.seconds: float | None = None  # until the second version after it: the first may have had its gradient

    @property
    def is_over(self) -> bool:
        return self._kill_at is None or self.seconds is not None

    def advance(self) -> None:
        training = max((status.training for status in self._swarm.statuses), key=lambda candidate: candidate.step)
        if self.is_over or training.step < (self._kill_at or 0):
            return
        if self._killed is not None:
            node, killed_at, step = self._killed
            if training.step >= step + 2:
                self.seconds = time.monotonic() - killed_at
                self._failover.notes.append(f"Two more versions after {self.seconds:.1f} s. Restarting the member.")
                self._swarm.launch(node)
        elif SILENT not in self._swarm.statuses:
            others = {
                candidate.status.node.peer_id: candidate
                for candidate in self._swarm.nodes
                if candidate.status.swarm.role != "leader"
            }
            # The killed leader has left the committee.
            others.pop(self._failover.last_status.node.peer_id if len(others) > 1 else "", None)
            if node := next((others[peer] for peer in training.learners if peer in others), None):
                self._killed = (node, time.monotonic(), training.step)
                self.last_status = node.status
                node.kill()
                self._failover.notes.append(f"Killed a member of the committee at version {training.step}.")


def summarize(snapshot: Snapshot, failover: Failover, death: MemberDeath) -> dict[str, Any]:
    """Return what `demo --json` prints."""
    statuses = snapshot.statuses
    furthest = snapshot.furthest
    leader = next((status for status in statuses if status.swarm.role == "leader"), furthest)
    all_statuses = [*statuses, failover.last_status, death.last_status]  # a restarted node counts from 0
    refused: Counter[str] = Counter()
    for status in all_statuses:
        refused.update(status.given.refused)  # `given`: the rollouts that the node contributed
    return {
        "schema": 1,
        "reward_first": furthest.training.reward_first,
        "reward_last": furthest.training.reward_last,
        "versions": furthest.training.step,
        "groups": {
            "made": sum(status.given.groups for status in all_statuses),
            "admitted": furthest.training.num_groups + leader.training.buffered,
            "refused": refused,
        },
        "bytes": {
            kind: sum(status.traffic.sent.get(kind, 0) for status in all_statuses)
            for kind in ("announce", "group", "weights")
        },
        "age": {"p50": leader.policy.staleness_p50, "p95": leader.policy.staleness_p95},  # staleness, in versions
        "learners": msgspec.to_builtins(furthest.training.learners),
        "member_death_s": death.seconds,
        "failover_s": failover.seconds,
        "terms": sorted({change.term for status in all_statuses for change in status.failover.term_changed_at}),
        "nodes": [
            {
                "peer_id": status.node.peer_id,
                "role": status.swarm.role,
                "version": status.swarm.policy_version,
                "step": status.training.step,
            }
            for status in statuses
        ],
        "wall_s": snapshot.elapsed_s,
    }


def with_committee(text: str, size: int) -> str:
    """Return a recipe's text with another number of learners."""
    text = re.sub(r"(?m)^committee *=.*$", "", text)
    line = f"[learner]\ncommittee = {size}\n"
    changed, num_replaced = re.subn(r"(?m)^\[learner\].*\n", line, text)
    return changed if num_replaced else f"{text}\n{line}"


def summary_text(summary: dict[str, Any]) -> str:
    return (
        f"The mean reward rose from {summary['reward_first']:.2f} to {summary['reward_last']:.2f} in "
        f"{summary['versions']} versions and {summary['wall_s']:.0f} s, with {summary['groups']['admitted']} rollout "
        "groups.\nTo teach a model something of your own, with your friends: p2prl recipe new"
    )

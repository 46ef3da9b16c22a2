"""Update the status, the metrics for plots and Prometheus, and the free disk space, once a second."""

import asyncio
import math
from collections import deque

from p2prl.errors import NotMember
from p2prl.leadership.store import NONE_IS_ABLE
from p2prl.node.achievement import ProgressLog
from p2prl.node.loops import Loops
from p2prl.node.status.control import Control
from p2prl.node.status.status import Rates, make_status
from p2prl.node.storage import disk
from p2prl.node.stores import Stores
from p2prl.planning.machine import MachinePlan
from p2prl.telemetry.logs import Logs
from p2prl.telemetry.status import Status, encode

STATUS_S = 1.0
RATE_S = 60  # rounds over which rates are averaged
MIN_RATE_S = 15.0  # so that the first download does not dwarf all later rates in a chart
DISCOVERY_S = 60.0  # after the start, before a missing learner is reported
FOUNDER_IS_AWAY = "no computer that the founder lets train is online and ready, so the model stays as it is"
SCORER_S = 10.0  # the same with reward code, where a forgotten --trust-code is the likelier cause


class StatusLoop:
    def __init__(self, stores: Stores, loops: Loops, plan: MachinePlan | None = None) -> None:
        self._stores = stores
        self._loops = loops
        self._plan = plan
        measures = stores.context.measures
        measures.planned_speed = plan.learn_speed if plan else 0
        measures.learn_speed = measures.planned_speed  # until it is measured
        self._warn_from = stores.context.now() + (SCORER_S if stores.context.recipe.has_reward_code else DISCOVERY_S)
        self._rates = Rates(started_at=stores.context.unix())

    def status(self) -> Status:
        self._stores.contributors.count()
        self._stores.achievement.update()
        if self._loops.contribution is not None:  # so that a version or a score is never shown without its warning
            self._loops.contribution.check_training()
        return make_status(self._stores, self._loops, self._rates)

    async def run(self, control: Control, logs: Logs) -> None:
        context = self._stores.context
        logs.name_of = self._stores.peers.name_of
        alive = frozenset[str]()
        progress = ProgressLog(context.now())
        totals = deque[tuple[float, ...]](maxlen=RATE_S + 1)  # time, tokens, bytes sent and bytes received
        while True:
            traffic = context.transport.traffic()
            rollout = self._loops.rollout
            num_tokens = rollout.num_tokens if rollout is not None else 0
            totals.append((context.now(), num_tokens, sum(traffic.sent.values()), sum(traffic.received.values())))
            elapsed_s, *amounts = (new - old for new, old in zip(totals[-1], totals[0], strict=True))
            self._rates = Rates(self._rates.started_at, *(amount / max(MIN_RATE_S, elapsed_s) for amount in amounts))
            snapshot = self.status()
            control.record(snapshot)
            capacity = context.recipe.learner.groups_per_step
            context.measures.refresh(snapshot, traffic, snapshot.training.buffered, capacity)
            context.measures.machine(self._stores.leadership.lag_s, self._stores.peers.skew_s)
            context.log.events.publish("status", encode(snapshot))
            before_alive = alive
            alive = frozenset(self._stores.peers.others())
            for peer in sorted(alive ^ before_alive):
                context.log.events.publish("peer", encode({"peer_id": peer, "alive": peer in alive}))
            self.warn_if_no_learner()
            if line := progress.next_line(snapshot.given, context.now()):
                context.log.info(line)
            logs.flush()
            await asyncio.sleep(STATUS_S)

    def warn_if_no_learner(self) -> None:
        """Warn if nobody in the swarm can train its model."""
        context = self._stores.context
        peers = self._stores.peers
        infos = peers.infos()
        live = peers.others()
        leadership = self._stores.leadership
        last = leadership.last_leader
        # `offers_to_learn`: able and willing to train. `can_learn`: also authorised by the swarm's founder.
        is_learner = context.can_learn if context.recipe.has_reward_code else context.offers_to_learn
        is_cut_off = "no_peers" in context.log.notices  # so it knows nothing of the swarm's machines
        hears_learner = any(infos[peer].can_learn for peer in live if peer in infos)
        is_volunteer = bool(context.rosters.learners()) and not context.rosters.names(context.me)
        if NotMember.code in context.log.notices or context.recipe.is_outdated:  # No missing learner is the cause.
            context.log.clear(NONE_IS_ABLE)
        elif peers.is_absent(last) and not leadership.is_leader_online and not leadership.candidates():
            consenting = " that agreed to run this swarm's reward code" if context.recipe.has_reward_code else ""
            text = f"no learner{consenting} is online, so the model stays as it is"
            if is_volunteer:
                text = FOUNDER_IS_AWAY
            owner = "the swarm's founder" if context.rosters.founder else f"the owner of {peers.name_of(last)}"
            fix = f"ask {owner} to start one. This node then goes on by itself; until then, a pause frees its memory"
            context.log.notice(NONE_IS_ABLE, text, fix)
        elif is_learner or is_cut_off or leadership.leader in live or hears_learner:
            context.log.clear(NONE_IS_ABLE)
        elif is_volunteer and context.now() >= self._warn_from:
            context.log.notice(NONE_IS_ABLE, FOUNDER_IS_AWAY, "nothing; this node goes on when one returns")
        elif context.recipe.has_reward_code and context.now() >= self._warn_from:
            text = "no learner that agreed to run this swarm's reward code is online, so nothing is scored or trained"
            fix = "wait for the founder's node, or start a node that may learn with: p2prl run --trust-code"
            context.log.notice(NONE_IS_ABLE, text, fix)
        elif context.now() >= self._warn_from:
            size = f"{math.ceil(self._plan.needed_bytes / 1e9)} GB" if self._plan else "more"
            fix = f"invite one with {size} of free memory, on a GPU or slower in RAM"
            # `no_learner`: why this machine is too small to train, or "".
            if self._plan and not self._plan.no_learner and context.recipe.may_learn(context.me):
                fix = f"this machine could: start its node with --role full, or {fix}"
            context.log.notice(NONE_IS_ABLE, "no machine in this swarm can train its model, so it stays as it is", fix)

    async def watch_disk(self) -> None:
        context = self._stores.context
        version_bytes = self._stores.versions.state_path(self._stores.versions.base).stat().st_size
        while True:
            room = disk.assess(disk.free_bytes(context.home), version_bytes, context.pause.disk_full)
            fix = f"free some space at {context.home.state} and {context.home.cache}; the node then goes on by itself"
            context.pause.disk(room.full, room.message, fix)
            await asyncio.sleep(STATUS_S)

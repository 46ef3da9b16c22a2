"""Create, start and stop the background loops of one node.

The leader is the elected learner that runs the optimiser, and the standby is next in line. The committee is the learners
that share a step's gradient computation.

No process and no socket is created here. The engine, trainer and environment come as `Ports` (interfaces), so that the
simulator runs the same loops with scripted ones.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from p2prl.core.gpu_lock import GpuLock
from p2prl.core.pause import END_S
from p2prl.core.ports import ChildPort, Ports
from p2prl.core.supervisor import Supervisor, end_tasks
from p2prl.errors import P2prlError, PreflightFailed
from p2prl.evaluation.loops.best_exchange import BestExchange
from p2prl.evaluation.loops.curve_exchange import CurveExchange
from p2prl.evaluation.loops.evaluator import Evaluator
from p2prl.evaluation.loops.judge_check import JudgeCheck
from p2prl.evaluation.loops.kl_reference import KlReference
from p2prl.evaluation.loops.last_score import LastScore
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.groups import admission
from p2prl.groups.admission_loop import AdmissionLoop
from p2prl.groups.episodes.host import EpisodeHost
from p2prl.groups.episodes.remote import Hosts
from p2prl.groups.exchange import GroupExchange
from p2prl.groups.reward_queue import ScoringLoop
from p2prl.groups.samples import SampleReader
from p2prl.groups.verdicts import Verdicts
from p2prl.leadership.duty import DutyServer
from p2prl.learner.committee.leader import Committee
from p2prl.learner.committee.member import CommitteeMember
from p2prl.learner.load import LeaderLoad
from p2prl.learner.loop import LearnerLoop
from p2prl.learner.standby import Standby
from p2prl.learner.trainer_client import TrainerClient
from p2prl.learner.warm_start import WarmStart
from p2prl.node.catch_up import catch_up
from p2prl.node.notices.branch_notices import BranchNotices
from p2prl.node.notices.contribution import Contribution
from p2prl.node.notices.losses import Losses
from p2prl.node.public.split_notice import SplitNotice
from p2prl.node.public.swarm_news import ask_for_heads, serve_news
from p2prl.node.removal_pin import RemovalPin
from p2prl.node.resting import Resting
from p2prl.node.stores import Stores
from p2prl.node.succession import NUM_ASKED, Succession
from p2prl.peers.card_exchange import CardExchange
from p2prl.peers.loop import PeersLoop
from p2prl.peers.reach import serve_reach, watch_reach
from p2prl.peers.record_exchange import RecordExchange
from p2prl.recipe import Recipe
from p2prl.records import Hello
from p2prl.rollout.loop import RolloutLoop
from p2prl.trust.suspicion import WorkerSuspicion
from p2prl.versions.sync.follower import Follower

PRUNE_S = 60.0
GRACE_S = 1.0  # for work to end by itself when the node pauses


class Loops:
    """`probe` finds out which node answers at an address of our own peer id; `on_fatal` ends the node."""

    def __init__(
        self,
        stores: Stores,
        ports: Ports,
        threads: int,
        vocab_size: int | None,
        probe: Callable[[str], Awaitable[Hello | None]],
        on_fatal: Callable[[P2prlError], None],
        takes_turns: bool = False,
        *,
        needs_consent: Callable[[Recipe, Recipe], str],
    ) -> None:
        """`takes_turns`: whether the machine has a GPU without room for both engine and trainer."""
        self._stores = stores
        self._ports = ports
        self._threads = threads
        self._vocab_size = vocab_size
        context = stores.context
        versions = stores.versions
        # `offers_to_learn`: it may become the leader. `offers_to_help`: it may join the committee.
        trains = context.offers_to_learn or context.offers_to_help
        self._gpu_lock = GpuLock(takes_turns and trains and context.generates)
        self.supervisor = Supervisor(context.clock, context.log)
        self.records = RecordExchange(context, stores.peers, lambda: versions.head, probe, on_fatal)
        self.peers = PeersLoop(context, stores.peers, self.records, on_fatal)
        leadership = stores.leadership
        self.follower = Follower(
            context,
            stores.peers,
            versions,
            leadership.validators,
            lambda: leadership.members,
            leadership.is_in_committee,
        )
        self._recovery = CollapseRecovery(context, stores.peers, versions, self.follower.weights, stores.evaluation)
        # Tells workers whether their groups were accepted.
        self.verdicts = Verdicts(context, stores.leadership, stores.groups)
        self.succession = Succession(stores, needs_consent)  # moves the node to a successor recipe
        self.admission: AdmissionLoop | None = None  # validates peers' groups
        self.exchange: GroupExchange | None = None
        self.samples: SampleReader | None = None
        self.host: EpisodeHost | None = None  # of episodes with tools
        self.contribution: Contribution | None = None
        self.evaluator: Evaluator | None = None
        self.rollout: RolloutLoop | None = None
        self.learner: LearnerLoop | None = None

    async def start(self) -> None:
        """Start the loops. The node of an outdated recipe only follows its swarm, and serves what it has."""
        context = self._stores.context
        peers = self._stores.peers
        supervisor = self.supervisor
        if context.recipe.is_outdated:
            await context.transport.start()
            stores = self._stores
            self.samples = SampleReader(context, peers, stores.leadership, stores.groups, None, self._ports.environment)
        else:
            await self._open_groups()
        await self.peers.meeting.follow_consent()
        await self.peers.dial()
        await self._check_network()
        supervisor.start("succession", self.succession.run)
        supervisor.start("membership", self.peers.run)
        supervisor.start("search", self.peers.search)
        supervisor.start("ipfs", self.peers.meeting.run)
        supervisor.start("meeting", self.peers.meeting.search)
        self.contribution = Contribution(self._stores)
        supervisor.start("contribution", self.contribution.run)
        supervisor.start("losses", Losses(self._stores).run)
        supervisor.start("branches", BranchNotices(self._stores).run)
        if context.members and context.members.owner == context.me:
            supervisor.start("removal", RemovalPin(self._stores, context.members).run)
        supervisor.start("weights", self.follower.run)
        supervisor.start("copies", self.follower.copies.run)
        supervisor.start("scrub", self.follower.copies.scrub)
        supervisor.start("keyframes", self.follower.copies.restore_keyframes)
        supervisor.start("memory", self.follower.copies.free_during_pauses)
        supervisor.start("election", self._stores.leadership.run)
        # A node without an engine needs it too, to take the scores of others.
        evaluator = Evaluator(context, peers, self._stores.versions, self._stores.leadership, self._stores.evaluation)
        self.evaluator = evaluator
        self._start_catching_up(evaluator)
        if self.admission and self.exchange:
            self._start_training(self.admission, self.exchange, evaluator)
        else:
            supervisor.start("catch_up", partial(catch_up, self._stores, self.follower))
        serve_reach(context.transport)
        supervisor.start("reach", partial(watch_reach, context, peers))  # whether peers can reach our port
        if context.rosters.founder:  # strangers may find this swarm, and others through it
            serve_news(self._stores)  # progress reports for non-members
            if context.config.node.role != "relay" and not context.recipe.is_outdated:
                supervisor.start("resting", Resting(self._stores, self.rollout, self.peers.visit).run)
            supervisor.start("heads", partial(ask_for_heads, self._stores))
            supervisor.start("split", SplitNotice(self._stores).run)
            supervisor.start("opinions", self._stores.cross_check.run)  # learners check each other's versions
            supervisor.start("cards", CardExchange(context, peers).run)  # signed listings of public swarms
        supervisor.start("lag", self._watch_lag)

    async def _open_groups(self) -> None:
        """Start the environment before the transport, as the limits on peers' groups depend on it."""
        context = self._stores.context
        peers = self._stores.peers
        versions = self._stores.versions
        leadership = self._stores.leadership
        groups = self._stores.groups
        ports = self._ports
        verdicts = self.verdicts
        ready = await ports.environment.start()
        groups.prompts.set_period(ready.period)
        rules = admission.rules_of(
            context.recipe, ready.tokenizer_hash, ready.stop_ids, ready.num_prompts, self._vocab_size
        )
        await context.transport.start()
        self.admission = AdmissionLoop(
            context, versions, groups, verdicts, ports.environment, rules, self.follower.manifests.learn
        )
        self.exchange = GroupExchange(context, peers, versions, leadership, groups, self.admission, verdicts)
        self.samples = SampleReader(context, peers, leadership, groups, self.exchange, ports.environment)

    def _start_training(self, admitting: AdmissionLoop, exchange: GroupExchange, evaluator: Evaluator) -> None:
        """Start the loops that generate, exchange, score and train on groups."""
        context = self._stores.context
        peers = self._stores.peers
        versions = self._stores.versions
        leadership = self._stores.leadership
        groups = self._stores.groups
        ports = self._ports
        supervisor = self.supervisor
        verdicts = self.verdicts
        supervisor.start("receive", exchange.run)
        supervisor.start("admission", admitting.run)
        if context.recipe.has_reward_code:
            supervisor.start("rewards", exchange.rewards.run)
            scoring = ScoringLoop(context, leadership, groups, verdicts, ports.environment, lambda: versions.head.step)
            supervisor.start("scoring", scoring.run)
        if context.recipe.has_reward_code and context.offers_to_learn and not context.recipe.has_tools:
            judges = JudgeCheck(context, peers, leadership, groups, self._stores.evaluation.scores, ports.environment)
            supervisor.start("judges", judges.run)
        hosts = None
        if context.recipe.has_tools:
            self.host = EpisodeHost(context, groups, ports.environment, lambda: versions.head, self._vocab_size)
            hosts = Hosts(context, leadership, self.host, self._vocab_size)
            supervisor.start("episodes", self.host.run)
        if context.offers_to_learn or context.offers_to_help:
            self._start_learner(exchange)
        if context.recipe.eval.prompts and context.recipe.learner.last_version:
            supervisor.start("last_score", LastScore(context, versions, leadership, self._stores.evaluation).run)
        if context.generates:
            self.rollout = RolloutLoop(
                context,
                versions,
                leadership,
                groups,
                exchange,
                evaluator,
                self._recovery,
                ports.engine,
                ports.environment,
                self._threads,
                self._gpu_lock,
                hosts,
            )
            supervisor.start("rollout", partial(self._run_unless_paused, self.rollout.run, ports.engine))
        supervisor.start("prune", self._prune)

    def _start_catching_up(self, evaluator: Evaluator) -> None:
        """Start the loops that fetch the curves and the versions which this node has missed."""
        stores = self._stores
        shared = (stores.context, stores.peers, stores.versions, stores.evaluation)
        curves = CurveExchange(*shared)
        self.supervisor.start("curves", curves.run)
        self._reference = KlReference(*shared, curves, self.follower.weights)
        if stores.context.recipe.kl_reference_step:
            self.supervisor.start("reference", self._reference.run)
        if stores.context.recipe.eval.prompts:
            best = BestExchange(*shared, curves, evaluator.best, self.follower.weights, self._recovery)
            self.supervisor.start("best", best.run)
            self.supervisor.start("best_offers", best.prepare_offers)

    async def _check_network(self) -> None:
        """Raises PreflightFailed when the bootstraps are in another swarm, unless that may be a successor of ours."""
        try:
            await self.peers.check_network()
        except PreflightFailed:
            exchange = self.succession.exchange
            reached = [report.peer for report in self.peers.reports if report.peer]
            all_replied = await exchange.ask(reached[:NUM_ASKED])
            if not all_replied or exchange.unreadable:
                return  # the succession loop asks again, or tells the owner to update
            await self.peers.check_network()
            self._stores.context.log.clear("wrong_network")

    def _start_learner(self, exchange: GroupExchange) -> None:
        context = self._stores.context
        peers = self._stores.peers
        versions = self._stores.versions
        leadership = self._stores.leadership
        groups = self._stores.groups
        member = CommitteeMember(context, versions, leadership, groups, exchange, self._gpu_lock)
        # `WorkerSuspicion` keeps a committee member from framing a worker.
        suspicion = WorkerSuspicion(context.me, context.trust.logprobs, self.verdicts.check_logprobs)
        committee = Committee(context, peers, versions, leadership, suspicion)
        standby = Standby(context, versions, leadership)
        process = self._ports.trainer
        trainer = TrainerClient(
            context, versions, process, self._threads, self._gpu_lock, self._reference.provide, self._ports.environment
        )
        self.learner = LearnerLoop(
            context,
            versions,
            self.follower.weights,
            leadership,
            groups,
            self.verdicts,
            committee,
            member,
            standby,
            trainer,
            self._threads,
            self._gpu_lock,
            LeaderLoad(context, groups, lambda: self._ports.environment.cpu_s / self._threads),
            peers,
            self._recovery,
            WarmStart(context, leadership, self._ports.environment, trainer),
        )
        self.supervisor.start("train", partial(self._run_unless_paused, self.learner.run, process))
        if context.rosters.founder:
            DutyServer(context, peers, versions, leadership, self.learner.shifts, self.learner.need)
        self.supervisor.start("standby", standby.run)
        self.supervisor.start("handover", self.learner.handover.run)
        if context.recipe.sampling.is_verifiable:
            # Audits check that a group was sampled from the version that it names.
            self.supervisor.start("audits", self.learner.audit_queue.run)
        if context.offers_to_help:
            self.supervisor.start("committee", committee.run)

    async def _run_unless_paused(self, run: Callable[[], Awaitable[None]], process: ChildPort) -> None:
        """Keep a loop running while the node may work. A pause ends its process, which frees its memory."""
        pause = self._stores.context.pause
        while True:
            await pause.until(is_paused=False)
            working = asyncio.ensure_future(run())
            pausing = asyncio.create_task(pause.until(is_paused=True))
            try:
                await asyncio.wait({working, pausing}, return_when=asyncio.FIRST_COMPLETED)
                is_urgent = pause.reason == "in_use" and process is self._ports.engine  # a game waits for the GPU
                if pausing.done() and not is_urgent:
                    await asyncio.wait({working}, timeout=GRACE_S)
                if working.done():
                    await working  # raises its failure
            finally:
                await end_tasks([working, pausing])
            await process.stop(END_S)

    @property
    def is_drained(self) -> bool:
        """Whether a draining node has announced its current batch and version, or can't do so any more."""
        if self.learner is not None and not self.learner.is_drained:
            return False
        if self.rollout is None or self.rollout.waiting == "draining":
            return True
        health = self.supervisor.health.get("rollout")
        if health is not None and not health.ok:
            return True  # the loop failed and waits for its next start, without a batch
        return self.rollout.version is None or not self._ports.engine.alive

    async def stop(self) -> None:
        """End the loops, then the processes behind the ports."""
        await self.supervisor.stop()
        services = (self._stores.leadership, self.exchange, self.admission, self.verdicts)
        for service in filter(None, services):
            await service.stop()
        ports = self._ports
        await asyncio.gather(ports.engine.stop(), ports.trainer.stop(), ports.environment.stop())

    async def free_versions(self, *, saves_head: bool) -> None:
        """Free the memory that holds versions, after `stop`."""
        if saves_head:
            await self.follower.copies.save_before_stop()
        self._stores.versions.free_unread()
        self._stores.versions.files.memory.close()

    async def _watch_lag(self) -> None:
        await self.supervisor.watch_lag(self._stores.leadership.record_loop_lag)

    async def _prune(self) -> None:
        while True:
            await asyncio.sleep(PRUNE_S)
            await self._stores.groups.prune()

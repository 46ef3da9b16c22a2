"""Decides which nodes evaluate a version on held-out prompts, and sends their scores to the leader.

Each version that is due is evaluated by the leader, if it has an engine, and by `eval.nodes` others, chosen by its hash. In
a swarm with a founder, learners also evaluate versions to check the leader: see `evaluation/loops/cross_check.py`. A node
evaluates only versions whose weights it has. Scores from new peers, which have few verified groups, are ignored.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, NamedTuple

from blake3 import blake3
from msgspec import Meta
from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, PeerError
from p2prl.evaluation.details import decoded_details
from p2prl.evaluation.loops.best_keeper import BestKeeper
from p2prl.evaluation.results import MAX_VALUE, Score
from p2prl.evaluation.scores import Head, Measurement
from p2prl.evaluation.store import EvaluationStore
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.leadership.store import Leadership
from p2prl.peers.store import Peers
from p2prl.records import MAX_REWARD_FUNCTIONS, EncodedDetails, Name, Version, Wire
from p2prl.runtime import codec
from p2prl.step_records import UNIT_RANGE
from p2prl.versions.store import Versions

METHOD = "score"
PATIENCE_S = 300.0  # for which a score is expected although this node is not working on it
ByFunction = Annotated[dict[Name, float], Meta(max_length=MAX_REWARD_FUNCTIONS)]


class ScoreReport(Wire, frozen=True):
    """Mean rewards of held-out prompts under a version.

    `rewards` has that of the recipe's own prompts. `sets` has an entry for each extra test set, None if it was not evaluated.
    """

    version: Version
    rewards: tuple[float, ...]
    error: float
    sets: tuple[float | None, ...] = ()
    unscored: Annotated[float, Meta(ge=0, le=1)] = 0.0  # the share of completions without a reward
    functions: ByFunction = {}
    function_errors: ByFunction = {}
    details: EncodedDetails = b""


class EvaluationJob(NamedTuple):
    """An evaluation that this node must run.

    `is_cross_check`: the score only serves this node's check of the learner, and is not reported.
    """

    head: Head
    is_cross_check: bool


class Evaluator:
    def __init__(
        self, context: NodeContext, peers: Peers, versions: Versions, leadership: Leadership, store: EvaluationStore
    ) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._store = store
        self._leadership = leadership
        self.best = BestKeeper(context, versions, store)
        self._scheduled = (versions.head.step if versions.is_finished else 0, context.now())  # a step, and since when
        self._least_unscored = 1.0  # in this node's cross-checks
        store.scores.on_move = self._moved
        context.transport.serve(METHOD, self._on_score)

    def _moved(self, version: Version) -> None:
        scores = self._store.scores
        if scores.every and not scores.is_last(version) and version.step != self._scheduled[0]:
            self._scheduled = (version.step, self._context.now())
            self._warn_if_nobody_scores()
        self.best.moved(version)

    def _warn_if_nobody_scores(self) -> None:
        context = self._context
        needs_others = context.recipe.has_reward_code and self._leadership.leads and not context.generates
        if not needs_others or self._other_evaluators():
            context.log.clear("no_evaluator")
            return
        context.log.notice(
            "no_evaluator",
            "versions get no held-out score, since no node both generates and runs the reward code",
            "run this node with --role full, or score a version with `p2prl eval RECIPE`",
        )

    def pending_step(self) -> int | None:
        """Return the newest trained version that is due, while its score can be expected."""
        context = self._context
        step, since = self._scheduled
        if not self._store.scores.every or not step or step in self._store.history.scores:
            return None
        scores_here = context.generates and (context.can_learn or not context.recipe.has_reward_code)
        is_expected = context.now() - since < PATIENCE_S and (scores_here or self._other_evaluators())
        return step if self._store.is_evaluating or is_expected else None

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Mark the time in which this node works on a job of `due`."""
        self._store.is_evaluating = True
        step_before = self._scheduled[0]
        try:
            yield
        finally:
            self._store.is_evaluating = False
            if self._scheduled[0] != step_before:  # it had to wait for this job
                self._scheduled = (self._scheduled[0], self._context.now())

    @property
    def usually_unscored(self) -> float:
        return self._store.history.usually_unscored

    def due(self) -> EvaluationJob | None:
        """Pop the evaluation that this node must run now, if any."""
        scores = self._store.scores
        leadership = self._leadership
        # Every learner cross-checks routinely, since it recognises a collapse only by its own earlier scores.
        scores.is_scored_here = leadership.leads or self._is_validator
        if self._context.recipe.eval.completions and self._versions.head == self._versions.base:
            scores.postpone()  # Reading its many prompts would delay the first step.
            return None
        if not (leadership.leads or leadership.leader) or (due := scores.take_due()) is None:
            return None
        if self._context.recipe.has_reward_code and not self._context.can_learn:
            return None
        # `is_last`: a former leader's final version, which is due outside the periodic schedule.
        is_ours = leadership.leads or (self._is_chosen(due.version) and not scores.is_last(due.version))
        cross_checks = self._is_validator and (scores.needs_cross_check(due.version) or scores.is_last(due.version))
        if not self._versions.has_state(due.version) or not (is_ours or cross_checks):
            return None
        return EvaluationJob(due, not is_ours)

    @property
    def _is_validator(self) -> bool:
        """Whether this node is a learner that cross-checks the leader's versions."""
        return bool(self._context.rosters.founder) and self._context.can_learn and not self._leadership.leads

    def _can_score(self, peer: str) -> bool:
        """Reward code runs on learners only."""
        if not self._context.recipe.has_reward_code:
            return True
        info = self._peers.infos().get(peer)
        return info is not None and info.can_learn and self._context.rosters.may_learn(peer)

    def _other_evaluators(self) -> list[str]:
        infos = self._peers.infos()
        return [peer for peer, info in infos.items() if info.role in ("full", "rollout") and self._can_score(peer)]

    def _is_chosen(self, version: Version) -> bool:
        infos = self._peers.infos()
        eligible = {self._context.me, *self._other_evaluators()} - {self._leadership.leader}
        sort_keys = {peer: blake3(version.hash + peer.encode()).digest() for peer in eligible}
        wanted = self._context.recipe.eval.nodes
        num_members = self._peers.num_members()
        knows_few = num_members > 2 * (len(infos) + 1) and not self._context.recipe.has_reward_code
        if knows_few:  # too few to rank: choose ourselves with probability wanted / num_members
            return int.from_bytes(sort_keys[self._context.me][:8]) * num_members < wanted << 64
        return self._context.me in sorted(eligible, key=sort_keys.__getitem__)[:wanted]

    def private_prompts(self, num_prompts: int | None) -> list[int]:
        """Return training prompts that follow from this node's key, if it checks another learner's versions.

        The held-out prompts are public, so a leader could publish weights that fail on all others.
        """
        return self.own_prompts(self._context.recipe.eval.prompts, num_prompts) if self._is_validator else []

    def own_prompts(self, count: int, num_prompts: int | None) -> list[int]:
        """Return training prompts that no other node can predict."""
        context = self._context
        secret = context.identity.sign(b"p2prl private prompts 1\0" + context.swarm).hex()
        return [prompt_index(secret, self._versions.base, number, num_prompts) for number in range(count)]

    def cross_check(self, head: Head, score: Score, private: Score | None, reward_range: tuple[float, float]) -> None:
        """Hold another learner's version against this node's own score, unless lost completions leave it in doubt.

        `private`: the score on `private_prompts`. `reward_range`: the lowest and highest reward of a completion.
        """
        scores = self._store.scores
        step = head.version.step
        if not (self._is_validator and self._versions.tree.is_valid(head.manifest_id)):
            return
        # Only this node's own losses count as usual: a leader could claim to have none.
        self._least_unscored = min(self._least_unscored, score.unscored)
        held_out = Measurement(score.reward, score.error, step)
        on_private = None
        if private is not None and private.is_reliable(self._least_unscored):
            on_private = Measurement(private.reward, private.error, step)
        if score.is_reliable(self._least_unscored) or scores.has_surely_collapsed(held_out, score.unscored, on_private):
            if self._context.recipe.has_reward_code:
                scores.observe_range(*reward_range)
            scores.measured(head, held_out, on_private)

    async def report(self, version: Version, score: Score) -> None:
        """Record the score of a finished evaluation, and send it to the leader."""
        self._record(self._context.me, version, score)
        if not self._leadership.leads and (leader := self._leadership.leader) and self._shares_judge(leader):
            report = ScoreReport(
                version=version,
                rewards=(score.reward,),
                error=score.error,
                sets=score.sets,
                unscored=score.unscored,
                functions=score.functions,
                function_errors=score.function_errors,
                details=score.details.encoded(),
            )
            try:
                await self._context.transport.call(leader, METHOD, codec.encode(report))
            except PeerError as error:
                self._context.log.blame(error, leader)

    def _is_on_chain(self, version: Version) -> bool:
        tree = self._versions.tree
        return tree.is_on_chain(self._versions.head_id, tree.find(version) or b"")

    def _shares_judge(self, leader: str) -> bool:
        """Whether this node's scores may be mixed with the leader's. One without an engine has none of its own."""
        context = self._context
        if not context.recipe.has_reward_code or context.recipe.has_tools or context.trust.judges.agrees(leader):
            return True
        info = self._peers.infos().get(leader)
        return info is not None and info.role == "learner" and not context.trust.judges.differs(leader)

    async def _on_score(self, peer: str, body: bytes) -> bytes:
        report = codec.decode(body, ScoreReport)
        values = [value for value in (*report.rewards, *report.sets, report.error) if value is not None]
        values += [*report.functions.values(), *report.function_errors.values()]
        low, high = (-MAX_VALUE, MAX_VALUE) if self._context.recipe.has_reward_code else UNIT_RANGE
        if not report.rewards or not all(low <= value <= high for value in values):
            raise BadRecord(f"sent a score that is not between {low:g} and {high:g}", peer=peer)
        if not self._can_score(peer):
            return b""
        is_due = bool(self._store.scores.every) and not self._store.scores.is_last(report.version)
        if (
            self._is_on_chain(report.version)
            and is_due
            and not self._context.trust.standing(peer).is_new
            and not self._context.trust.standing(peer).is_quarantined
        ):
            score = Score(
                reward=report.rewards[0],
                error=report.error,
                sets=report.sets,
                unscored=report.unscored,
                functions=report.functions,
                function_errors=report.function_errors,
                details=decoded_details(report.details),
            )
            self._record(peer, report.version, score)
        return b""

    def _record(self, peer: str, version: Version, score: Score) -> None:
        recipe = self._context.recipe
        functions = {name: mean for name, mean in score.functions.items() if name in recipe.reward.functions}
        errors = {name: error for name, error in score.function_errors.items() if name and name == recipe.eval.best_by}
        self._store.take(peer, version.step, replace(score, functions=functions, function_errors=errors))
        self.best.update(version)

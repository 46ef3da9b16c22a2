"""Learners check each other's versions: one that publishes bad weights, or lies about them, is stopped by two others.

Only learners of the newest roster have an opinion, and none on themselves. A single one is only a warning.
A learner that is sure stays so, and all learners repeat it, until the founder names a version to go on from. So all nodes
come to one result, whatever they heard first, whenever they joined, and also after a restart.
"""

import asyncio
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, PeerError
from p2prl.evaluation.store import EvaluationStore
from p2prl.records import Count, Hash, PeerId, Wire
from p2prl.runtime import codec
from p2prl.runtime.database import Database, mark
from p2prl.runtime.identity import friendly_name
from p2prl.versions.chain.table import GOOD_STEP
from p2prl.versions.store import Versions

TOPIC = "opinion"
SPEAK_S = 10.0
EXPIRES_S = 600.0  # for opinions that are not sure
DOUBTFUL = 3  # versions in a row that make sure
MIN_VALIDATORS = 2
NOTICE = "doubtful_versions"
STOPPED = "stopped_learner"


class Opinion(Wire, frozen=True):
    """The result of a validator's cross-check.

    Says what a validator thinks of the newest versions. `learner` made the doubtful ones; `agreed` is the newest good one.

    `since` is that of the roster: an opinion ends when the founder names a version to go on from.
    """

    judge: PeerId  # the validator: a learner that has evaluated the versions itself
    learner: Annotated[str, Meta(max_length=64)]
    num_doubtful: Count
    reward: float  # of the last one that was scored
    agreed: Hash
    agreed_step: Count  # 0: none is known to be good
    since: Count

    @property
    def is_sure(self) -> bool:
        return self.num_doubtful >= DOUBTFUL

    @property
    def good(self) -> tuple[bool, int, bytes]:
        """The place of `agreed` in an order in which the oldest comes first."""
        return not self.agreed_step, self.agreed_step, self.agreed


class CrossCheck:
    def __init__(self, context: NodeContext, database: Database, versions: Versions, store: EvaluationStore) -> None:
        self._context = context
        self._database = database
        self._versions = versions
        self._store = store
        self._newest: dict[str, tuple[Opinion, float]] = {}  # by validator, with the time at which it was heard
        self._sure: dict[tuple[str, str], tuple[Opinion, bytes]] = {}  # by validator and learner, as signed
        self._good_step = -1  # as it was saved last
        self._scored_since = self._since
        if context.rosters.founder:
            context.transport.subscribe(TOPIC, self._on_opinion)
            for data in self._saved():
                self._take(codec.verify_record(data, Opinion, context.swarm).record, data)
            self._conclude()

    async def run(self) -> None:
        """Tell all nodes what this one thinks, again and again for those that join."""
        context = self._context
        while True:
            if (opinion := self._own()) is not None:
                self._take(opinion, context.sign_record(opinion))
            self._conclude()
            announced = (
                [signed for _, signed in self._sure.values()] if context.can_learn else []
            )  # their validators may be gone
            if opinion is not None and not opinion.is_sure:
                announced.append(context.sign_record(opinion))
            for data in announced:
                try:
                    await context.transport.publish(TOPIC, data)
                except PeerError as error:
                    context.log.blame(error)
            await asyncio.sleep(SPEAK_S)

    def _own(self) -> Opinion | None:
        context = self._context
        scores = self._store.scores
        roster = self._context.rosters.newest
        last = scores.doubtful[-1] if scores.doubtful else scores.agreed
        if roster is None or last is None or not context.can_learn:
            return None
        learner = scores.doubtful[0].head.learner if scores.doubtful else ""
        good = scores.agreed and (scores.agreed.head.manifest_id, scores.agreed.head.version.step)
        if good is None:  # this node has validated for a short time only
            others = (each for each, _ in self._newest.values() if each.judge != learner)
            best = max(others, key=lambda each: each.agreed_step, default=None)
            good = (best.agreed, best.agreed_step) if best else (roster.go_on_from, 0)
        return Opinion(context.me, learner, len(scores.doubtful), last.reward, *good, roster.since)

    def _on_opinion(self, publisher: str, data: bytes) -> None:
        opinion = codec.verify_record(data, Opinion, self._context.swarm, owner=lambda record: record.judge).record
        self._context.rosters.check(publisher, "cross-checks versions")
        if publisher != opinion.judge and not (opinion.is_sure and self._context.rosters.names(opinion.judge)):
            raise BadRecord("sent a cross-check of another learner", peer=publisher)  # a replay
        self._take(opinion, data)
        self._conclude()

    @property
    def _since(self) -> int:
        roster = self._context.rosters.newest
        return -1 if roster is None else roster.since

    def _take(self, opinion: Opinion, data: bytes) -> None:
        if opinion.learner == opinion.judge or opinion.since != self._since:
            return
        self._newest[opinion.judge] = opinion, self._context.now()
        if opinion.is_sure:
            name = opinion.judge, opinion.learner
            before = self._sure.get(name)
            if before is None or opinion.good < before[0].good:
                self._sure[name] = opinion, data
                self._save()

    def _conclude(self) -> None:
        """Stop learners that two others are sure of, and tell this node's owner of a doubt."""
        rosters = self._context.rosters
        log = self._context.log
        now = self._context.now()
        if self._scored_since != self._since:  # the founder chose a version
            self._scored_since = self._since
            self._store.scores.agreed = None
            self._store.scores.forget()
        self._sure = {name: each for name, each in self._sure.items() if each[0].since == self._since}
        self._newest = {
            validator: (opinion, at)
            for validator, (opinion, at) in self._newest.items()
            if now - at < EXPIRES_S and opinion.since == self._since and rosters.may_learn(validator)
        }
        self._stop_learners([opinion for opinion, _ in self._sure.values()])
        doubts = [each for each, _ in self._newest.values() if each.num_doubtful and rosters.may_learn(each.learner)]
        self._store.scores.is_doubted = bool(doubts)
        accused = {each.learner for each in doubts}
        agreed = [
            (each.agreed_step, each.agreed) for validator, (each, _) in self._newest.items() if validator not in accused
        ]
        good, good_id = max(agreed, default=(0, b""))
        manifest = self._versions.manifest(good_id) if doubts else None
        self._store.scores.preferred = manifest and manifest.version
        self._save_good_step(good if doubts else -1)
        if not doubts:
            log.clear(NOTICE)
            return
        text = (
            f"a learner doubts the newest versions of the model: it measures a reward of {doubts[-1].reward:.2f}. "
            f"The last version on which two learners agree is {self._good_step}"
        )
        log.notice(NOTICE, text, "the founder should look at it; p2prl swarm roster --go-on-from VERSION goes back")

    def _stop_learners(self, sure: Iterable[Opinion]) -> None:
        against: dict[str, list[Opinion]] = {}
        for opinion in filter(lambda each: each.learner, sure):  # version 0 has none
            against.setdefault(opinion.learner, []).append(opinion)
        stopped = {learner: opinions for learner, opinions in against.items() if len(opinions) >= MIN_VALIDATORS}
        if not stopped:
            self._context.log.clear(STOPPED)
            return
        good = min((opinion for opinions in stopped.values() for opinion in opinions), key=lambda each: each.good)
        if self._context.rosters.stop(frozenset(stopped), good.agreed):
            self._store.scores.forget()
        names = " and ".join(map(friendly_name, sorted(stopped)))
        text = f"two learners stopped {names} for bad versions; the training went on from version {good.agreed_step}"
        fix = f"the founder should decide: p2prl swarm revoke NAME --go-on-from {good.agreed_step}"
        self._context.log.notice(STOPPED, text, fix)

    # -- the database -----------------------------------------------------------------------------------------------

    def _saved(self) -> list[bytes]:
        rows = self._database.run("SELECT value FROM marks WHERE name = ?", (mark("opinions", self._context.swarm),))
        return msgspec.msgpack.decode(rows[0][0], type=list[bytes]) if rows else []

    def _save(self) -> None:
        """Save who is sure."""
        self._set_mark("opinions", msgspec.msgpack.encode([signed for _, signed in self._sure.values()]))

    def _save_good_step(self, step: int) -> None:
        """Save the version that `p2prl export` prefers while newer ones are doubtful; -1: none are."""
        if step != self._good_step:
            self._good_step = step
            self._set_mark(GOOD_STEP, step)

    def _set_mark(self, name: str, value: object) -> None:
        self._database.run("INSERT OR REPLACE INTO marks VALUES (?, ?)", (mark(name, self._context.swarm), value))

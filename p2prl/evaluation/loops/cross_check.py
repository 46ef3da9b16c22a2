"""Learners cross-check each other's versions, and two of them can stop one that publishes bad weights or false scores.

The roster is the list of learners, signed by the swarm's founder. A version is suspect if its published reward differs from
the one measured here, or if its reward has collapsed. Stopping a learner also rolls its versions back.

A validator is a learner on the founder's newest roster that evaluates another learner's versions itself (`scores.py`). It
gossips its result as an `Opinion`. One validator's suspicion only raises a notice. After CONCLUSIVE_AFTER suspect versions
in a row, its opinion is conclusive: all learners store and repeat it until the founder names a version to resume from. So
all nodes reach the same result, whatever they heard first, whenever they joined, and also after a restart.

An honest leader can collapse a model too. So while its scores are true, it gets time to undo the run's first collapse
itself (`recovery.py`).
"""

import asyncio
from collections.abc import Iterable
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, PeerError
from p2prl.evaluation.store import EvaluationStore
from p2prl.records import Count, Hash, PeerId, Wire
from p2prl.runtime import codec
from p2prl.runtime.database import Database, swarm_key
from p2prl.runtime.identity import friendly_name
from p2prl.versions.chain.table import GOOD_STEP
from p2prl.versions.store import Versions

TOPIC = "opinion"
PUBLISH_EVERY_S = 10.0
EXPIRES_S = 600.0  # for opinions that are not conclusive
CONCLUSIVE_AFTER = 3  # consecutive suspect versions
GRACE = 3  # The first collapse with true scores may last for so many more.
MIN_VALIDATORS = 2
NOTICE = "doubtful_versions"
STOPPED = "stopped_learner"
OPINIONS = "opinions"  # the name under which the database has the conclusive ones


class Opinion(Wire, frozen=True):
    """The result of a validator's cross-check of the newest versions."""

    judge: PeerId  # the validator: a learner that has evaluated the versions itself
    learner: Annotated[str, Meta(max_length=64)]  # who is responsible for the suspect versions; "" if there are none
    num_doubtful: Count  # consecutive suspect versions
    reward: float  # of the last version that was scored
    agreed: Hash  # manifest id of the newest version whose published score the validator confirmed
    agreed_step: Count  # 0: none is known to be good
    since: Count  # `Roster.since`: an opinion lapses when the founder names a version to resume from

    @property
    def is_conclusive(self) -> bool:
        return self.num_doubtful >= CONCLUSIVE_AFTER

    @property
    def rollback_order(self) -> tuple[bool, int, bytes]:
        """A sort key that puts the oldest confirmed version first, and opinions without one last."""
        return not self.agreed_step, self.agreed_step, self.agreed


class Stop(NamedTuple):
    """The learners that others have stopped, and the version that training resumes from, with its manifest's id."""

    learners: frozenset[str]
    agreed: Hash
    agreed_step: int


def stop_of(conclusive: Iterable[Opinion]) -> Stop | None:
    against: dict[str, list[Opinion]] = {}
    for opinion in filter(lambda opinion: opinion.learner, conclusive):  # version 0 has none
        against.setdefault(opinion.learner, []).append(opinion)
    stopped = {learner: opinions for learner, opinions in against.items() if len(opinions) >= MIN_VALIDATORS}
    if not stopped:
        return None
    deciding = (opinion for opinions in stopped.values() for opinion in opinions)
    oldest = min(deciding, key=lambda opinion: opinion.rollback_order)
    return Stop(frozenset(stopped), oldest.agreed, oldest.agreed_step)


class CrossCheck:
    def __init__(self, context: NodeContext, database: Database, versions: Versions, store: EvaluationStore) -> None:
        self._context = context
        self._database = database
        self._versions = versions
        self._store = store
        self._newest: dict[str, tuple[Opinion, float]] = {}  # by validator, with the time at which it was heard
        self._conclusive: dict[tuple[str, str], tuple[Opinion, bytes]] = {}  # by validator and learner, as signed
        self._good_step = -1  # as it was saved last
        self._scored_since = self._since
        if context.rosters.founder:
            context.transport.subscribe(TOPIC, self._on_opinion)
            for data in self._saved():
                self._record(codec.verify_record(data, Opinion, context.swarm).record, data)
            self._conclude()

    async def run(self) -> None:
        """Publish this node's opinion periodically, so that nodes that join later get it too."""
        context = self._context
        while True:
            if (opinion := self._own_opinion()) is not None:
                self._record(opinion, context.sign_record(opinion))
            self._conclude()
            # Learners repeat conclusive opinions, since their validators may have left.
            announced = [signed for _, signed in self._conclusive.values()] if context.can_learn else []
            if opinion is not None and not opinion.is_conclusive:
                announced.append(context.sign_record(opinion))
            for data in announced:
                try:
                    await context.transport.publish(TOPIC, data)
                except PeerError as error:
                    context.log.blame(error)
            await asyncio.sleep(PUBLISH_EVERY_S)

    def _own_opinion(self) -> Opinion | None:
        context = self._context
        scores = self._store.scores
        roster = self._context.rosters.newest
        last = scores.suspects[-1] if scores.suspects else scores.agreed
        if roster is None or last is None or not context.can_learn:
            return None
        learner = scores.suspects[0].head.learner if scores.suspects else ""
        good = scores.agreed and (scores.agreed.head.manifest_id, scores.agreed.head.version.step)
        if good is None:  # this node has validated for a short time only
            others = (opinion for opinion, _ in self._newest.values() if opinion.judge != learner)
            best = max(others, key=lambda opinion: opinion.agreed_step, default=None)
            good = (best.agreed, best.agreed_step) if best else (roster.go_on_from, 0)
        return Opinion(context.me, learner, self._num_doubtful(), last.reward, *good, roster.since)

    def _num_doubtful(self) -> int:
        suspects = self._store.scores.suspects
        if not suspects or any(each.is_hidden for each in suspects) or not self._context.recipe.undoes_collapses:
            return len(suspects)
        is_first = not 0 < self._versions.recoveries_so_far.last_step <= suspects[0].head.version.step
        return max(1, len(suspects) - GRACE) if is_first else len(suspects)

    def _on_opinion(self, publisher: str, data: bytes) -> None:
        opinion = codec.verify_record(data, Opinion, self._context.swarm, owner=lambda record: record.judge).record
        self._context.rosters.check(publisher, "cross-checks versions")
        if publisher != opinion.judge and not (opinion.is_conclusive and self._context.rosters.names(opinion.judge)):
            raise BadRecord("sent a cross-check of another learner", peer=publisher)  # a replay
        self._record(opinion, data)
        self._conclude()

    @property
    def _since(self) -> int:
        """The number of the roster with the founder's last rollback; -1 without a roster."""
        roster = self._context.rosters.newest
        return -1 if roster is None else roster.since

    def _record(self, opinion: Opinion, data: bytes) -> None:
        if opinion.learner == opinion.judge or opinion.since != self._since:
            return
        self._newest[opinion.judge] = opinion, self._context.now()
        if opinion.is_conclusive:
            key = opinion.judge, opinion.learner
            before = self._conclusive.get(key)
            if before is None or opinion.rollback_order < before[0].rollback_order:
                self._conclusive[key] = opinion, data
                self._save()

    def _conclude(self) -> None:
        """Stop learners with two conclusive opinions against them, and show a notice while any version is suspect."""
        rosters = self._context.rosters
        log = self._context.log
        now = self._context.now()
        if self._scored_since != self._since:  # the founder chose a version
            self._scored_since = self._since
            self._store.scores.agreed = None
            self._store.scores.forget()
        self._conclusive = {key: entry for key, entry in self._conclusive.items() if entry[0].since == self._since}
        self._newest = {
            validator: (opinion, at)
            for validator, (opinion, at) in self._newest.items()
            if now - at < EXPIRES_S and opinion.since == self._since and rosters.may_learn(validator)
        }
        self._stop_learners([opinion for opinion, _ in self._conclusive.values()])
        suspicions = [
            opinion
            for opinion, _ in self._newest.values()
            if opinion.num_doubtful and rosters.may_learn(opinion.learner)
        ]
        self._store.scores.is_disputed = bool(suspicions)
        accused = {opinion.learner for opinion in suspicions}
        witnesses = [opinion for opinion, _ in self._newest.values() if opinion.judge not in accused]
        # A learner without suspicions may have started after a collapse, and so have confirmed ruined versions.
        witnesses = [opinion for opinion in witnesses if opinion in suspicions] or witnesses
        good_step, good_id = max(((opinion.agreed_step, opinion.agreed) for opinion in witnesses), default=(0, b""))
        manifest = self._versions.manifest(good_id) if suspicions else None
        self._store.scores.preferred = manifest and manifest.version
        self._save_good_step(good_step if suspicions else -1)
        if not suspicions:
            log.clear(NOTICE)
            return
        doubt = suspicions[-1]
        text = (
            f"the learner {friendly_name(doubt.judge)} doubts the versions after {good_step}: it measures a reward of "
            f"{doubt.reward:.2f}"
        )
        fix = (
            f"the founder should compare a later one with p2prl eval RECIPE --version N --against {good_step}; "
            "p2prl swarm roster --go-on-from VERSION goes back"
        )
        log.notice(NOTICE, text, fix)

    def _stop_learners(self, conclusive: Iterable[Opinion]) -> None:
        if (stop := stop_of(conclusive)) is None:
            self._context.log.clear(STOPPED)
            return
        if self._context.rosters.stop(stop.learners, stop.agreed):
            self._store.scores.forget()
        names = " and ".join(map(friendly_name, sorted(stop.learners)))
        text = f"two learners stopped {names} for bad versions; the training went on from version {stop.agreed_step}"
        fix = f"the founder should decide: p2prl swarm revoke NAME --go-on-from {stop.agreed_step}"
        self._context.log.notice(STOPPED, text, fix)

    # -- the database -----------------------------------------------------------------------------------------------

    def _saved(self) -> list[bytes]:
        rows = self._database.run("SELECT value FROM marks WHERE name = ?", (swarm_key(OPINIONS, self._context.swarm),))
        return msgspec.msgpack.decode(rows[0][0], type=list[bytes]) if rows else []

    def _save(self) -> None:
        """Save the conclusive opinions."""
        self._save_value(OPINIONS, msgspec.msgpack.encode([signed for _, signed in self._conclusive.values()]))

    def _save_good_step(self, step: int) -> None:
        """Save the step that `p2prl export` prefers while newer versions are suspect; -1 if none is."""
        if step != self._good_step:
            self._good_step = step
            self._save_value(GOOD_STEP, step)

    def _save_value(self, name: str, value: object) -> None:
        self._database.run("INSERT OR REPLACE INTO marks VALUES (?, ?)", (swarm_key(name, self._context.swarm), value))

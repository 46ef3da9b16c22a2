"""Tell a node's owner when its work is not used, why, and what helps. "Health good" means that none of this applies.

The work is rollout groups. The leader (the elected learner) admits a group once it has validated it, and may then train on
it. Each training step makes a version.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from p2prl.errors import StoreError
from p2prl.evaluation.diagnosis import diagnose
from p2prl.evaluation.diagnosis.facts import TREND_STEPS, FactReader
from p2prl.groups.admission import REASONS
from p2prl.groups.outcomes import PASSED_OVER, SCREENED_OUT, TRAINED
from p2prl.leadership.store import NO_LEARNER, NONE_IS_ABLE
from p2prl.node.stores import Stores
from p2prl.records import Hash
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.runtime.text import quote
from p2prl.step_records import DEMONSTRATIONS

POLL_S = 2.0
BEHIND_S = 20.0  # grace period for being too far behind, as every node is when it joins
PATIENCE_S = 120.0  # a node is told when none of its groups was trained on for this long,
PATIENCE_VERSIONS = 10  # or for the duration of this many steps, whichever is longer
FIRST_VERSION_S = 1800.0  # while the time of a version is not known, unless the leader says that it fails
CODES = ("behind", "quarantined", "groups_lost", "groups_wait")

SLOW_CONNECTION = "raise or remove swarm.down and swarm.up if you set them, or use a faster connection"
CHECK_ENGINE = "update p2prl and run `p2prl recipe check`; if it goes on, start the node with --engine transformers"
WHY = REASONS | {
    "too_old": "They were too old for the learner when they reached it, or never did.",
    PASSED_OVER: "The leader had them in time, but had more groups than it could use.",
}
REMEDIES = {
    PASSED_OVER: "nothing is wrong here; new members share a quarter of each batch until 10 of their groups are used",
    "too_old": f"this machine or its connection is too slow for the swarm's versions: let it work without limits, "
    f"{SLOW_CONNECTION}, "
    "or ask the founder for a higher learner.max_age",
    "weights_gone": "nothing is wrong here; if it lasts, the founder should raise the learners' storage.cache",
    "unknown_version": "it ends by itself once this node follows the leader's versions",
    "unscored": "nothing is wrong here: the founder's reward code fails",
    "learner_failed": "nothing is wrong here: the leader's owner should look at its log",
    "wrong_precision": "set rollout.dtype to a precision that the recipe takes",
}


class Problem(NamedTuple):
    message: str
    fix: str


class Facts(NamedTuple):
    """All that the problems follow from. Durations count only while the node is at work."""

    max_age: int  # the greatest staleness that the learner accepts, in versions
    patience_s: float
    behind: int = 0  # versions
    too_far_s: float = 0.0  # since it is more than `max_age` behind
    is_quarantined: bool = False
    recent: Counter[str] = Counter()  # outcomes of its last groups
    num_lost_in_a_row: int = 0
    untrained_s: float = 0.0  # since a group of it was in a version
    waiting_s: float = 0.0  # the same, while groups of it have been waiting
    unadmitted_s: float = 0.0  # since the leader admitted one
    since_new_version_s: float = 0.0  # since it got a new version
    is_leader_failing: bool = False  # at a learner's duties, by its own account
    is_new: bool = False  # The leader has not yet checked enough of its groups.
    awaits_warm_start: bool = False


def find(facts: Facts) -> dict[str, Problem]:
    """Return the problem that explains most, by its code, or nothing."""
    if facts.is_quarantined:
        text = "the leader has this node in quarantine, since too many of its groups were refused; this ends after some hours"
        return {"quarantined": Problem(text, CHECK_ENGINE)}
    if facts.too_far_s >= BEHIND_S:
        text = (
            f"this node is {facts.behind} versions behind, and the learner takes rollouts of the last {facts.max_age} only; "
            "it generates none until it has caught up"
        )
        return {"behind": Problem(text, f"wait for the download; if it never catches up, {SLOW_CONNECTION}")}
    # A screened-out group is no loss: it competed with others for a batch, and their rewards varied more.
    losses = Counter({reason: num for reason, num in facts.recent.items() if reason not in (TRAINED, SCREENED_OUT)})
    is_mostly_lost = 2 * losses.total() > facts.recent.total()
    if facts.num_lost_in_a_row and (is_mostly_lost or facts.untrained_s > facts.patience_s):
        return {"groups_lost": _explain_losses(losses, facts.recent.total())}
    if facts.waiting_s > facts.patience_s:
        return {"groups_wait": _explain_wait(facts)}
    return {}


def _explain_losses(losses: Counter[str], num_recent: int) -> Problem:
    ((reason, _),) = losses.most_common(1)
    why = WHY.get(reason, f"The leader says {quote(reason)}.")
    text = f"{losses.total()} of this node's last {num_recent} groups were not trained on. The usual reason: {why}"
    return Problem(text.removesuffix("."), REMEDIES.get(reason, CHECK_ENGINE))


def _explain_wait(facts: Facts) -> Problem:
    since = f"no group of this node is known to be trained on for {facts.waiting_s / 60:.0f} minutes"
    if facts.behind and facts.since_new_version_s > facts.patience_s:
        return Problem(f"{since}: it is {facts.behind} versions behind, and gets no newer one", SLOW_CONNECTION)
    if facts.awaits_warm_start and not facts.is_leader_failing:
        return Problem(f"{since}: the warm start is not finished", "nothing; the leader's status shows its progress")
    if facts.since_new_version_s > facts.patience_s:
        cause = "the leader's machine keeps failing" if facts.is_leader_failing else "the swarm makes no new version"
        return Problem(f"{since}: {cause}", f"the leader's owner should run `{FRIENDS_PROGRAM} doctor`")
    if facts.unadmitted_s > facts.patience_s:
        return Problem(f"{since}: they don't reach the leader, or reach it slowly", SLOW_CONNECTION)
    if facts.is_new:
        return Problem(
            f"{since}: it is new, and the leader checks a few new members at a time", "nothing; its turn will come"
        )
    return Problem(
        f"{since}: the leader has them, but has more groups than it can use", "nothing; their turn will come"
    )


class Contribution:
    """Gathers the `Facts` periodically, and shows the problems that follow from them in the node's status."""

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._reader = FactReader(
            stores.context.recipe, stores.evaluation.table, stores.context.trust.rewards.independent
        )
        self._diagnosed: object = None
        self._findings: dict[str, Problem] = {}
        self._head_id: Hash = stores.versions.head_id
        self._paused_at = self._caught_up_at = self._idle_at = self._head_changed_at = stores.context.now()

    async def run(self) -> None:
        while True:
            self.update()
            await asyncio.sleep(POLL_S)

    def update(self) -> None:
        context = self._stores.context
        self.check_training()
        # A pause, or a notice that the swarm has no learner, already says why no work is used.
        is_explained = context.pause.reason or {NO_LEARNER, NONE_IS_ABLE} & context.log.notices.keys()
        if is_explained or not context.generates or self._stores.versions.is_finished:
            self._paused_at = self._caught_up_at = context.now()
            problems = {}
        else:
            problems = find(self._facts())
        self._show(CODES, problems)

    def check_training(self) -> None:
        """Bring the warnings about new versions and their scores up to date."""
        context = self._stores.context
        versions = self._stores.versions
        evaluation = self._stores.evaluation
        if versions.head_id != self._head_id:
            self._head_id = versions.head_id
            self._head_changed_at = context.now()
        try:
            state = versions.head_id, evaluation.table.last_change(), evaluation.history
            if state == self._diagnosed:
                return
            run = self._reader.read(
                versions.head.step, evaluation.history, evaluation.comparable, is_finished=versions.is_finished
            )
        except StoreError:  # A failing disk has a notice of its own.
            return
        found = diagnose(replace(run, failed_call=context.measures.failed_call))
        findings = {each.code: Problem(each.message, each.fix) for each in found}
        if run.recoveries and run.last_step - run.recoveries[-1].step > TREND_STEPS:
            del findings["recovered"]  # The report keeps it, but the node is healthy again.
        self._show(self._findings | findings, findings)
        self._findings = findings
        self._diagnosed = state

    def _show(self, codes: Iterable[str], problems: Mapping[str, tuple[str, str]]) -> None:
        for code in codes:
            if code in problems:
                self._stores.context.log.notice(code, *problems[code])
            else:
                self._stores.context.log.clear(code)

    def _facts(self) -> Facts:
        stores = self._stores
        now = stores.context.now()
        outcomes = stores.groups.outbox.outcomes
        if not stores.leadership.is_far_ahead():  # the leader is within `max_age` versions of our head
            self._caught_up_at = now
        if not stores.groups.outbox.num_waiting():
            self._idle_at = now
        trained_at = max(outcomes.used_at, self._paused_at)
        return Facts(
            max_age=stores.context.recipe.learner.max_age,
            patience_s=self._patience_s(),
            behind=stores.leadership.newest.step - stores.versions.head.step,
            too_far_s=now - self._caught_up_at,
            is_quarantined=bool(outcomes.quarantined_by) and outcomes.quarantined_by == stores.leadership.leader,
            recent=outcomes.recent(),
            num_lost_in_a_row=outcomes.num_lost_in_a_row,
            untrained_s=now - trained_at,
            waiting_s=now - max(trained_at, self._idle_at),
            unadmitted_s=now - max(outcomes.admitted_at, self._idle_at),
            since_new_version_s=now - self._head_changed_at,
            is_leader_failing=self._is_leader_failing(),
            is_new=stores.context.trust.num_checked(stores.context.me) is not None,
            awaits_warm_start=stores.context.recipe.awaits_warm_start(stores.leadership.newest.step),
        )

    def _is_leader_failing(self) -> bool:
        info = self._stores.peers.infos().get(self._stores.leadership.leader)
        return info is not None and info.num_setbacks > 0

    def _patience_s(self) -> float:
        versions = self._stores.versions
        if (head := versions.manifest(versions.head_id)) is None or DEMONSTRATIONS in head.metrics:
            return PATIENCE_S if self._is_leader_failing() else FIRST_VERSION_S
        version_s = head.metrics.get("wall_s", 0.0) + self._stores.context.recipe.learner.longest_wait_s
        return max(PATIENCE_S, PATIENCE_VERSIONS * version_s)

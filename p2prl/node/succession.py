"""Move a node into its swarm's successor, a changed recipe that continues the run, or tell its owner why it stays.

The lineage is the run's first recipe and its signed successors (`links`). A node follows by itself only those that a
public swarm's founder has signed, or among friends the swarm's owner.

`decide` is the rule. The loop only saves the choice and calls `on_switch`: whoever runs the node then stops it, and starts
one for `Lineage.chosen` (see `node/startup/inheritance.py` for the files that carry over).
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2prl.core.context import NodeContext
from p2prl.core.lineage import VerifiedSuccessor
from p2prl.core.members import Members
from p2prl.founder_code.consent import may_score, stored_consent
from p2prl.node.stores import Stores
from p2prl.peers.lineage_exchange import LineageExchange
from p2prl.recipe import Recipe
from p2prl.recipe.outdated import why_outdated
from p2prl.runtime.backoff import backoff_s
from p2prl.runtime.identity import friendly_name, unique_name
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.runtime.releases import UPDATE

POLL_S = 1.0
ASK_S = 45.0  # between two polls of a random peer, in case an announcement was missed
SEARCH_S = 5.0  # the same for connected non-members, while no other node leads: they may have switched
NUM_ASKED = 3
RETRY_S = 60.0  # after a successor failed to start; doubled with each failure
MAX_RETRY_S = 3600.0
LINGER_S = 20.0  # at most, for transfers of the version that the successor starts from
QUIET_S = 2.0  # without an upload, after which peers count as served
NEWS_S = 86400.0
NOTICE = "successor"
CODE_NOTICE = "successor_code"
OUTDATED_NOTICE = "outdated"


class StartFailure(NamedTuple):
    """A successor could not start on this machine, `times` times in a row."""

    swarm: bytes
    why: str
    times: int = 1


class Decision(NamedTuple):
    """Either a successor to follow, or a notice. `pauses`: stop working, as the old swarm is abandoned."""

    follow: VerifiedSuccessor | None = None
    message: str = ""
    fix: str = ""
    pauses: bool = False


def decide(
    recipe: Recipe,
    newest: Sequence[VerifiedSuccessor],
    follows: bool,
    obstacle: Callable[[Recipe], str],
    command: str,
    owner: str = "",
) -> Decision:
    """Decide for a node that runs `recipe`.

    `newest` has several successors if the lineage forked. `follows` is the setting swarm.follow. `obstacle` returns why
    this machine can't follow a recipe unasked, or "". `command` is how the user calls p2prl. `owner` is the swarm's
    owner.
    """
    others = [link for link in newest if link.swarm != recipe.swarm_id]
    if not others:
        return Decision()
    link = others[0]
    follow = f"{command} recipe follow {link.swarm.hex()[:8]}"
    description = (
        f"{link.recipe.name} from version {link.recipe.start.step} ({'; '.join(link.changes[:4]) or 'no change'})"
    )
    if len(newest) > 1:
        names = " and ".join(each.swarm.hex()[:8] for each in newest[:4])
        message = f"this run was continued more than once, with different recipes: {names}"
        fix = f"the next `p2prl recipe continue` of either one settles it. To choose now: {command} recipe follow ID"
        return Decision(message=message, fix=fix)
    if not recipe.learner.founder and link.signer != owner:
        if why := obstacle(link.recipe):
            description += f", but {why}"
        return Decision(
            message=f"{friendly_name(link.signer)} continued this run as {description}", fix=f"to follow: {follow}"
        )
    signer = "the founder" if recipe.learner.founder else "the swarm's owner"
    if not follows:
        message = f"{signer} continued this run as {description}; swarm.follow is off, so this node stays"
        return Decision(message=message, fix=f"to follow: {follow}")
    if why := obstacle(link.recipe):
        message = f"{signer} continued this run as {description}, but {why}"
        return Decision(message=message, fix=f"to follow now: {follow}", pauses=True)
    return Decision(follow=link)


def takeover_notice(context: NodeContext, members: Members, heir: str, swarm: bytes) -> Decision:
    """Say that `heir` runs the successor `swarm` as its owner. Any member can sign one, so nothing is done unasked."""
    name = unique_name(heir)
    run = swarm.hex()[:8]
    command = context.home.command
    if heir in members.removed:
        message = (
            f"{name} replaced the swarm's owner in {run}, and the owner has removed it since. Its followers train apart"
        )
        return Decision(message=message, fix="nothing, unless you meant to follow it: then ask it for its invite")
    if members.owner != context.me:
        message = f"{name} offers to replace the swarm's owner, and goes on as {run}. Whoever follows it trains apart"
        fix = f"if the members have agreed on that, and you know that node: {command} recipe follow {run}"
        return Decision(message=message, fix=fix)
    followers = [friend for peer, friend in members.known().items() if peer in members.refusals and peer != heir]
    who = f", with {' and '.join(followers[:3])}" if followers else ""
    return Decision(
        message=f"{name} has taken this run over as its owner, and goes on as {run}{who}. This node trains apart from that",
        fix=f"to join, ask that node to run `{FRIENDS_PROGRAM} swarm roster --add {context.me}`, and run its invite. "
        f"To keep the run yours: {command} swarm revoke {heir}",
    )


def outdated_notice(context: NodeContext) -> tuple[str, str]:
    """Say why this node does not train its outdated run, and name the one step."""
    recipe = context.recipe
    message = (
        f"{recipe.name} is outdated, since {why_outdated(recipe)}. This node serves its weights, and does not train"
    )
    step = f"{context.home.command} recipe continue --from {recipe.run_id}"
    if recipe.learner.founder and not context.home.founder.exists():
        return (
            message,
            f"its founder can train it on with `{FRIENDS_PROGRAM} recipe continue`, and this node then follows",
        )
    if context.members and context.members.owner != context.me:
        return (
            message,
            f"its owner can train it on with `{FRIENDS_PROGRAM} recipe continue`, and this node then follows",
        )
    fix = f"to train on under today's rules, with the same weights and members: {step}"
    return message, f"if no other member has done so yet, {fix}" if recipe.is_open_to_all else fix


class Succession:
    """`needs_consent` returns what a recipe takes beyond the one that the owner agreed to, or ""."""

    def __init__(self, stores: Stores, needs_consent: Callable[[Recipe, Recipe], str]) -> None:
        self._stores = stores
        self._context = stores.context
        self.exchange = LineageExchange(stores.context, stores.peers)
        self.on_switch: Callable[[], None] = lambda: None
        self.needs_consent = needs_consent
        self.failure: StartFailure | None = None
        self._started_at = stores.context.now()
        self._asked_at = stores.context.now()
        self._searched_at = stores.context.now()
        self._has_returned = bool(stores.context.members and stores.context.members.has_had_members)
        self._heard_at = dict.fromkeys(stores.context.lineage.links, -math.inf)  # of takeovers, by swarm
        self._extra_resources: dict[bytes, str] = {}  # results of `needs_consent`, by swarm

    async def run(self) -> None:
        announced = set(self._context.lineage.links)
        while True:
            await self._poll_peers()
            target = await self._target()
            if announced != (known := set(self._context.lineage.links)):
                announced = known
                await self.exchange.announce()
            if target is not None:
                await self._linger(target)
                self.on_switch()
                await asyncio.Event().wait()  # until the node has ended
            await asyncio.sleep(POLL_S)

    async def _poll_peers(self) -> None:
        now = self._context.now()
        self._context.lineage.reload()
        await self.exchange.ask_those_ahead()
        owner = self._context.members.owner if self._context.members else ""
        if self._has_returned and owner in self._stores.peers.others():  # It knows what has happened meanwhile.
            self._has_returned = not await self.exchange.ask([owner])
        leader = self._stores.leadership.leader
        has_other_leader = leader != self._context.me and leader in self._stores.peers.live()
        if now - self._asked_at >= ASK_S:
            self._asked_at = now
            await self.exchange.ask_some(1, only_outsiders=False)
        elif now - self._searched_at >= SEARCH_S and not has_other_leader:
            self._searched_at = now
            await self.exchange.ask_some(NUM_ASKED, only_outsiders=True)

    async def _target(self) -> Recipe | None:
        """Return the recipe to start anew with, if there is one; else bring the notices up to date."""
        context = self._context
        lineage = context.lineage
        chosen = lineage.chosen()
        if chosen and chosen[0].swarm_id != context.swarm:
            return chosen[0]
        # The owner's consent to the reward code has changed, which takes a restart.
        if context.recipe.is_successor and may_score(context.recipe, context.home) != context.may_score:
            return context.recipe
        newest = lineage.newest()
        if len(newest) == 1 and newest[0].swarm not in self._extra_resources:
            demands = await asyncio.to_thread(self.needs_consent, lineage.agreed(), newest[0].recipe)
            self._extra_resources[newest[0].swarm] = demands
        owner = context.members.owner if context.members else ""
        outcome = decide(
            context.recipe, newest, context.config.swarm.follow, self._obstacle, context.home.command, owner
        )
        if newest or self.exchange.unreadable:  # peers of the successor are no wrong network
            context.log.clear("wrong_network")
        if outcome.follow:
            lineage.choose(outcome.follow.swarm, by_owner=False)
            return outcome.follow.recipe
        if not outcome.pauses:
            outcome = self._takeover() or outcome
        if self.exchange.unreadable and not outcome.message:  # a successor that this release can't parse
            message = f"this run was continued, but {self.exchange.unreadable}"
            outcome = Decision(
                message=message, fix=UPDATE, pauses=bool(context.rosters.founder and context.config.swarm.follow)
            )
        self._show(outcome)
        return None

    def _takeover(self) -> Decision | None:
        """The owner ends an offer by removing its signer. Members that hear of both at once are still told, for a while."""
        context = self._context
        if (members := context.members) is None:
            return None
        for change, end in context.lineage.takeovers():
            heard_at = self._heard_at.setdefault(change.swarm, context.now())
            is_news = members.owner != context.me and context.now() - heard_at < NEWS_S
            if change.signer != members.owner and (change.signer not in members.removed or is_news):
                return takeover_notice(context, members, change.signer, end.swarm)
        return None

    def _obstacle(self, recipe: Recipe) -> str:
        failure = self.failure
        if failure and failure.swarm == recipe.swarm_id:
            pause_s = backoff_s(failure.times, RETRY_S, MAX_RETRY_S)
            if self._context.now() - self._started_at < pause_s:
                return f"it can't start here: {failure.why}"
        return self._extra_resources.get(recipe.swarm_id, "")

    def _show(self, outcome: Decision) -> None:
        context = self._context
        if outcome.message:
            context.log.notice(NOTICE, outcome.message, outcome.fix)
        else:
            context.log.clear(NOTICE)
        context.pause.hold("the swarm went on in a successor recipe" if outcome.pauses else "")
        if context.recipe.is_outdated:
            if outcome.message or self._stores.versions.is_finished:
                context.log.clear(OUTDATED_NOTICE)
            else:
                context.log.notice(OUTDATED_NOTICE, *outdated_notice(context))
            return
        is_unasked = not context.may_score and stored_consent(context.home, context.recipe.reward.hash) is None
        would_learn = context.config.node.role in ("full", "learner") and context.rosters.may_learn(context.me)
        if context.recipe.is_successor and is_unasked and would_learn:
            message = "this recipe has reward code that you have not agreed to run, so this node is only a worker"
            context.log.notice(CODE_NOTICE, message, f"to read it and decide: {context.home.command} recipe follow")
        elif context.rosters.founder and is_unasked and would_learn:
            message = "the founder has named this node as a learner, but it can lead only if it runs the reward code"
            fix = f"start the node again with `{context.home.command} run`, and add --trust-code or --no-trust-code"
            context.log.notice(CODE_NOTICE, message, fix)
        else:
            context.log.clear(CODE_NOTICE)

    async def _linger(self, target: Recipe) -> None:
        """Stay while peers fetch the successor or its first version, or while this node does: a delta is cheaper now."""
        context = self._context
        versions = self._stores.versions
        began = context.now()
        while context.now() - began < LINGER_S and self._stores.peers.others():
            await asyncio.sleep(QUIET_S)
            # `head` is our newest version, and `held` a peer's.
            is_behind = versions.head.step < target.start.step and (versions.transfers or versions.is_applying)
            is_needed = any(info.held.step < target.start.step for info in self._stores.peers.infos().values())
            if not (is_behind or (is_needed and context.now() - versions.uploads.last_at < QUIET_S)):
                return

"""Tell a node's owner that its versions may give way to another branch, and when versions or credit are lost."""

import asyncio
import contextlib
import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from shlex import quote

from p2prl.errors import PeerError, StoreError
from p2prl.network.addresses import named_peer
from p2prl.node.stores import Stores
from p2prl.records import Hash, Manifest
from p2prl.runtime import codec
from p2prl.versions.chain.credit import credit_damage
from p2prl.versions.chain.forks import MIN_REPORTED
from p2prl.versions.dropped import DAY_S, DroppedBranch

DROPPED = "branch_dropped"
LEFT_BEHIND = "versions_left_behind"
FRIENDS_AWAY = "friends_away"
CREDIT_DAMAGED = "credit_damaged"
POLL_S = 5.0
ALONE_S = 30.0
EXPIRE_EVERY_S = 3600.0
LOCATE_S = 60.0  # Within this time, peers' curves usually show how many versions an absence has really cost.
STAY_ONLINE = "one node that stays online prevents this, even a small one with --role relay"


def num_left_behind(own: Iterable[tuple[int, Hash]], start_step: int, ancestors: Sequence[bytes]) -> int:
    """Count the versions that a successor is known to lack. `own` has their steps and manifest ids, the newest first."""
    num_versions = 0
    for step, manifest_id in own:
        age = start_step - step
        if age >= len(ancestors) or (age >= 0 and manifest_id.startswith(ancestors[age])):
            break
        num_versions += 1
    return num_versions


def is_news(branch: DroppedBranch, now: float) -> bool:
    age_s = now - branch.dropped_at
    return age_s < DAY_S and (branch.is_exact or (abs(age_s) >= LOCATE_S and not branch.is_unlikely))


class BranchNotices:
    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._context = stores.context
        self._started_at = stores.context.now()
        self._alone_since = stores.context.now()
        self._expired_at = -math.inf
        if stores.versions.head == stores.versions.base and not stores.context.rosters.founder:
            self._show_left_behind()

    async def run(self) -> None:
        context = self._context
        if damage := await asyncio.to_thread(credit_damage, context.home.own_manifests):
            context.log.notice(CREDIT_DAMAGED, damage, "check the disk; this notice lasts for a day after each start")
        while True:
            if context.now() - self._expired_at >= EXPIRE_EVERY_S:
                self._expired_at = context.now()
                self._stores.versions.dropped.expire(context.unix())
            if context.now() - self._started_at > DAY_S:
                context.log.clear(LEFT_BEHIND)
                context.log.clear(CREDIT_DAMAGED)
            self._show_dropped()
            self._show_friends_away()
            with contextlib.suppress(StoreError):  # A full disk has a notice of its own.
                self._save_missed_step()
            await asyncio.sleep(POLL_S)

    def _save_missed_step(self) -> None:
        """Save how far the run is ahead, so that `export` knows it after a stop too. A worker's usual lag does not count."""
        context = self._context
        versions = self._stores.versions
        if (step := self._stores.leadership.leaders_step) is None:
            return
        saved = versions.table.missed_step()
        own_step = versions.head.step if versions.is_head_valid else 0
        is_left_behind = context.pause.saves_traffic or step - own_step > context.recipe.learner.max_age
        missed = step if is_left_behind else min(saved, step)
        if missed <= own_step:
            missed = 0
        if missed != saved:
            versions.table.save_missed_step(missed)

    def _show_dropped(self) -> None:
        context = self._context
        recent = [each for each in self._stores.versions.dropped.branches if is_news(each, context.unix())]
        if not recent:
            context.log.clear(DROPPED)
            return
        branch = max(recent, key=lambda each: each.num_versions)
        lost = "lost" if branch.is_exact else "may have lost up to"
        steps = f"{branch.fork_step + 1} to {branch.head.step}"
        message = f"this node {lost} {branch.num_versions} versions ({steps}), because {self._cause(branch)}"
        if len(recent) > 1:
            message += f". That is the longest of {len(recent)} losses within a day, which `p2prl weights` lists"
        fix = branch.how_to_export(context.home) if branch.is_kept else "check the disk, which could not keep them"
        context.log.notice(DROPPED, message, fix)

    def _cause(self, branch: DroppedBranch) -> str:
        rosters = self._context.rosters
        if not branch.rival:
            who = "founder or learners" if rosters.founder else "owner"
            return f"the swarm's {who} chose another version to go on from"
        if branch.rival == self._context.me and self._stores.versions.lost:
            return "it had to go on from an older version after its files were damaged"
        name = self._stores.peers.name_of(branch.rival)
        cause = f"{name} trained on at least as many groups while the two were apart, and only one branch can stay"
        return cause if rosters.founder else f"{cause}; {STAY_ONLINE}"

    def _show_friends_away(self) -> None:
        context = self._context
        stores = self._stores
        trains = stores.leadership.leads and not stores.versions.is_finished
        if not trains or stores.peers.others() or not self._has_friends():
            self._alone_since = context.now()
            context.log.clear(FRIENDS_AWAY)
        elif context.now() - self._alone_since >= ALONE_S:
            message = (
                "this node trains while all its friends are away. If one of them trains apart from it, earlier or later, "
                "only the longer branch of versions stays when they meet"
            )
            context.log.notice(FRIENDS_AWAY, message, STAY_ONLINE)

    def _has_friends(self) -> bool:
        """Whether this node knows another member that may train."""
        context = self._context
        if context.members:
            friends = {context.members.owner, *context.members.known()}
        else:
            friends = {named_peer(address) for address in self._stores.peers.known_addresses()}
        return not context.rosters.founder and any(map(context.rosters.may_learn, friends - {context.me}))

    def _show_left_behind(self) -> None:
        """After the move to a successor, report the versions of the last recipe here that it does not build on."""
        context = self._context
        lineage = context.lineage
        others = {swarm for link in lineage.links.values() for swarm in (link.parent.swarm_id, link.swarm)}
        heads = {swarm: head for swarm in others for head in islice(self._own_chain(swarm), 1)}
        path = lineage.path_to(context.swarm)
        if not heads or not path or path[-1].signer == context.me:
            return
        last = max(heads, key=lambda swarm: heads[swarm].record.published_at)
        at_least = ""
        if link := next((link for link in path if link.parent.swarm_id == last), None):
            own = ((signed.record.version.step, signed.id) for signed in self._own_chain(last))
            num_versions = num_left_behind(own, link.recipe.start.step, link.record.ancestors)
            oldest_named = link.recipe.start.step - len(link.record.ancestors) + 1
            if link.parent.start.step < heads[last].record.version.step - num_versions < oldest_named:
                at_least = "at least "
        elif last != context.swarm and last in lineage.links:  # the run has passed that successor by
            num_versions = heads[last].record.version.step - lineage.links[last].recipe.start.step
        else:
            return
        if num_versions >= MIN_REPORTED:
            name = self._stores.peers.name_of((link or path[-1]).signer)
            file = quote(str(context.home.of(last).recipe_file))
            context.log.notice(
                LEFT_BEHIND,
                f"this node lost {at_least}{num_versions} versions, because {name} continued the run in a new recipe "
                "without them",
                f"the last one stays until you delete it: {context.home.command} export DIR --recipe {file}",
            )

    def _own_chain(self, swarm: bytes) -> Iterator[codec.SignedRecord[Manifest]]:
        """Yield this node's versions of a recipe, the newest first."""
        table = self._stores.versions.table
        manifest_id = table.head(swarm)
        while (data := table.get(manifest_id)) is not None:
            try:
                signed = codec.verify_record(data, Manifest, swarm)
            except PeerError:  # another release or recipe made it
                return
            yield signed
            manifest_id = signed.record.parent_id

"""After a removal, the owner's node pins its newest version, so that nothing which a removed node trains on can count.

The pin is a roster that goes on from that version. Later versions must name the roster's number, which only members learn.
It discards every other branch, so the node first catches up with all members who stay. The owner can accept the loss instead,
with `swarm roster --go-on-from`. Until then, the node does not trade its versions for a branch that a removed node worked on.
"""

import asyncio
from collections.abc import Set

from p2prl.core.members import Members
from p2prl.node.stores import Stores
from p2prl.records import Hash, Version
from p2prl.versions.chain.forks import MIN_REPORTED, Fork, find_fork

NOTICE = "removal_unpinned"
POLL_S = 1.0
SETTLE_S = 6.0  # A peer's version comes from an old directory record until it has answered a ping.
MAX_ALONE_S = 300.0  # A node that was alone or asleep for longer may have missed the others' work.
PATIENCE_S = 15.0  # The owner is told only of a longer wait.
MAX_NAMED = 3


def may_be_by(fork: Fork, learners: Set[str]) -> bool:
    """Whether one of these learners may have trained a version of the new branch."""
    has_gaps = bool(fork.new) and len(fork.new) < fork.new[-1].version.step - fork.step
    return has_gaps or any(link.learner in learners for link in fork.new)


class RemovalPin:
    def __init__(self, stores: Stores, members: Members) -> None:
        self._stores = stores
        self._context = stores.context
        self._members = members
        self._live_since: dict[str, float] = {}
        self._caught_up_with: set[str] = set()
        self._in_company_at = stores.context.unix()
        self._waits_since = stores.context.now()
        self._refused: tuple[Hash, int] | None = None  # the id and step of the last head that was not followed
        stores.versions.follow_only(self._may_follow)

    async def run(self) -> None:
        while True:
            self._compare_heads()
            if self._members.unpinned():
                self._pin_or_wait()
            else:
                self._waits_since = self._context.now()
                self._refused = None
                self._context.log.clear(NOTICE)
            await asyncio.sleep(POLL_S)

    def _compare_heads(self) -> None:
        now = self._context.now()
        peers = self._stores.peers
        if self._context.unix() - self._in_company_at > MAX_ALONE_S:
            self._caught_up_with.clear()
            self._live_since.clear()
        self._live_since = {peer: self._live_since.get(peer, now) for peer in peers.others()}
        if self._live_since:
            self._in_company_at = self._context.unix()
        infos = peers.infos()
        for peer, since in self._live_since.items():
            if peer in infos and now - since >= SETTLE_S and self._has_reached(infos[peer].held):
                self._caught_up_with.add(peer)
            else:
                self._caught_up_with.discard(peer)

    def _has_reached(self, version: Version) -> bool:
        """Whether a version is on this node's chain, or is the next one, since a follower is usually one behind."""
        versions = self._stores.versions
        is_next = (version.term, version.step) == (versions.head.term, versions.head.step + 1)
        return is_next or versions.tree.is_on_chain(versions.head_id, versions.tree.find(version) or b"")

    def _pin_or_wait(self) -> None:
        context = self._context
        versions = self._stores.versions
        awaited = [name for peer, name in self._members.known().items() if peer not in self._caught_up_with]
        if not awaited and versions.is_head_valid:
            context.rosters.go_on_from(versions.head_id, context.identity)
            context.log.info(
                "the swarm goes on from this version, without the removed members", step=versions.head.step
            )
        elif awaited and context.now() - self._waits_since >= PATIENCE_S:
            self._show_wait(awaited)

    def _show_wait(self, awaited: list[str]) -> None:
        names = ", ".join(awaited[:MAX_NAMED]) + (" and others" if len(awaited) > MAX_NAMED else "")
        command = f"{self._context.home.command} swarm roster --go-on-from"
        own = f"{command} {self._stores.versions.head.step}"
        message = (
            f"the removal has not pinned a version yet, since {names} may have versions that this node lacks. Until then, "
            "other members may take versions from a removed node"
        )
        fix = f"wait until this node has met them. To discard their versions and go on from yours: {own}"
        if self._refused:
            manifest_id, step = self._refused
            message = (
                f"members follow another branch, at version {step}, which a removed node may have worked on. This node "
                "keeps its own versions, so the swarm is split until you choose"
            )
            fix = f"to go on from yours: {own}. To go on from theirs: {command} {manifest_id.hex()}"
        self._context.log.notice(NOTICE, message, fix)

    def _may_follow(self, manifest_id: Hash) -> bool:
        versions = self._stores.versions
        fork = find_fork(versions.tree, versions.head_id, manifest_id)
        if fork.num_dropped(self._context.me) < MIN_REPORTED or not versions.is_head_valid:
            return True
        if (removed := self._members.unpinned()) and may_be_by(fork, removed):
            self._refused = manifest_id, versions.tree.link(manifest_id).version.step
            return False
        return True

"""The tree of versions: the order of heads, the ages of versions, the groups that each branch was trained on.

A link is a manifest's `TreeNode`. A head is the tip of a branch, and its chain is the path to it from the base version. A
term is one leader's time in office.

A version's step is its parent's plus one, its term is not lower, and its cumulative number of groups is its
parent's plus its own. No group is trained on twice on one chain. Where old versions are missing, a link has the next older
one that is known as its parent.

Memory: about 0.5 kB a version plus 0.12 kB a group. `prune` drops side branches, and `skip` old versions of the chain.
"""

import itertools
import math
from collections.abc import Iterable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from itertools import islice, repeat

import msgspec

from p2prl.errors import BadRecord
from p2prl.records import Manifest, Roster, Version

REWARD_WINDOW = 400  # completions
REWARD_STEPS = 32

BASE_ID = bytes(32)  # stands for version 0, which has no manifest


class TreeNode(msgspec.Struct, frozen=True):
    """The fields of a manifest that the tree keeps."""

    id: bytes
    version: Version
    parent_id: bytes
    learner: str
    num_groups: int
    group_ids: tuple[bytes, ...] = ()
    group_rewards: tuple[float, ...] = ()
    group_sizes: tuple[int, ...] = ()  # completions in each group
    roster: int = 0  # the number of the roster that its learner knew


OrderKey = tuple[bool, int, int, int, int]


def order_key(num_groups: int, version: Version, is_valid: bool = True) -> OrderKey:
    """Return the sort key of a chain. Nodes follow the greatest.

    It compares validity under the roster, then more groups, higher term, higher step, lower hash. The order is
    total, and the same on all nodes that have the same roster and know the same versions. A valid head beats every invalid
    one, however long that chain is, so one new roster undoes what a stolen key did.
    """
    return is_valid, num_groups, version.term, version.step, -int.from_bytes(version.hash, "big")


def is_valid_under(roster: Roster, manifest_id: bytes, made: Manifest | TreeNode, *, is_parent_valid: bool) -> bool:
    """Whether a version is the one that the roster resumes from, or a descendant that only its learners have made."""
    return manifest_id == roster.go_on_from or (is_parent_valid and roster.covers(made.learner, made.roster))


class ValidVersions:
    """The versions that are valid under the founder's roster, its signed list of learners. Without one, all are."""

    def __init__(self) -> None:
        self._roster: Roster | None = None
        self._ids: set[bytes] = set()

    def __contains__(self, manifest_id: object) -> bool:
        return self._roster is None or manifest_id in self._ids

    def obey(self, roster: Roster, links: Iterable[TreeNode]) -> None:
        """Assess all `links` again, which have parents before children."""
        self._roster = roster
        self._ids = set()
        for link in links:
            self.assess(link)

    def assess(self, link: TreeNode) -> None:
        """Assess a new link, after its parent."""
        if self._roster is None:
            return
        if is_valid_under(self._roster, link.id, link, is_parent_valid=link.parent_id in self._ids):
            self._ids.add(link.id)

    def forget(self, manifest_id: bytes) -> None:
        self._ids.discard(manifest_id)


MAX_TERM = 2**40  # below the largest term of a record, so that no peer can use up the terms
MAX_TERM_STEP = 2**24  # from a version to the next; a day of failed elections needs less


def check_child(manifest: Manifest, parent: TreeNode, max_batch: int) -> None:
    """Raise BadRecord unless a manifest's step, term and groups can follow `parent`.

    `parent` is an older ancestor where the versions in between are missing.
    """
    is_next = parent.id == manifest.parent_id
    version = manifest.version
    groups = manifest.group_ids
    max_term = min(MAX_TERM, parent.version.term + MAX_TERM_STEP)
    rules = (
        (
            manifest.parent == parent.version or not is_next,
            f"names parent {manifest.parent}, its parent is {parent.version}",
        ),
        (is_next == (version.step == parent.version.step + 1), "isn't one step after its parent"),
        (version.step > parent.version.step, "isn't after an older one"),
        (version.term >= parent.version.term, "has a lower term than its parent"),
        (version.term <= max_term, "has a term far beyond its parent's"),
        (0 < len(groups) <= max_batch, f"lists {len(groups)} groups, not 1 to {max_batch}"),
        (
            len(groups) == len(manifest.group_rewards) == len(manifest.group_sizes),
            "doesn't give one reward and one count of completions for each group",
        ),
        (
            manifest.num_groups == parent.num_groups + len(groups)
            or (not is_next and manifest.num_groups > parent.num_groups + len(groups)),
            "counts its groups wrongly",
        ),
        (len(set(groups)) == len(groups), "lists a group twice"),
        (all(map(math.isfinite, manifest.group_rewards)), "has a reward that isn't finite"),
        (all(count > 0 for count in manifest.group_sizes), "lists a group without completions"),
        (
            not manifest.parts or sum(receipt.num_groups for receipt in manifest.parts) == len(groups),
            "has partial gradients of other groups",
        ),
    )
    for good, fault in rules:
        if not good:
            raise BadRecord(f"the manifest of version {version} {fault}", peer=manifest.learner)


class MissingParent(BadRecord):
    """The parent of a manifest is unknown here: fetch `parent_id` first."""

    code = "missing_parent"

    def __init__(self, message: str, parent_id: bytes, *, peer: str = "") -> None:
        super().__init__(message, peer=peer)
        self.parent_id = parent_id


class VersionTree:
    """The tree of one swarm, from its base version.

    One head's chain is cached ("in focus") with the set of its groups. A query about another head moves the focus there, in
    time proportional to the length of both branches.
    """

    def __init__(self, base: Version, *, max_batch: int = 1024) -> None:
        self._max_batch = max_batch
        root = TreeNode(id=BASE_ID, version=base, parent_id=BASE_ID, learner="", num_groups=0)
        self._links: dict[bytes, TreeNode] = {BASE_ID: root}
        self._valid = ValidVersions()
        self._by_version: dict[Version, tuple[bytes, ...]] = {base: (BASE_ID,)}
        self._chain: dict[bytes, None] = {BASE_ID: None}  # ids of the chain in focus, the oldest first
        self._tip = BASE_ID  # of the chain in focus
        self._trained: set[bytes] = set()
        self._side: tuple[bytes, set[bytes]] = (BASE_ID, set())  # the tip of one other chain, and its groups

    def __contains__(self, manifest_id: object) -> bool:
        return manifest_id in self._links

    def __len__(self) -> int:
        """Number of known versions, with the base."""
        return len(self._links)

    def link(self, manifest_id: bytes) -> TreeNode:
        """Return the link of a manifest, or the base's for BASE_ID. Raises KeyError."""
        return self._links[manifest_id]

    def find(self, version: Version) -> bytes | None:
        """Return the id of a manifest of this version."""
        ids = self._by_version.get(version)
        return ids[0] if ids else None

    def add(self, manifest_id: bytes, manifest: Manifest, after: bytes = b"") -> bool:
        """Check a manifest and add it; False when it is here already. Raises BadRecord, or MissingParent.

        `after` is an older version of the same chain, when those in between are missing here.
        """
        if manifest_id in self._links:
            return False
        parent_id = after or manifest.parent_id
        self._check(manifest, parent_id)
        version = manifest.version
        link = self._links[manifest_id] = TreeNode(
            id=manifest_id,
            version=version,
            parent_id=parent_id,
            learner=manifest.learner,
            num_groups=manifest.num_groups,
            group_ids=manifest.group_ids,
            group_rewards=manifest.group_rewards,
            group_sizes=manifest.group_sizes,
            roster=manifest.roster,
        )
        self._valid.assess(link)
        self._by_version[version] = (*self._by_version.get(version, ()), manifest_id)
        return True

    def obey(self, roster: Roster) -> None:
        """Revalidate all versions under this roster, and use it from now on."""
        self._valid.obey(roster, sorted(self._links.values(), key=lambda link: link.version.step))

    def is_valid(self, manifest_id: bytes) -> bool:
        """Whether this known version is valid under the founder's roster; always true without a roster."""
        return manifest_id in self._valid

    def key(self, manifest_id: bytes) -> OrderKey:
        """Return the `order_key` of a known version."""
        link = self._links[manifest_id]
        return order_key(link.num_groups, link.version, self.is_valid(manifest_id))

    def best(self, candidates: Iterable[bytes]) -> bytes:
        """Return the best of these known heads (of equal ones the lower id); BASE_ID when there are none."""
        return max(candidates, key=lambda name: (self.key(name), -int.from_bytes(name)), default=BASE_ID)

    def ancestors(self, manifest_id: bytes) -> Iterator[bytes]:
        """Yield the ids from the manifest itself back to BASE_ID."""
        while manifest_id != BASE_ID:
            yield manifest_id
            manifest_id = self._links[manifest_id].parent_id
        yield BASE_ID

    def common_ancestor(self, one: bytes, other: bytes) -> bytes:
        while one != other:
            if self._step(one) >= self._step(other):
                one = self._links[one].parent_id
            else:
                other = self._links[other].parent_id
        return one

    def is_on_chain(self, head: bytes, manifest_id: bytes) -> bool:
        """Whether `manifest_id` is `head` or an ancestor of it."""
        if manifest_id not in self._links:
            return False
        self._focus(head)
        return manifest_id in self._chain

    def branch(self, ancestor: bytes, head: bytes) -> tuple[bytes, ...]:
        """Return the ids after `ancestor` up to `head`, in order of steps."""
        ids = []
        for manifest_id in self.ancestors(head):
            if manifest_id == ancestor:
                break
            ids.append(manifest_id)
        return tuple(reversed(ids))

    def age(self, head: bytes, version: Version) -> int | None:
        """Return the number of versions from `version` to `head` by their common ancestor; None if `version` is unknown."""
        ids = self._by_version.get(version)
        if not ids:
            return None
        self._focus(head)
        head_step = self._links[head].version.step
        ages = []
        for manifest_id in ids:
            ancestor_step = self._links[self._fork_of(manifest_id)].version.step
            ages.append(head_step - ancestor_step + version.step - ancestor_step)
        return min(ages)

    def trained(self, head: bytes) -> AbstractSet[bytes]:
        """Return the groups that `head`'s chain was trained on. The set changes with the next call for another head."""
        self._focus(head)
        return self._trained

    def rollback(self, old_head: bytes, new_head: bytes) -> tuple[bytes, ...]:
        """Return the groups that `old_head`'s chain was trained on, but not `new_head`'s."""
        ancestor = self.common_ancestor(old_head, new_head)
        trained = self.trained(new_head)
        lost = (group for link in self.branch(ancestor, old_head) for group in self._links[link].group_ids)
        return tuple(group for group in lost if group not in trained)

    def first_last_rewards(
        self, head: bytes, num_completions: int = REWARD_WINDOW, after_step: int = 0
    ) -> tuple[float, float] | None:
        """Return the mean rewards of the first and last `num_completions` trained on; None before the first step."""
        self._focus(head)
        both_ways = map(self.link, self._chain), map(self.link, reversed(self._chain))
        return first_last_rewards(*both_ways, num_completions, after_step)

    def prune(self, head: bytes, keep_steps: int) -> tuple[bytes, ...]:
        """Drop versions beside `head`'s chain that are over `keep_steps` behind it, with their descendants."""
        self._focus(head)
        floor = self._links[head].version.step - keep_steps
        dead: set[bytes] = set()
        for manifest_id in sorted(self._links.keys() - self._chain.keys(), key=self._step):
            link = self._links[manifest_id]
            if link.version.step < floor or link.parent_id in dead:
                dead.add(manifest_id)
        self.drop(dead)
        return tuple(sorted(dead))

    def chain(self, head: bytes) -> Iterator[TreeNode]:
        """Yield the links from the base to `head`."""
        self._focus(head)
        return map(self.link, self._chain)

    def in_gaps(self, head: bytes) -> list[TreeNode]:
        """Return the versions beside the chain at steps that the chain skips. A node that was away has such versions."""
        steps = {link.version.step for link in self.chain(head)}
        off_chain = map(self.link, self._links.keys() - self._chain.keys())
        in_gap: dict[bytes, TreeNode] = {}
        for link in sorted(off_chain, key=lambda link: link.version.step):
            is_skipped = link.version.step < self._step(head) and link.version.step not in steps
            if is_skipped and (link.parent_id in self._chain or link.parent_id in in_gap):
                in_gap[link.id] = link
        return list(in_gap.values())

    def parents_without(self, gone: AbstractSet[bytes]) -> dict[bytes, bytes]:
        """Return the nearest remaining ancestor of each version whose parent is among `gone`."""
        orphans = (link for link in self._links.values() if link.parent_id in gone and link.id not in gone)
        return {
            link.id: next(ancestor for ancestor in self.ancestors(link.parent_id) if ancestor not in gone)
            for link in orphans
        }

    def skip(self, head: bytes, gone: AbstractSet[bytes], parents: Mapping[bytes, bytes]) -> None:
        """Drop ancestors of `head` with their groups. `parents` is the result of `parents_without`."""
        self._focus(head)
        for manifest_id, parent_id in parents.items():
            self._links[manifest_id] = msgspec.structs.replace(self._links[manifest_id], parent_id=parent_id)
        for manifest_id in gone:
            del self._chain[manifest_id]
            self._trained.difference_update(self._links[manifest_id].group_ids)
        self.drop(gone)

    def drop(self, manifest_ids: Iterable[bytes]) -> None:
        """Drop versions, which must include their descendants and none of the chain in focus."""
        for manifest_id in manifest_ids:
            version = self._links.pop(manifest_id).version
            self._valid.forget(manifest_id)
            left = tuple(other for other in self._by_version[version] if other != manifest_id)
            if left:
                self._by_version[version] = left
            else:
                del self._by_version[version]

    # -- inside -----------------------------------------------------------------------------------------------------

    def _check(self, manifest: Manifest, parent_id: bytes) -> None:
        parent = self._links.get(parent_id)
        learner = manifest.learner
        name = f"manifest of version {manifest.version}"
        if parent is None:
            raise MissingParent(f"the parent of the {name} is unknown here", parent_id, peer=learner)
        check_child(manifest, parent, self._max_batch)
        if not self._used(parent_id).isdisjoint(manifest.group_ids):
            raise BadRecord(f"the {name} trains on a group that its chain already used", peer=learner)

    def _used(self, tip: bytes) -> AbstractSet[bytes]:
        """Return the groups of the chain of `tip` without moving the focus, so that side branches don't slow the head."""
        if tip == self._tip:
            return self._trained
        side, used = self._side
        if tip == side:
            return used
        if self._links[tip].parent_id == side and side != BASE_ID:  # one more version on the same branch
            used.update(self._links[tip].group_ids)
            self._side = tip, used
            return used
        fork = self._fork_of(tip)
        used = set(self._trained)
        for manifest_id in self.branch(fork, self._tip):
            used.difference_update(self._links[manifest_id].group_ids)
        for manifest_id in self.branch(fork, tip):
            used.update(self._links[manifest_id].group_ids)
        self._side = tip, used
        return used

    def _focus(self, head: bytes) -> None:
        if head == self._tip:
            return
        if head == self._side[0]:
            self._side = BASE_ID, set()
        fork = self._fork_of(head)
        for manifest_id in self.branch(fork, self._tip):
            del self._chain[manifest_id]
            self._trained.difference_update(self._links[manifest_id].group_ids)
        for manifest_id in self.branch(fork, head):
            self._chain[manifest_id] = None
            self._trained.update(self._links[manifest_id].group_ids)
        self._tip = head

    def _fork_of(self, manifest_id: bytes) -> bytes:
        """Return the last version of the chain in focus from which `manifest_id` descends."""
        while manifest_id not in self._chain:
            manifest_id = self._links[manifest_id].parent_id
        return manifest_id

    def _step(self, manifest_id: bytes) -> int:
        return self._links[manifest_id].version.step


def first_last_rewards(
    oldest_first: Iterable[TreeNode | Manifest],
    newest_first: Iterable[TreeNode | Manifest],
    num_completions: int = REWARD_WINDOW,
    after_step: int = 0,
) -> tuple[float, float] | None:
    """Return the mean rewards at both ends of a chain after a step. In a short chain they are those of its two halves.

    In a long one, the newer mean covers at least the last eighth of the steps, up to REWARD_STEPS: else it would jump.
    """
    oldest_first = (link for link in oldest_first if link.group_rewards and link.version.step > after_step)
    first = list(islice(oldest_first, 1))
    oldest = list(islice(_rewards(itertools.chain(first, oldest_first)), 2 * num_completions))
    if not oldest:
        return None
    window = max(1, len(oldest) // 2)
    newest_first = iter(newest_first)
    recent = list(islice(newest_first, REWARD_STEPS))
    since_step = recent[0].version.step - min(REWARD_STEPS, (recent[0].version.step - first[0].version.step) // 8)
    num_newest = max(window, sum(sum(link.group_sizes) for link in recent if link.version.step > since_step))
    newest = islice(_rewards(itertools.chain(recent, newest_first), newest=True), num_newest)
    return sum(oldest[:window]) / window, sum(newest) / num_newest


def _rewards(links: Iterable[TreeNode | Manifest], *, newest: bool = False) -> Iterator[float]:
    """Yield its group's mean reward for each completion, in the order of training or the newest first."""
    for link in links:
        groups = list(zip(link.group_rewards, link.group_sizes, strict=True))
        for reward, size in reversed(groups) if newest else groups:
            yield from repeat(reward, size)

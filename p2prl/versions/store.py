"""All policy versions that this node knows: their manifests, the head in use, and their weights.

The chain is the head with its ancestors. To follow a head is to download it. A state is a file of full weights, and an
keyframe a published state. The roster is the founder's signed list of learners, which can also roll training back.

This object alone knows the state of versions, in memory and on disk. A manifest is kept only when it is signed
by a peer that may learn, has the votes for a new term, and has plausible sizes. A head is adopted only when its weights are
here and verified, and the disk can rebuild them. They may be missing for a while afterwards: see `wait_for_weights`. The part
of the chain that plans and the page need is in memory; older manifests are on disk.

Of side branches, only the best are kept.
"""

import asyncio
import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord
from p2prl.models.lora_rule import lora_of
from p2prl.recipe.outdated import max_groups
from p2prl.records import Hash, Manifest, PartReceipt, Version
from p2prl.runtime import codec
from p2prl.runtime.codec import ZERO_HASH
from p2prl.runtime.database import Database
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.step_records import Recoveries, StepReport
from p2prl.versions.chain import publish_plan, retention
from p2prl.versions.chain.contents import max_content_bytes
from p2prl.versions.chain.credit import decode_stored_manifest, step_row
from p2prl.versions.chain.forks import MIN_REPORTED, find_fork
from p2prl.versions.chain.manifest import Parent, TrainedGroup, check_votes, make_manifest
from p2prl.versions.chain.recovery import Recovery, find_recoveries, find_spare
from p2prl.versions.chain.table import ManifestTable
from p2prl.versions.chain.tree import OrderKey, VersionTree, order_key
from p2prl.versions.dropped import DroppedBranch, DroppedBranches
from p2prl.versions.sync.candidates import HeadCandidates
from p2prl.versions.transfer.recent_uploads import RecentUploads
from p2prl.versions.transfer.transfer import Progress
from p2prl.versions.weight_files import WeightStore

SETTLED = 64  # newest versions that are saved again at the start
MILESTONE_EVERY = 1024  # versions
MAX_CHAIN_BYTES = 64 * 2**20  # for the head's chain
MAX_BESIDE = 4096  # manifests on side branches
MAX_BESIDE_BYTES = 16 * 2**20  # for all side branches except the followed one


class SideManifest(msgspec.Struct, frozen=True):
    """A manifest that is not on the head's chain."""

    parent_id: bytes
    key: OrderKey
    num_bytes: int


def is_milestone(step: int, start: int = 0) -> bool:
    """Whether every node keeps the manifest of this step for ever. All releases must agree on this.

    `start` is the step of the chain's base, to which the first manifest ties all others.
    """
    # `step & (step - 1) == 0`: a power of two.
    return step % MILESTONE_EVERY == 0 or step & (step - 1) == 0 or step == start + 1


def milestone_before(step: int) -> int:
    """Return the largest multiple of MILESTONE_EVERY or power of two below `step`."""
    last = max(0, step - 1)
    return max(last - last % MILESTONE_EVERY, 1 << last.bit_length() >> 1)


def manifests_to_evict(beside: Mapping[bytes, SideManifest], spared: AbstractSet[bytes]) -> list[bytes]:
    """Return the worst manifests over the limits, leaf by leaf, so that the other branches stay connected.

    `spared` are always kept. This set must include the ancestors of its members.
    """
    evictable = {manifest_id: manifest for manifest_id, manifest in beside.items() if manifest_id not in spared}
    num_bytes = sum(manifest.num_bytes for manifest in evictable.values())
    num_children = Counter(manifest.parent_id for manifest in beside.values())
    leaves = [
        (manifest.key, manifest_id) for manifest_id, manifest in evictable.items() if not num_children[manifest_id]
    ]
    heapq.heapify(leaves)
    evicted: list[bytes] = []
    while leaves and (num_bytes > MAX_BESIDE_BYTES or len(evictable) - len(evicted) > MAX_BESIDE):
        _, manifest_id = heapq.heappop(leaves)
        parent_id = evictable[manifest_id].parent_id
        evicted.append(manifest_id)
        num_bytes -= evictable[manifest_id].num_bytes
        num_children[parent_id] -= 1
        if parent_id in evictable and not num_children[parent_id]:
            heapq.heappush(leaves, (evictable[parent_id].key, parent_id))
    return evicted


def newest(
    history: Sequence[tuple[bytes, Manifest]],
    sizes: Mapping[bytes, int],
    max_age: int,
    uploaded: AbstractSet[bytes],
    from_step: float = math.inf,
) -> set[bytes]:
    """Return the manifests to keep of the head's chain, which `history` has with the newest first.

    They reach back to the second newest keyframe, to the files that peers download now and to `from_step`, at least as far as
    ages and settling need them. They have at most MAX_CHAIN_BYTES: a peer that downloads older files starts again with
    another keyframe.
    """
    since_uploaded = max(
        (n for n, (_, m) in enumerate(history) if any(c.content_hash in uploaded for c in m.contents)), default=-1
    )
    kept: set[bytes] = set()
    num_keyframes = num_bytes = 0
    for number, (manifest_id, manifest) in enumerate(history):
        num_bytes += sizes.get(manifest_id, 0)
        is_enough = number > max(since_uploaded, max_age + SETTLED) and num_keyframes >= retention.KEEP_KEYFRAMES
        if (is_enough and manifest.version.step < from_step) or (kept and num_bytes > MAX_CHAIN_BYTES):
            break
        kept.add(manifest_id)
        num_keyframes += publish_plan.has_keyframe(manifest)
    return kept


MAX_BRANCH_BYTES = 256 * 2**20  # for the manifests of one followed branch


class KnownManifest(NamedTuple):
    """A manifest in memory, decoded and signed."""

    manifest: Manifest
    signed: bytes


class HeadMove(NamedTuple):
    """What a new head changes. `Versions.settle` repeats only the groups of earlier moves."""

    trained: Sequence[Hash]
    screened_out: Sequence[bytes]
    returned: Sequence[Hash] = ()  # groups of the branch that lost
    head: Manifest | None = None
    branch: Sequence[Hash] = ()  # the manifests that joined the chain, the oldest first
    workers: Sequence[bytes] = ()  # a tag for each trained group; with `is_reset`, of the whole chain in memory
    is_reset: bool = False  # whether a roster took the last head back
    fork_step: int = 0  # of the newest version that the last head's chain has too
    is_switch: bool = False  # The last head is not known to be an ancestor of the new one.


class LostHead(NamedTuple):
    """The head went back from `manifest_id`, which had `from_step`. `at` is in monotonic seconds."""

    manifest_id: Hash
    from_step: int
    to_step: int
    at: float


class Pins(NamedTuple):
    """Files and manifests to keep in addition to the head's. `preferred` is downloaded if it is missing.

    The disk must be able to rebuild the `recoverable` versions. Those that are also `lasting` get a full copy in time.
    """

    states: tuple[Hash, ...] = ()
    preferred: Version | None = None
    manifest_id: Hash | None = None
    recoverable: tuple[Version, ...] = ()
    lasting: tuple[Version, ...] = ()


class Versions:
    def __init__(
        self, context: NodeContext, database: Database, base_path: Path, memory: MemoryFiles | None = None
    ) -> None:
        recipe = context.recipe
        self._context = context
        self._budget_bytes: int | None = None
        self.table = ManifestTable(database, context.swarm)
        self.base = recipe.start
        self._base_path = base_path
        self.tree = VersionTree(self.base, max_batch=max_groups(recipe))
        self.known: dict[bytes, KnownManifest] = {}  # the newest manifests of the chain, and side branches
        self.head_id = ZERO_HASH
        self.following: set[bytes] = set()  # heads being followed: their branches are not dropped
        self.max_bytes = publish_plan.MAX_VERSION_BYTES
        if base_path.exists():
            self.max_bytes = max_content_bytes(base_path, None if self.base.step else lora_of(recipe))
        self.files = WeightStore(context.home.states, context.home.blobs, memory)
        self.in_use: Counter[Hash] = Counter()  # states that are being read
        self.unread: frozenset[Hash] = frozenset()  # files of versions that another release made
        self.uploads = RecentUploads()
        self.transfers: dict[Hash, Progress] = {}
        self.cannot_write = False  # whether following failed last because of this node's own disk
        self.is_applying = False  # whether a version that was fetched is being built
        self.term_changes: list[tuple[int, float]] = []
        self.leader = ""  # this peer's heads are followed first
        self.candidates = HeadCandidates()
        self.news = asyncio.Event()  # set when there may be a head to follow or a file to fetch again
        self.adopted = asyncio.Event()  # set with each new head
        self._has_weights = asyncio.Event()  # set when the head's weights have become available
        self.lost: LostHead | None = None  # the last time that damaged files took the head back
        self.dropped = DroppedBranches(context.home, self.base, context.config.storage.cache)
        self.may_follow: Callable[[Hash], bool] = lambda manifest_id: True
        self._subscribers: list[Callable[[HeadMove], None]] = []
        self._pins: Callable[[], Pins] = Pins
        self._metrics: Callable[[], Mapping[str, float]] = dict
        self._details: Callable[[], bytes] = bytes
        self._cut_metrics = set[str]()  # The log has named these already.
        context.rosters.on_change = self.apply_roster
        self.apply_roster()

    @property
    def head(self) -> Version:
        """The newest version in use: the best one whose weights are here."""
        return self.tree.link(self.head_id).version

    @property
    def head_learner(self) -> str:
        """The peer that trained the head; "" for the base."""
        return self.tree.link(self.head_id).learner

    @property
    def is_finished(self) -> bool:
        """Whether the head is the recipe's last version."""
        recipe = self._context.recipe
        return recipe.learner.is_finished(recipe.progress(self.head.step, self.num_groups))

    @property
    def is_head_valid(self) -> bool:
        """Whether the head is valid under the founder's roster; always true in a swarm without a founder."""
        return self.tree.is_valid(self.head_id)

    @property
    def num_groups(self) -> int:
        """Number of groups that the head's chain was trained on."""
        return self.tree.link(self.head_id).num_groups

    @property
    def recoveries_so_far(self) -> Recoveries:
        """The collapses that the head's chain has undone."""
        recipe = self._context.recipe
        head = self.manifest(self.head_id)
        metrics = head.metrics if head and recipe.undoes_collapses else {}
        stated = Recoveries.of(metrics, self.head.step, recipe.parent.recoveries)
        return stated.in_public(recipe.parent.recoveries) if recipe.learner.founder else stated

    @property
    def restart_step(self) -> int:
        """The step of the last warm start or recovery. Groups and optimiser states from before it are of no use."""
        warm_start = self._context.recipe.warm_start_step
        return max(self.recoveries_so_far.last_step, warm_start if warm_start <= self.head.step else 0)

    def age_of(self, version: Version) -> int | None:
        """Return the staleness of `version`, in versions: a lower bound if it was pruned, None if it is unknown."""
        age = self.tree.age(self.head_id, version)
        at_least = self.head.step - version.step
        return at_least if age is None and at_least > self._context.recipe.learner.max_age else age

    def history(self) -> Iterator[tuple[bytes, Manifest]]:
        """Yield the head's chain from the newest manifest back, as far as it is whole and in memory."""
        manifest_id = self.head_id
        while (known := self.known.get(manifest_id)) is not None:
            yield manifest_id, known.manifest
            manifest_id = known.manifest.parent_id

    def stored_history(self, head: bytes) -> Iterator[tuple[bytes, Manifest]]:
        """Yield all that is kept of a chain, the newest first. Raises StoreError."""
        for manifest_id in self.tree.ancestors(head):
            if signed := self.signed(manifest_id):
                yield manifest_id, self.manifest(manifest_id) or decode_stored_manifest(signed)

    def side_manifests(self) -> list[Manifest]:
        """Return the manifests in memory that are not on the head's chain."""
        return [known.manifest for name, known in self.known.items() if not self.tree.is_on_chain(self.head_id, name)]

    def is_better(self, manifest_id: bytes) -> bool:
        """Whether a known version is better than the head, by the order of chains."""
        return manifest_id != self.head_id and self.tree.best((manifest_id, self.head_id)) == manifest_id

    def may_be_better(self, manifest_id: bytes, num_groups: int, version: Version) -> bool:
        """Whether a head that a peer announces would beat ours, if the peer's claims are true."""
        if manifest_id in self.tree:
            return self.is_better(manifest_id)
        return order_key(num_groups, version) > self.tree.key(self.head_id)

    def was_taken_back(self, version: Version) -> bool:
        """Whether a known version is neither valid, nor an ancestor of the head."""
        manifest_id = self.tree.find(version)
        if manifest_id is None or self.tree.is_valid(manifest_id):
            return False
        return not self.tree.is_on_chain(self.head_id, manifest_id)

    def apply_roster(self) -> None:
        """Revalidate all versions under the newest roster. If the head is now invalid, roll back to a valid version."""
        roster = self._context.rosters.newest
        if roster is None:
            return
        self.tree.obey(roster)
        if not self.is_head_valid:
            text = "this node is getting the older version from which the training goes on"
            self._context.log.notice(
                "going_back", text, "wait; if it lasts, no peer has that version: tell the founder"
            )
            # If the learners have expelled one of their number, go straight to the version that they resume from.
            valid = filter(
                self.tree.is_valid, () if self._context.rosters.has_stopped else self.tree.ancestors(self.head_id)
            )
            self.candidates.announced(next(valid, roster.go_on_from), "", self.leader)
            self.news.set()

    def heard_of(self, manifest_id: bytes, holder: str) -> None:
        """Note that a peer has this head; it is followed if it is better than ours."""
        if holder != self._context.me and manifest_id not in (ZERO_HASH, self.head_id):
            self.candidates.announced(manifest_id, holder, self.leader)
            self.news.set()

    def prefer(self, leader: str) -> None:
        """Follow the heads of this peer first."""
        self.leader = leader

    def retry(self, manifest_id: bytes, holder: str) -> None:
        """Like `heard_of`, but clear the holder's backoff first."""
        self.candidates.forgive(holder)
        self.heard_of(manifest_id, holder)

    def adopt(self, manifest_id: bytes) -> None:
        """Make a version whose weights are here the head, and tell the subscribers."""
        before = self.head_id
        self.head_id = manifest_id
        self._note_loss(before)
        returned = self.tree.rollback(before, manifest_id)
        fork_id = self.tree.common_ancestor(before, manifest_id)
        branch = self.tree.branch(fork_id, manifest_id)
        manifests = [*filter(None, map(self.manifest, branch))]
        is_reset = not self.tree.is_valid(before)
        counted = [manifest for _, manifest in self.history()] if is_reset else manifests
        move = HeadMove(
            trained=[group for link in branch for group in self.tree.link(link).group_ids],
            screened_out=[group for manifest in manifests for group in manifest.screened_out],
            returned=returned,
            head=self.manifest(manifest_id),
            branch=branch,
            workers=[tag for manifest in counted for tag in manifest.workers],
            is_reset=is_reset,
            fork_step=self.tree.link(fork_id).version.step,
            is_switch=fork_id != before,
        )
        self._notify(move)
        self.table.save_head(manifest_id)
        if self.is_head_valid:
            self._context.log.clear("going_back")
        for manifest in manifests[-16:]:
            self._context.log.events.publish("step", step_row(manifest))
        self.adopted.set()
        self._has_weights.set()
        self.news.set()

    def _note_loss(self, last_id: bytes) -> None:
        """Note what a move of the head costs. A valid head gives way to a worse one only if its weights can't be built."""
        if last_id in self.tree and self.tree.is_valid(last_id) and self.is_better(last_id):
            self.lost = LostHead(last_id, self.tree.link(last_id).version.step, self.head.step, self._context.now())
        elif self.lost and self.tree.is_on_chain(self.head_id, self.lost.manifest_id):
            self.lost = None  # a peer had it
        if last_id in self.tree and not (self.lost and self.lost.manifest_id == last_id):
            self._keep_dropped(last_id)
        for branch in self.dropped.branches:
            if self.tree.is_on_chain(self.head_id, self.tree.find(branch.head) or b""):  # it has won after all
                self.dropped.forget(branch)

    def _keep_dropped(self, last_id: bytes) -> None:
        """Set the last head aside if the new one lacks several of its versions."""
        fork = find_fork(self.tree, last_id, self.head_id)
        if fork.most_dropped < MIN_REPORTED:
            return
        head = fork.old[-1].version
        branch = DroppedBranch(
            head=head,
            fork_step=fork.step,
            is_exact=fork.is_exact,
            rival=fork.new[0].learner if fork.new and self.tree.is_valid(last_id) else "",
            dropped_at=self._context.unix(),
            is_unlikely=not fork.num_dropped(self._context.me),
        )
        log = self._context.log
        if fork.ends_in_gap:
            log.info("the swarm may lack this node's last versions", last=str(head), num_versions=branch.num_versions)
        else:
            log.warning("dropped a branch of versions", last=str(head), num_versions=branch.num_versions)
        manifests = [*filter(None, map(self.manifest, self.tree.ancestors(last_id)))]
        self.dropped.add(branch, self.rebuild_plans(head).get(head), manifests)

    def keep_survivor(self, version: Version, weights: Path) -> None:
        """Keep a file as a dropped branch if damage has taken the head back before its version. Raises OSError."""
        if self.lost is None or not self.lost.to_step < version.step <= self.lost.from_step:
            return
        self.files.link_state(weights, version.hash)
        now = self._context.unix()
        branch = DroppedBranch(
            head=version, fork_step=self.lost.to_step, is_exact=True, rival=self._context.me, dropped_at=now
        )
        self.dropped.add(branch, Recovery(version, ()), ())

    # -- for the owners of other state ------------------------------------------------------------------------------

    def subscribe(self, on_move: Callable[[HeadMove], None]) -> None:
        """Call `on_move` with each new head, before that is saved and after earlier subscribers."""
        self._subscribers.append(on_move)

    def _notify(self, move: HeadMove) -> None:
        for on_move in self._subscribers:
            on_move(move)

    def set_hooks(
        self, *, pins: Callable[[], Pins], metrics: Callable[[], Mapping[str, float]], details: Callable[[], bytes]
    ) -> None:
        """Ask `pins` before anything is deleted, and add `metrics` and `details` to each manifest of this node."""
        self._pins = pins
        self._metrics = metrics
        self._details = details

    def follow_only(self, may_follow: Callable[[Hash], bool]) -> None:
        """Ask `may_follow` before a better head is downloaded."""
        self.may_follow = may_follow

    def pins(self) -> Pins:
        return self._pins()

    async def wait_for_head(self) -> None:
        """Return once the head has moved since the last return. There must be one caller only."""
        await self.adopted.wait()
        self.adopted.clear()

    async def wait_for_weights(self) -> None:
        """Return once the head's weights are here. The caller must begin `reading` them before it awaits anything else.

        They are missing while a worker patches them into the next version, and until they are rebuilt after a pause or crash.
        """
        while not self.has_state(self.head):
            self._has_weights.clear()
            self.news.set()
            await self._has_weights.wait()

    # -- for `restore` and `sync` -----------------------------------------------------------------------------------

    def restore_manifest(self, manifest_id: bytes, manifest: Manifest, signed: bytes, after: bytes) -> None:
        """Take a manifest that an earlier run has checked and saved. Raises BadRecord, or MissingParent."""
        self.tree.add(manifest_id, manifest, after)
        self.known[manifest_id] = KnownManifest(manifest, signed)

    def restore_head(self, manifest_id: bytes) -> None:
        self.head_id = manifest_id

    def finish_restore(self) -> None:
        """Tell the subscribers if a roster took the last run's head back while the node was stopped."""
        last_id = self.table.head()
        restored_id = self.head_id
        self._note_loss(last_id)
        if last_id in self.tree and not self.tree.is_valid(last_id) and self.is_head_valid:
            self.head_id = last_id
            self.adopt(restored_id)

    def rebuilt_head(self) -> None:
        self._has_weights.set()

    def protect_files(self, files: AbstractSet[Hash]) -> None:
        """Never delete these files, which may be another release's."""
        self.unread = frozenset(files)

    def follows(self, *heads: bytes) -> None:
        """Keep the branches of these heads, in place of those named before."""
        self.following = set(heads)

    def attempted(self, *, disk_failed: bool) -> None:
        """Note the end of an attempt to follow a head."""
        self.cannot_write = disk_failed

    @contextmanager
    def applying(self) -> Iterator[None]:
        """Count the block as progress of a download, although no byte arrives."""
        self.is_applying = True
        try:
            yield
        finally:
            self.is_applying = False

    def thin(self, gone: set[bytes]) -> None:
        """Take old versions out of the head's chain. Raises StoreError."""
        parents = self.tree.parents_without(gone)
        self.table.forget(gone, parents)
        self.tree.skip(self.head_id, gone, parents)

    # -- manifests --------------------------------------------------------------------------------------------------

    def manifest(self, manifest_id: bytes) -> Manifest | None:
        """Return the manifest, if it is in memory."""
        known = self.known.get(manifest_id)
        return None if known is None else known.manifest

    def manifests(self) -> tuple[Manifest, ...]:
        """Return all manifests in memory. May be called from a thread."""
        return tuple(known.manifest for known in tuple(self.known.values()))

    def signed(self, manifest_id: bytes) -> bytes | None:
        """Return the signed manifest, from memory or disk."""
        known = self.known.get(manifest_id)
        return self.table.get(manifest_id) if known is None else known.signed

    def is_of(self, manifest_id: bytes, term: int, learner: str) -> bool:
        """Whether this manifest is known (and so verified), and has this term and learner."""
        manifest = self.manifest(manifest_id)
        return manifest is not None and (manifest.version.term, manifest.learner) == (term, learner)

    def has_version_of(self, term: int, learner: str) -> bool:
        """Whether any manifest in memory has this term and learner."""
        manifests = (known.manifest for known in reversed(self.known.values()))
        return any((manifest.version.term, manifest.learner) == (term, learner) for manifest in manifests)

    def check(self, manifest: Manifest) -> None:
        """Make the checks that don't need the parent. Raises BadRecord."""
        publish_plan.check(manifest, self.max_bytes, allows_small_pieces=self._context.recipe.plans_sharing)
        if not math.isfinite(manifest.published_at):
            raise BadRecord("the time of a manifest is not a finite number", peer=manifest.learner)

    def keep(self, manifest_id: bytes, manifest: Manifest, signed: bytes, after: bytes = b"") -> None:
        """Check a manifest and keep it. Raises BadRecord, or MissingParent.

        `after` is an older version of the chain, when learners have confirmed the chain without those in between.
        """
        self.check(manifest)
        parent = self.tree.link(manifest.parent_id) if manifest.parent_id in self.tree else None
        is_same_term = parent and (parent.version.term, parent.learner) == (manifest.version.term, manifest.learner)
        if not is_same_term and not after:
            check_votes(manifest, self._context.swarm)
        if self.tree.add(manifest_id, manifest, after):
            self.known[manifest_id] = KnownManifest(manifest, signed)
            term = manifest.version.term
            if term > max((known for known, _ in self.term_changes), default=0):
                self.term_changes = [*self.term_changes[-99:], (term, self._context.unix())]
            self.table.save(manifest_id, signed, term, manifest.version.step, after)

    def sign(
        self,
        report: StepReport,
        groups: Sequence[TrainedGroup],
        votes: tuple[bytes, ...],
        receipts: tuple[PartReceipt, ...] = (),
        difficulty: bytes = b"",
        strikes: tuple[str, ...] = (),
        screened_out: Sequence[Hash] = (),
        alone_ms: int = 0,
    ) -> bytes:
        """Make and keep a manifest for our own step from the head, whose files are in place. Return its id, to `adopt`."""
        parent = self.manifest(self.head_id)
        if parent is not None and (parent.version.term, parent.learner) == (report.version.term, self._context.me):
            votes = ()  # the first manifest of the term has them
        report.metrics.update(self._metrics())
        head = Parent(self.head, self.head_id, self.num_groups)
        context = self._context
        roster = self._context.rosters.number
        manifest = make_manifest(
            report=report,
            parent=head,
            learner=context.me,
            groups=groups,
            votes=votes,
            now=context.unix(),
            roster=roster,
            receipts=receipts,
            difficulty=difficulty,
            strikes=strikes,
            screened_out=screened_out,
            alone_ms=alone_ms,
            eval_details=self._details(),
        )
        finite = {name[:128] for name, value in report.metrics.items() if math.isfinite(value)}
        if cut := finite - manifest.metrics.keys() - self._cut_metrics:
            context.log.warning("a version has too many metrics to publish", left_out=", ".join(sorted(cut))[:300])
            self._cut_metrics |= cut
        signed = context.sign_record(manifest)
        manifest_id = codec.signed_id(signed)
        self.keep(manifest_id, manifest, signed)
        return manifest_id

    def settle(self) -> None:
        """Save the newest versions again, in case a crash or a full disk left their records incomplete."""
        for manifest_id, manifest in islice(self.history(), SETTLED):
            version = manifest.version
            before = self.tree.link(manifest_id).parent_id
            after = b"" if before == manifest.parent_id else before
            self.table.save(manifest_id, self.known[manifest_id].signed, version.term, version.step, after)
            self._notify(HeadMove(trained=manifest.group_ids, screened_out=manifest.screened_out))
        self.table.save_head(self.head_id)

    def prune(self) -> None:
        """Forget old side branches, and drop manifests from memory. Not for use while a branch is followed."""
        max_age = self._context.recipe.learner.max_age
        self.table.forget(self.tree.prune(self.head_id, max_age + SETTLED))
        sizes = {name: len(known.signed) for name, known in self.known.items()}
        history = list(self.history())
        audited = [manifest.version for _, manifest in history[max_age : max_age + 1] if self.audits]
        held = self.files.held
        spare = find_spare(self.head, self.manifests(), {*held.states, self.base.hash}, held.contents)
        recoveries = (*self.rebuild_plans(self.head, *self.pins().recoverable, *audited).values(), spare)
        from_step = min((each.root.step for each in recoveries if each and each.deltas), default=math.inf)
        kept = newest(history, sizes, max_age, self.uploads.now(self._context.now()), from_step)
        for name in list(self.known):
            if name not in self.tree or (name not in kept and self.tree.is_on_chain(self.head_id, name)):
                del self.known[name]
        self.limit_branches()

    def limit_branches(self) -> None:
        """Drop the weakest side branches over the memory limit."""
        beside: dict[bytes, SideManifest] = {}
        for name, known in self.known.items():
            if name in self.tree and not self.tree.is_on_chain(self.head_id, name):
                beside[name] = SideManifest(self.tree.link(name).parent_id, self.tree.key(name), len(known.signed))
        spared: set[bytes] = set()
        for head in self.following & beside.keys():
            branch = {name for name in self.tree.ancestors(head) if name in beside}
            if sum(beside[name].num_bytes for name in branch) <= MAX_BRANCH_BYTES:
                spared |= branch
        gone = manifests_to_evict(beside, spared)
        self.tree.drop(gone)
        self.table.forget(gone)
        for name in gone:
            del self.known[name]

    # -- weights ----------------------------------------------------------------------------------------------------

    @property
    def budget_bytes(self) -> int:
        """The part of `storage.cache` that the home's other files leave for these versions."""
        return self._context.config.storage.cache if self._budget_bytes is None else self._budget_bytes

    def limit_disk(self, budget_bytes: int) -> None:
        self._budget_bytes = budget_bytes

    def state_path(self, version: Version) -> Path:
        """Return the path of the version's weights, whether they are here or not."""
        return self._base_path if version.hash == self.base.hash else self.files.state_path(version.hash)

    def has_state(self, version: Version) -> bool:
        return version.hash == self.base.hash or self.files.has_state(version.hash)

    @property
    def audits(self) -> bool:
        """Whether this node may have to audit rollouts, for which it needs the weights of older versions."""
        return self._context.recipe.sampling.is_verifiable and self._context.can_learn

    def rebuild_plans(self, *targets: Version) -> dict[Version, Recovery]:
        """Return how the disk alone rebuilds each of these versions, where it can."""
        held = self.files.held
        return find_recoveries(targets, self.manifests(), {*held.states, self.base.hash}, held.contents)

    def free_unread(self) -> None:
        """Take all states out of memory that nobody is reading."""
        self.files.free(self.files.held.memory.keys() - self.in_use.keys())

    @contextmanager
    def reading(self, *versions: Version) -> Iterator[None]:
        """Keep the weights of these versions where they are during the block."""
        names = [version.hash for version in versions]
        self.in_use.update(names)
        try:
            yield
        finally:
            self.in_use.subtract(names)
            self.in_use += Counter()  # drops states with a count of 0

"""Fetch manifests from peers, from a head back to a known one, and serve ours.

The roster is the founder's signed list of learners. An upstream peer is this node's parent in the tree by which new
versions spread.

Each manifest is checked when it arrives, and kept as bytes until the branch is complete. Each is by a learner, or before
the version that the founder's roster goes on from. Their number and size are bounded, and they must come at a minimum rate,
so that no slow or lying peer blocks this node.

A node that is far behind gets the newest manifests and, of the older ones, only the milestones that every node keeps. So it
joins a long chain as fast as a short one. Such a chain must have every milestone. In a public swarm, learners must confirm it
(`attestation`), and it must agree with this node's settled history, which only a chain without gaps can replace.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence, Set
from itertools import islice
from typing import NamedTuple

import msgspec

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, PeerError, Truncated, Unreachable
from p2prl.records import Count, Manifest, Version, Wire
from p2prl.runtime import codec
from p2prl.versions.chain.manifest import compressed, decompressed
from p2prl.versions.chain.witness import Chain
from p2prl.versions.store import MAX_BRANCH_BYTES, Versions, is_milestone, milestone_before
from p2prl.versions.sync.attestation import ChainCheck

MAX_MANIFESTS = 4096  # in one stream; a longer chain takes several
MANIFESTS_S = 300.0  # for the manifests of one peer, and a second more for each MIN_BYTES_PER_S that have come
MIN_BYTES_PER_S = 1000
YIELD_EVERY = 32
ITEM_S = 10.0  # timeout for one manifest
NUM_NEAR = 3  # known manifests that the first, short request lists
MAX_NEAR = 64  # the most manifests that a reply to it may have
FAILED_S = 60.0  # for which an upstream peer that failed is not asked
UPSTREAM_S = 2.0  # a peer that is asked for a head before it knows that head waits so long for it


class ManifestsRequest(Wire, frozen=True):
    """Asks for the manifests from `head` back to any of `known`, the newest first.

    With `within`, nothing is sent if more than that many are missing. It lets a node that is nearly in sync try a short
    `known` list first.
    """

    head: bytes
    known: tuple[bytes, ...]
    version: Version | None = None  # names the head when its manifest id is unknown
    may_skip: bool = False  # milestones are enough where the chain is long
    may_pack: bool = True  # Unused; it keeps its position.
    within: Count = 0  # 0: any number
    may_refer: bool = False  # each may be compressed against the one sent before it
    after: Count = 0  # a step: asks for the peer's newest version in place of `head`, and to wait for one after this


class Branch(NamedTuple):
    """Manifests, the newest first. Each of the `num_whole` newest is the parent of the one before."""

    signed: list[bytes]
    ids: list[bytes]
    steps: list[int]
    published_at: list[float]
    num_whole: int

    def to_chain(self) -> Chain:
        return Chain(
            ids=dict(zip(self.steps, self.ids, strict=True)),
            published_at=dict(zip(self.steps, self.published_at, strict=True)),
        )


class ManifestExchange:
    def __init__(self, context: NodeContext, versions: Versions, validators: Callable[[], Set[str]]) -> None:
        self._context = context
        self._versions = versions
        self._followed = codec.ZERO_HASH
        self._failed: dict[str, float] = {}  # upstream peers that failed, and until when they are skipped
        self.num_passed_over = 0  # upstream peers given up on; moving to the next one counts as progress
        self._arrived = asyncio.Event()  # set for an instant when manifests were kept
        self.chain_check = ChainCheck(context, versions, validators)
        context.transport.serve_stream("manifests", self._serve)

    def reliable(self, peers: Set[str]) -> Set[str]:
        """Return those of `peers` that didn't fail lately."""
        self._failed = {peer: until for peer, until in self._failed.items() if until > self._context.now()}
        return peers - self._failed.keys()

    async def fetch(self, head: bytes, peers: tuple[str, ...], upstream: tuple[str, ...] = ()) -> None:
        """Fetch the manifests up to `head`, from one of `upstream` if it answers soon. Raises PeerError.

        The first of `peers` named the head; if it is a learner, it vouches for the version. The manifests are kept until
        another head is fetched.
        """
        tree = self._versions.tree
        try:
            if head not in tree:
                request = ManifestsRequest(head=head, known=self._known(), may_skip=True, may_refer=True)
                await self._fetch(request, peers, lambda: head in tree, upstream)
            self._followed = head
            self._context.log.clear("other_history")
            self._arrived.set()
            self._arrived.clear()
        finally:
            self._versions.follows(self._followed)
            self._versions.limit_branches()
        if head not in tree:
            raise BadRecord(f"the manifests up to the head have more than {MAX_BRANCH_BYTES} bytes")

    async def fetch_newest(self, peer: str) -> bytes:
        """Fetch the manifests that a peer has beyond our newest one, if it answers soon; return the newest one then."""
        tree = self._versions.tree
        newest = self._newest()
        request = ManifestsRequest(
            head=codec.ZERO_HASH,
            known=(newest,),
            within=MAX_NEAR,
            may_refer=True,
            after=self._step(newest),
        )
        try:
            async with asyncio.timeout(2 * UPSTREAM_S):
                branch = await self._download(peer, request, is_vouched=False, is_upstream=True)
            await self._keep(branch, request)
            await self.fetch(tree.best((newest, *branch.ids[:1])), ())
        except (PeerError, TimeoutError) as error:
            self._context.log.debug("a peer sends no newer manifests", peer=peer, why=str(error)[:200])
            self._failed[peer] = self._context.now() + FAILED_S
            await self.fetch(self._newest(), ())
        return self._followed

    def _newest(self) -> bytes:
        tree = self._versions.tree
        return tree.best(manifest_id for manifest_id in (self._followed, self._versions.head_id) if manifest_id in tree)

    def _step(self, manifest_id: bytes) -> int:
        return self._versions.tree.link(manifest_id).version.step

    async def learn(self, peers: tuple[str, ...], version: Version) -> None:
        """Fetch the manifests up to a version that a group was sampled under. Raises PeerError."""
        tree = self._versions.tree
        if tree.find(version) is None:
            request = ManifestsRequest(codec.ZERO_HASH, self._known(), version)
            try:
                await self._fetch(request, peers, lambda: tree.find(version) is not None)
            finally:
                self._versions.limit_branches()

    def _known(self) -> tuple[bytes, ...]:
        """Return the newest manifests here, and ancestors of the head at growing distances."""
        chain = enumerate(self._versions.tree.ancestors(self._versions.head_id))
        spaced = [
            name
            for number, name in islice(chain, MAX_MANIFESTS)
            if not number & (number - 1) or self._is_permanent(name)  # at distance 0 or a power of two
        ]
        return tuple(dict.fromkeys([*spaced, *list(self._versions.known)[-8:]]))

    def _is_permanent(self, manifest_id: bytes) -> bool:
        """Whether every node keeps this manifest."""
        return is_milestone(self._step(manifest_id), self._versions.base.step) or self._context.rosters.resumes_from(
            manifest_id
        )

    async def _fetch(
        self, request: ManifestsRequest, peers: tuple[str, ...], done: Callable[[], bool], upstream: Sequence[str] = ()
    ) -> None:
        failure: PeerError = Unreachable("no peer has the manifests of the head")
        is_vouched = bool(peers) and self._context.rosters.may_learn(peers[0])
        for peer in dict.fromkeys([*upstream, *peers]):
            try:
                near = msgspec.structs.replace(request, known=request.known[:NUM_NEAR], within=MAX_NEAR)
                branch = await self._download(peer, near, is_vouched, peer in upstream)
                branch = branch if branch.ids else await self._download(peer, request, is_vouched, peer in upstream)
                if branch.num_whole < len(branch.ids) and self._context.rosters.founder:
                    chain = branch.to_chain()
                    author = self._verified(branch.signed[0]).signer
                    await self.chain_check.confirm(chain, branch.num_whole, author, peers)
                    if self.chain_check.contradicts(chain):
                        branch = await self._download_gapless(peer, request, is_vouched)
                await self._keep(branch, request)
                if done():
                    return
            except PeerError as error:
                self._context.log.debug("a peer sends no usable manifests", peer=peer, why=str(error)[:200])
                failure = error
            if peer in upstream:
                self._failed[peer] = self._context.now() + FAILED_S
                self.num_passed_over += 1
        raise failure

    async def _download_gapless(self, peer: str, request: ManifestsRequest, is_vouched: bool) -> Branch:
        """Return a branch without gaps, and tell the user when the peer has none."""
        try:
            return await self._download(peer, msgspec.structs.replace(request, may_skip=False), is_vouched, False)
        except Unreachable:
            text = "peers follow other versions than those that this node verified, and can't show all of theirs"
            fix = (
                f"if it lasts and you trust these peers, stop the node, move {self._context.home.database} away and join "
                "again. The node keeps its key, and forgets the versions of all swarms of this home"
            )
            self._context.log.notice("other_history", text, fix)
            raise

    async def _keep(self, branch: Branch, request: ManifestsRequest) -> None:
        before = b""  # the manifest kept last
        for number, data in enumerate(reversed(branch.signed)):
            if number % YIELD_EVERY == 0:
                await asyncio.sleep(0)  # a node that joins late gets thousands: let other tasks run
            signed = self._verified(data)
            after = b"" if signed.record.parent_id in self._versions.tree else before
            if signed.id not in self._versions.tree:  # A known one can't be checked again once its parent is pruned.
                self._versions.keep(signed.id, signed.record, data, after)
            before = signed.id
            if request.version is None:
                self._versions.follows(self._followed, signed.id)

    async def _download(self, peer: str, request: ManifestsRequest, is_vouched: bool, is_upstream: bool) -> Branch:
        """Return the manifests of `peer`, back to one whose parent is known here, or to its oldest one.

        They stay encoded, since a decoded manifest takes four times the memory, and they may be false.
        """
        remaining_bytes = MAX_BRANCH_BYTES
        deadline = self._context.now() + MANIFESTS_S
        parent_id = codec.ZERO_HASH
        step = 0
        manifests = list[bytes]()
        ids = list[bytes]()
        steps = list[int]()
        published_at = list[float]()
        num_whole = 0
        item_s = 2 * UPSTREAM_S if is_upstream else ITEM_S
        rosters = self._context.rosters
        is_past = False  # whether the founder's roster goes on from a later version
        while True:
            num_before = len(manifests)
            is_truncated = False
            async for data in self._stream(peer, request, item_s, remaining_bytes):
                if data is None:
                    is_truncated = True
                    continue
                deadline += len(data) / MIN_BYTES_PER_S
                if self._context.now() > deadline:
                    raise Unreachable("sends its manifests too slowly", peer=peer)
                item = decompressed(
                    data, manifests[-1] if len(manifests) > num_before else self._shared_dictionary(request)
                )
                signed = self._verified(item)
                version = signed.record.version
                is_past = is_past or rosters.resumes_from(signed.id)
                if manifests and parent_id != signed.id:
                    is_permanent = is_milestone(version.step, self._versions.base.step) or rosters.resumes_from(
                        signed.id
                    )
                    if not (request.may_skip and is_permanent and milestone_before(step) <= version.step < step):
                        raise BadRecord("sent a manifest that is not the parent of the one before", peer=peer)
                    num_whole = num_whole or len(manifests)
                if manifests and version.step >= step:
                    raise BadRecord("sent a manifest that is not older than the one before", peer=peer)
                if not manifests and request.version is None and not request.after and request.head != signed.id:
                    raise BadRecord("sent a manifest that was not requested", peer=peer)
                self._versions.check(signed.record)
                if not is_past:
                    rosters.check_version(signed.record, is_vouched or bool(manifests))
                manifests.append(item)
                ids.append(signed.id)
                steps.append(version.step)
                published_at.append(signed.record.published_at)
                remaining_bytes = remaining_bytes - len(item)
                parent_id = signed.record.parent_id
                step = version.step
                if len(manifests) - num_before > MAX_MANIFESTS:
                    raise BadRecord("sent more manifests than the limit", peer=peer)
            if is_truncated and (num_whole or len(manifests) == num_before):
                raise Truncated("the connection broke during manifests", peer=peer)
            if (len(manifests) - num_before < MAX_MANIFESTS and not is_truncated) or parent_id in self._versions.tree:
                return Branch(manifests, ids, steps, published_at, num_whole or len(manifests))
            may_skip = request.may_skip and is_truncated
            request = ManifestsRequest(
                head=parent_id,
                known=request.known,
                may_skip=may_skip,
                may_refer=request.may_refer,
            )

    async def _stream(
        self, peer: str, request: ManifestsRequest, item_s: float, max_bytes: int
    ) -> AsyncIterator[bytes | None]:
        """Yield the peer's manifests, and None where the connection breaks: the caller may go on from there."""
        body = codec.encode(request)
        items = self._context.transport.stream(peer, "manifests", body, item_timeout_s=item_s, max_bytes=max_bytes)
        try:
            async with contextlib.aclosing(items):
                async for item in items:
                    yield item
        except Truncated:
            yield None

    def _verified(self, data: bytes) -> codec.SignedRecord[Manifest]:
        return codec.verify_record(data, Manifest, self._context.swarm, owner=lambda manifest: manifest.learner)

    async def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        request = codec.decode(body, ManifestsRequest)
        tree = self._versions.tree

        def is_here() -> bool:
            return self._step(self._newest()) > request.after if request.after else request.head in tree

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(UPSTREAM_S):
                while request.version is None and not is_here():  # we may be fetching it: see `follower.upstream`
                    await self._arrived.wait()
        if request.after and not is_here():
            return
        head = tree.find(request.version) if request.version else self._newest() if request.after else request.head
        if head is None or head not in tree:
            raise Unreachable("this node does not know that head")
        wanted = self._wanted(head, request)
        before = self._shared_dictionary(request)
        for manifest_id in wanted if len(wanted) <= (request.within or len(wanted)) else ():
            signed = self._versions.signed(manifest_id)
            if signed is None:
                raise Unreachable("this node lost a manifest of that chain")
            yield compressed(signed, before)
            before = signed if request.may_refer else b""

    def _shared_dictionary(self, request: ManifestsRequest) -> bytes:
        """Return a manifest that both sides have, against which the first one is compressed; or b""."""
        return (self._versions.signed(request.known[0]) or b"") if request.after and request.known else b""

    def _wanted(self, head: bytes, request: ManifestsRequest) -> list[bytes]:
        """Return the manifests to send: all back to a known one, or the newest and milestones where that is far."""
        tree = self._versions.tree
        known = {*request.known}
        ids = list[bytes]()
        for manifest_id in islice(tree.ancestors(head), MAX_MANIFESTS):
            is_parent = not ids or tree.link(ids[-1]).version.step == tree.link(manifest_id).version.step + 1
            if not is_parent and not request.may_skip:
                raise Unreachable("this node has only the newest versions; update p2prl to join a chain of this length")
            if not is_parent or (manifest_id == codec.ZERO_HASH and request.may_skip):
                break
            if manifest_id in known or manifest_id == codec.ZERO_HASH:
                return ids
            ids.append(manifest_id)
        if not request.may_skip:
            return ids
        ids = []
        for manifest_id in tree.ancestors(head):
            if manifest_id == codec.ZERO_HASH:
                break
            is_new = manifest_id in self._versions.known and len(ids) < MAX_MANIFESTS // 2
            if manifest_id == head or is_new or self._is_permanent(manifest_id):
                ids.append(manifest_id)
                # Behind a gap, only a manifest that is sent ties the others to the peer's chain.
                if manifest_id in known:
                    break
        return ids

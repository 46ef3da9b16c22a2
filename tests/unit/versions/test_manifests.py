"""Manifests that stay in memory, manifests that are forgotten, manifests that peers fetch from us."""

import asyncio
import math
import zlib
from pathlib import Path

import msgspec
import pytest

from benchmarks.recipes import plain_recipe
from p2prl.errors import BadRecord, TooLarge, Unreachable
from p2prl.models.state import Payload, write_payloads
from p2prl.node.stores import Stores
from p2prl.recipe import Recipe
from p2prl.records import MAX_MANIFEST_METRICS, Manifest, Version, Vote
from p2prl.runtime import codec
from p2prl.step_records import StepReport
from p2prl.versions import store
from p2prl.versions.chain.manifest import TrainedGroup, compressed, decompressed
from p2prl.versions.chain.tree import MAX_TERM, MAX_TERM_STEP
from p2prl.versions.store import SETTLED, KnownManifest, Versions
from p2prl.versions.sync.manifests import ManifestExchange, ManifestsRequest
from p2prl.versions.transfer.recent_uploads import RecentUploads
from tests import factories
from tests.sim.scripted_ports import write_version
from tests.unit.conftest import MakeStores


def grow(stores: Stores, num: int, *, parent: bytes = bytes(32), salt: str = "", keyframes: range = range(0)):
    """A branch of the chain, in memory and on disk; the ids."""
    versions, ids = stores.versions, []
    for _ in range(num):
        before = versions.tree.link(parent)
        step = before.version.step + 1
        digest = codec.content_hash(f"{salt} {step}".encode())
        plain = factories.manifest(step, group_ids=(digest,), group_rewards=(0.5,), group_sizes=(2,))
        version = Version(1, step, digest)
        contents = (factories.content(digest, 10, before.version),)
        contents += (factories.keyframe(step),) if step in keyframes else ()
        made = msgspec.structs.replace(
            plain, version=version, parent=before.version, parent_id=parent, contents=contents, num_groups=step
        )
        signed = stores.context.sign_record(made)
        parent = codec.signed_id(signed)
        versions.tree.add(parent, made)
        versions.known[parent] = KnownManifest(made, signed)
        versions.table.save(parent, signed, 1, step)
        ids.append(parent)
    return ids


def steps(versions: Versions) -> list[int]:
    return sorted(manifest.version.step for manifest in versions.manifests())


def recipe_with(**changes: object) -> Recipe:
    """The recipe addition with other values of its learner."""
    recipe, _ = plain_recipe("addition")
    learner = recipe.learner.model_copy(update={"max_age": 8} | changes)
    return recipe.model_copy(update={"learner": learner})


@pytest.fixture
def stores(open_node_stores: MakeStores) -> Stores:
    return open_node_stores(recipe=recipe_with())


def test_the_newest_of_the_chain_are_in_memory_and_all_of_it_in_the_store(stores: Stores) -> None:
    ids = grow(stores, 300, keyframes=range(250, 300, 20))
    stores.versions.head_id = ids[-1]
    stores.versions.prune()
    kept = 8 + SETTLED + 1
    assert steps(stores.versions) == list(range(300 - kept + 1, 301))
    assert len(stores.versions.table.all()) == 300
    assert all(stores.versions.age_of(stores.versions.tree.link(ids[-1 - age]).version) == age for age in range(300))
    assert [manifest.version.step for _, manifest in stores.versions.history()] == list(range(300, 300 - kept, -1))
    assert stores.versions.signed(ids[0]) is not None
    stores.versions.prune()
    assert len(stores.versions.known) == kept


def test_what_peers_take_stays_in_memory_with_all_since(stores: Stores) -> None:
    """Otherwise its pieces could not be served, and the deltas since would be deleted."""
    ids = grow(stores, 300, keyframes=range(250, 300, 20))
    stores.versions.head_id = ids[-1]
    taken = stores.versions.known[ids[150]].manifest.contents[0].content_hash
    stores.versions.uploads.sent(taken, stores.context.now())
    stores.versions.prune()
    assert steps(stores.versions) == list(range(151, 301))
    stores.versions.uploads = RecentUploads()
    stores.versions.prune()
    assert len(stores.versions.known) == 8 + SETTLED + 1


@pytest.mark.parametrize("rank", [0, 4, 1024])
def test_a_content_is_bounded_by_what_the_recipe_makes_of_the_base(
    open_node_stores: MakeStores, tmp_path: Path, rank: int
) -> None:
    """Adapters (rank 0: none) may be larger than the model, but never larger than their rank makes them."""
    payloads = [Payload(f"layers.0.{name}.weight", (64, 32), lambda: memoryview(bytes(4096))) for name in "qk"]
    write_payloads(tmp_path / "model", payloads)
    recipe = recipe_with()
    if rank:
        lora = recipe.learner.lora.model_copy(update={"rank": rank, "targets": ("q",)})
        recipe = recipe_with(training="lora", lora=lora)
    stores = open_node_stores(recipe=recipe, base_path=tmp_path / "model")
    max_bytes = 2 * rank * (64 + 32) if rank else 2 * 4096
    (made,) = grow(stores, 1)
    for num_bytes, is_refused in ((max_bytes, False), (max_bytes + 2 * 2**13, True)):
        content = factories.content(b"of that size", num_bytes)
        manifest = msgspec.structs.replace(stores.versions.known[made].manifest, contents=(content,))
        why = "announces a content of" if is_refused else "no majority of votes"  # what is looked at next
        with pytest.raises(BadRecord, match=why):
            stores.versions.keep(made, manifest, b"")


def test_memory_goes_back_to_the_anchors_but_never_without_bound(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = grow(stores, 300, keyframes=range(100, 300, 1000))
    stores.versions.head_id = ids[-1]
    sizes = [len(stores.versions.known[manifest_id].signed) for manifest_id in reversed(ids)]
    monkeypatch.setattr(store, "MAX_CHAIN_BYTES", sum(sizes[:250]))
    stores.versions.prune()
    assert len(stores.versions.known) == 250


def test_an_anchor_that_somebody_takes_slowly_stays_however_many_versions_come(stores: Stores) -> None:
    """A joiner that took longer than 1024 versions lost what it had begun with."""
    ids = grow(stores, 1300, keyframes=range(50, 1300, 40))
    stores.versions.head_id = ids[-1]
    keyframe = stores.versions.known[ids[49]].manifest.contents[-1].content_hash
    stores.versions.uploads.sent(keyframe, stores.context.now())
    stores.versions.prune()
    assert steps(stores.versions) == list(range(50, 1301))


def total(stores: Stores, ids: list[bytes]) -> int:
    return sum(len(stores.versions.known[manifest_id].signed) for manifest_id in ids)


@pytest.mark.parametrize("bound", ["bytes", "count"])
def test_of_side_branches_the_least_are_forgotten(stores: Stores, monkeypatch: pytest.MonkeyPatch, bound: str) -> None:
    ids = grow(stores, 20)
    stores.versions.head_id = ids[9]
    ahead = ids[10:]
    short, long = (grow(stores, num, parent=ids[9], salt=name) for num, name in ((5, "short"), (8, "long")))
    if bound == "bytes":
        monkeypatch.setattr(store, "MAX_BESIDE_BYTES", total(stores, [*ahead, *long[:3]]))
    else:
        monkeypatch.setattr(store, "MAX_BESIDE", 13)
    stores.versions.prune()
    left = {*ids, *stores.versions.known} - {*ids}
    assert set(ids) <= stores.versions.known.keys() and len(left) == 3
    assert all(stores.versions.tree.link(other).parent_id in {ids[9], *left} for other in left), "they hang together"
    gone = {*short, *long} - left
    assert not any(other in stores.versions.tree or stores.versions.table.get(other) for other in gone)


class Giver:
    """A peer that serves these manifests, whatever is asked for."""

    def __init__(self, exchange: ManifestExchange, monkeypatch: pytest.MonkeyPatch) -> None:
        self.given: list[bytes] = []
        self.num_given = 0
        monkeypatch.setattr(exchange._context.transport, "stream", self._stream)

    async def _stream(self, peer: str, name: str, body: bytes, *, item_timeout_s: float, max_bytes: int):
        for item in self.given:
            self.num_given += 1
            yield compressed(item, b"")


def stranger(stores: Stores, num: int, salt: str = "", **over: object) -> list[bytes]:
    """A branch from the base that another peer signed, oldest first; nothing of it is here."""
    key, before, parent, made = factories.identity(2), stores.versions.base, bytes(32), []
    vote = codec.sign_record(Vote(1, key.peer_id, key.peer_id, (key.peer_id,)), key, stores.context.swarm)
    for step in range(1, num + 1):
        digest = codec.content_hash(f"{salt} {step}".encode())
        manifest = factories.manifest(
            step, version=Version(1, step, digest), parent=before, parent_id=parent, learner=2,
            contents=(factories.content(digest, 10, before),), group_ids=(digest,), group_rewards=(0.5,),
            group_sizes=(2,), num_groups=step, votes=(vote,),
        )  # fmt: skip
        made.append(codec.sign_record(msgspec.structs.replace(manifest, **over), key, stores.context.swarm))
        before, parent = manifest.version, codec.signed_id(made[-1])
    return made


async def test_what_the_recipe_forbids_is_refused_at_its_first_manifest(
    open_node_stores: MakeStores, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not when hundreds of megabytes of it have come."""
    stores = open_node_stores(recipe=recipe_with(learners=(factories.identity(0).peer_id,)))
    branch = stranger(stores, 200)
    exchange = ManifestExchange(stores.context, stores.versions, frozenset)
    giver = Giver(exchange, monkeypatch)
    giver.given = branch[::-1]
    with pytest.raises(BadRecord, match="does not let this peer learn"):
        await exchange.fetch(codec.signed_id(branch[-1]), ("giver",))
    assert (giver.num_given, len(stores.versions.known)) == (1, 0)


async def test_a_false_manifest_is_refused_before_the_next_one_comes(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange = ManifestExchange(stores.context, stores.versions, frozenset)
    giver = Giver(exchange, monkeypatch)
    giver.given = stranger(stores, 200)[::-1]
    with pytest.raises(BadRecord, match="not requested"):
        await exchange.fetch(bytes([7]) * 32, ("giver",))
    giver.given = stranger(stores, 5, contents=(factories.content(b"large", 2**41),))[::-1]
    with pytest.raises(BadRecord, match="announces a content of"):
        await exchange.fetch(codec.signed_id(giver.given[0]), ("giver",))
    giver.given = stranger(stores, 5, published_at=math.nan)[::-1]
    with pytest.raises(BadRecord, match="not a finite number"):
        await exchange.fetch(codec.signed_id(giver.given[0]), ("giver",))
    assert (giver.num_given, len(stores.versions.known)) == (3, 0)


@pytest.mark.parametrize("num_turns", range(4))
async def test_waiting_requests_that_are_cancelled_twice_block_no_fetch(stores: Stores, num_turns: int) -> None:
    exchange = ManifestExchange(stores.context, stores.versions, frozenset)
    request = codec.encode(ManifestsRequest(bytes([7]) * 32, ()))
    serving = [asyncio.ensure_future(anext(exchange._serve("peer", request))) for _ in range(3)]
    for turns in (5, num_turns):
        for _ in range(turns):
            await asyncio.sleep(0)
        for task in serving:
            task.cancel()
    await asyncio.wait(serving)
    assert all(task.cancelled() for task in serving)
    await exchange.fetch(stores.versions.head_id, ())


async def test_what_is_followed_stays_until_another_head_is(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    """A newcomer's whole chain lies beside its head, and what else comes meanwhile must not cut it."""
    monkeypatch.setattr(store, "MAX_BESIDE", 10)
    exchange = ManifestExchange(stores.context, stores.versions, frozenset)
    giver = Giver(exchange, monkeypatch)
    followed, other, next_one = (stranger(stores, 100, salt) for salt in ("followed", "other", "next"))
    giver.given = followed[::-1]
    await exchange.fetch(codec.signed_id(followed[-1]), ("giver",))
    assert len(stores.versions.known) == 100
    giver.given = other[::-1]
    await exchange.learn(("giver",), Version(1, 100, codec.content_hash(b"other 100")))
    assert len(stores.versions.known) == 110 and codec.signed_id(followed[-1]) in stores.versions.tree
    giver.given = next_one[::-1]
    await exchange.fetch(codec.signed_id(next_one[-1]), ("giver",))
    assert len(stores.versions.known) == 110 and codec.signed_id(next_one[-1]) in stores.versions.tree
    assert codec.signed_id(followed[-1]) not in stores.versions.tree
    monkeypatch.setattr(store, "MAX_BRANCH_BYTES", sum(map(len, followed)) - 1)
    giver.given = followed[::-1]
    with pytest.raises(BadRecord, match="have more than"):
        await exchange.fetch(codec.signed_id(followed[-1]), ("giver",))
    assert len(stores.versions.known) <= 110


def test_side_branches_that_are_too_old_to_win_are_forgotten(stores: Stores) -> None:
    ids = grow(stores, 100)
    old = grow(stores, 20, parent=ids[4], salt="old")
    young = grow(stores, 5, parent=ids[94], salt="young")
    stores.versions.head_id = ids[-1]
    ages = {other: stores.versions.age_of(stores.versions.tree.link(other).version) for other in young}
    forgotten = [stores.versions.tree.link(other).version for other in old]
    stores.versions.prune()
    assert all(other not in stores.versions.tree and other not in stores.versions.known for other in old)
    assert all(stores.versions.table.get(other) is None for other in old)
    max_age = stores.context.recipe.learner.max_age
    assert all((stores.versions.age_of(version) or 0) > max_age for version in forgotten)
    assert {other: stores.versions.age_of(stores.versions.tree.link(other).version) for other in young} == ages
    assert all(other in stores.versions.known for other in young)
    assert stores.versions.tree.best((*young, *ids)) == ids[-1]


async def served(exchange: ManifestExchange, head: bytes, known: tuple[bytes, ...]) -> list[bytes]:
    request = codec.encode(ManifestsRequest(head, known))
    return [codec.signed_id(decompressed(item)) async for item in exchange._serve("somebody", request)]


async def test_a_late_joiner_gets_also_what_is_only_in_the_store(stores: Stores) -> None:
    exchange = ManifestExchange(stores.context, stores.versions, frozenset)
    ids = grow(stores, 120, keyframes=range(100, 120, 5))
    stores.versions.head_id = ids[-1]
    stores.versions.prune()
    assert ids[0] not in stores.versions.known
    assert await served(exchange, ids[-1], (bytes(32),)) == ids[::-1]
    assert await served(exchange, ids[-1], (ids[50],)) == ids[:50:-1]
    with pytest.raises(Unreachable, match="does not know that head"):
        await served(exchange, b"\x01" * 32, ())
    stores.versions.table.forget([ids[3]])
    with pytest.raises(Unreachable, match="this node lost a manifest"):
        await served(exchange, ids[-1], ())


async def test_a_short_question_is_answered_only_if_few_manifests_are_missing(stores: Stores) -> None:
    exchange, ids = ManifestExchange(stores.context, stores.versions, frozenset), grow(stores, 30)
    for known, answer in ((ids[25], ids[:25:-1]), (ids[3], [])):
        request = ManifestsRequest(ids[-1], (known,), may_skip=True, within=10)
        items = [decompressed(item) async for item in exchange._serve("peer", codec.encode(request))]
        assert [codec.signed_id(item) for item in items] == answer


async def test_a_manifest_is_sent_without_what_the_one_before_it_said(stores: Stores) -> None:
    exchange, ids = ManifestExchange(stores.context, stores.versions, frozenset), grow(stores, 2)
    requests = (ManifestsRequest(ids[-1], (), may_refer=may_refer) for may_refer in (False, True))
    alone, together = [[item async for item in exchange._serve("peer", codec.encode(each))] for each in requests]
    assert (
        decompressed(together[1], decompressed(together[0])) == decompressed(alone[1]) == stores.versions.signed(ids[0])
    )
    assert len(together[1]) < len(alone[1]) - 100
    with pytest.raises(BadRecord, match="damaged"):
        decompressed(together[1], b"another manifest")


@pytest.mark.parametrize(
    "data",
    [zlib.compress(bytes(2**24)), zlib.compress(b"a manifest")[:-9], zlib.compress(b"")[:1]],
    ids=["bomb", "cut", "short"],
)
def test_a_compressed_manifest_has_the_size_limit_of_any_other(data: bytes) -> None:
    if len(data) > 1000:
        with pytest.raises(TooLarge):
            decompressed(data)
    else:
        with pytest.raises(BadRecord):
            codec.decode(decompressed(data), Manifest)


async def test_a_branch_forgotten_while_it_is_served_ends_quietly(stores: Stores) -> None:
    exchange = ManifestExchange(stores.context, stores.versions, frozenset)
    ids = grow(stores, 100)
    side = grow(stores, 10, parent=ids[0], salt="side")
    stores.versions.head_id = ids[-1]
    items = exchange._serve("somebody", codec.encode(ManifestsRequest(side[-1], ())))
    assert codec.signed_id(decompressed(await anext(items))) == side[-1]
    stores.versions.prune()
    with pytest.raises(Unreachable, match="this node lost a manifest"):
        await asyncio.wait_for(anext(items), 5)


def test_lies_about_sizes_are_refused_before_anything_is_kept(open_node_stores: MakeStores, tmp_path: Path) -> None:
    write_version(tmp_path / "model", bytes(1000))
    stores = open_node_stores(base_path=tmp_path / "model")
    (made,) = grow(stores, 1)
    manifest = stores.versions.known[made].manifest
    huge = msgspec.structs.replace(
        manifest.contents[0], content_bytes=2**40 - 1, pieces=tuple(bytes(32) for _ in range(4))
    )
    fits = msgspec.structs.replace(manifest.contents[0], content_bytes=2**22 * 4, pieces=(bytes(32),) * 4)
    for content in (huge, fits):
        lying = msgspec.structs.replace(manifest, contents=(content,), version=Version(1, 1, b"\x07" * 32))
        with pytest.raises(BadRecord, match="announces a content of"):
            stores.versions.keep(b"\x07" * 32, lying, b"")
    assert len(stores.versions.tree) == 2


def test_nobody_ends_elections_by_a_manifest_of_the_last_term(stores: Stores) -> None:
    """One of term 2^41 left no term for an honest leader."""
    (first,) = grow(stores, 1)
    manifest = stores.versions.known[first].manifest
    for term in (2**41, MAX_TERM, 1 + MAX_TERM_STEP + 1):
        version = Version(term, 2, bytes(32))
        far = msgspec.structs.replace(
            manifest, version=version, parent=manifest.version, parent_id=first, num_groups=2, group_ids=(bytes(32),)
        )
        with pytest.raises(BadRecord, match="has a term far beyond its parent's"):
            stores.versions.tree.add(b"\x07" * 32, far)


def test_a_manifest_trains_on_no_more_groups_than_the_recipe_says(stores: Stores) -> None:
    num = stores.context.recipe.learner.groups_per_step + 1
    ids = tuple(bytes([number]) * 32 for number in range(num))
    manifest = factories.manifest(
        parent=stores.versions.base, group_ids=ids, group_rewards=(0.5,) * num, group_sizes=(2,) * num, num_groups=num
    )
    with pytest.raises(BadRecord, match=f"lists {num} groups, not 1 to {num - 1}"):
        stores.versions.tree.add(b"\x07" * 32, manifest)


async def test_a_peer_that_is_asked_for_its_newest_version_can_only_add_true_ones(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    exchange, branch = ManifestExchange(stores.context, stores.versions, frozenset), stranger(stores, 6)
    giver, ids = Giver(exchange, monkeypatch), [*map(codec.signed_id, branch)]
    giver.given = branch[1::-1]
    await exchange.fetch(ids[1], ("giver",))
    for given, newest, is_blamed in (
        (branch[3:1:-1], 3, False),
        ([], 3, False),
        (branch[:1], 3, False),  # an old one
        (branch[5:], 3, True),  # without its parent
        ([branch[4][:-1] + bytes([branch[4][-1] ^ 1])], 3, True),
    ):
        giver.given, peer = given, f"giver {giver.num_given} {len(given)}"
        assert await exchange.fetch_newest(peer) == ids[newest]
        assert (not exchange.reliable({peer})) == is_blamed
    assert len(stores.versions.known) == 4


def test_metrics_that_do_not_fit_a_manifest_are_named_once(stores: Stores, told) -> None:
    metrics = {f"extra_{number:03}": 1.0 for number in range(MAX_MANIFEST_METRICS + 1)}
    me = stores.context.me
    vote = stores.context.sign_record(Vote(1, me, me, (me,)))
    for digest in (b"a" * 32, b"b" * 32):
        report = StepReport(Version(1, 1, digest), "", (factories.keyframe(1),), 1.0, dict(metrics), 1, 1, 1.0, ())
        manifest_id = stores.versions.sign(report, [TrainedGroup(digest, 0.5, 8, me)], (vote,))
        published = stores.versions.manifest(manifest_id).metrics
    (left_out,) = [values["left_out"] for level, _, values in told if level == "warning"]
    assert set(left_out.split(", ")) == metrics.keys() - published.keys()

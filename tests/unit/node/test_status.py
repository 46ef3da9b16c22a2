"""Status and reports that are made from the parts of a node."""

import math
from pathlib import Path

import msgspec

from p2prl.api.client import decode
from p2prl.node.status.status import MAX_VERSIONS, weights_report
from p2prl.node.stores import Stores
from p2prl.records import PeerInfo, Version
from p2prl.runtime import codec
from p2prl.telemetry.status import Status, StepRow, encode
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.store import KnownManifest, step_row
from p2prl.versions.transfer.transfer import Progress
from tests import factories
from tests.sim.scripted_ports import write_version
from tests.stores import control_of, status_of
from tests.unit.conftest import MakeStores


def follow(stores: Stores, num: int, held: tuple[int, ...]) -> None:
    """Make a chain of `num` versions, all keyframes; the states of the steps in `held` are on this disk."""
    versions = stores.versions
    before, parent = versions.base, codec.ZERO_HASH
    for step in range(1, num + 1):
        version = Version(1, step, codec.content_hash(b"state %d" % step))
        content = factories.keyframe(step)
        made = factories.manifest(step, version=version, parent=before, parent_id=parent, contents=(content,))
        parent, before = codec.content_hash(b"manifest %d" % step), version
        versions.tree.add(parent, made)
        versions.known[parent], versions.head_id = KnownManifest(made, b""), parent
        if step in held:
            path = versions.files.state_path(version.hash)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(bytes(1000))
    versions.files.scan()


def meet(stores: Stores, number: int, held: Version) -> str:
    key = factories.identity(number)
    info = PeerInfo(
        peer_id=key.peer_id, boot_id=b"otherone", sequence=1, name="other", role="full", addresses=(), held=held,
        can_learn=True, accelerator_bytes=0, software="", wire_schemas=(1,),
    )  # fmt: skip
    stores.peers.record(info)
    return key.peer_id


def test_the_report_lists_versions_their_files_here_and_their_holders(
    open_node_stores: MakeStores, tmp_path: Path
) -> None:
    write_version(tmp_path / "model", bytes(3000))
    num_bytes = (tmp_path / "model").stat().st_size
    stores = open_node_stores(base_path=tmp_path / "model")
    versions = stores.versions
    follow(stores, 40, (2, 38, 40))
    ahead, behind = (
        meet(stores, 1, versions.head),
        meet(stores, 2, versions.tree.link(versions.tree.link(versions.head_id).parent_id).version),
    )
    report = weights_report(stores)
    assert (report.head, report.full_bytes, report.held_bytes) == (str(versions.head), num_bytes, 3000)
    assert (report.newest, report.num_peers) == (1, 2)
    first, second = report.versions[:2]
    assert (first.step, first.state_bytes, first.kept, first.holders) == (40, 1000, "newest", (ahead,))
    assert (second.step, second.state_bytes, second.kept, second.holders) == (39, 0, "", (behind,))
    assert (first.ways[0].kind, first.ways[0].num_bytes, first.ways[0].held) == ("anchor", 1000, True)
    assert [row.step for row in report.versions] == [*range(40, 40 - MAX_VERSIONS, -1), 2]  # 2 is old, but on this disk


def test_the_last_steps_and_the_use_of_ones_work_come_from_the_chain_and_so_survive_a_restart(stores: Stores) -> None:
    follow(stores, 5, ())
    assert [row.step for row in control_of(stores).steps(3)] == [3, 4, 5]
    assert status_of(stores, {}).given.use == "pending"
    versions = stores.versions
    head = versions.known[versions.head_id].manifest
    workers = (short_peer_hash(stores.context.me),) * len(head.group_ids)
    versions.known[versions.head_id] = KnownManifest(msgspec.structs.replace(head, workers=workers), b"")
    assert status_of(stores, {}).given.use == "used"


def test_the_report_of_a_node_without_versions_is_empty(stores: Stores) -> None:
    report = weights_report(stores)
    assert (report.versions, report.full_bytes, report.held_bytes) == ((), 0, 0)


def test_downloads_are_reported(stores: Stores) -> None:
    follow(stores, 3, ())
    stores.versions.head_id = codec.ZERO_HASH  # a newcomer, which has no version yet
    keyframe = next(m for m in stores.versions.manifests() if m.version.step == 3).contents[0]
    stores.versions.transfers[keyframe.content_hash] = Progress(400, 1000, num_peers=2, bytes_per_s=50.0)
    stores.versions.transfers[bytes(32)] = Progress(1, 2)  # of a version that was forgotten meanwhile
    awaited = weights_report(stores).awaited
    assert awaited is not None
    assert (awaited.num_files, awaited.whole_files, awaited.num_bytes, awaited.here_bytes) == (1, 0, 1000, 400)
    (fetch,) = status_of(stores).fetches
    assert (fetch.version, fetch.kind) == (awaited.version, "anchor")
    assert (fetch.num_bytes, fetch.of_bytes, fetch.num_peers, fetch.bytes_per_s) == (400, 1000, 2, 50.0)
    stores.versions.transfers.clear()
    assert status_of(stores).fetches == ()


async def test_rates_come_with_their_caps(stores: Stores) -> None:
    assert status_of(stores).rates.up_cap_bytes_per_s is None
    stores.context.transport.set_rates(5e6, None)
    rates = status_of(stores).rates
    assert (rates.up_cap_bytes_per_s, rates.down_cap_bytes_per_s) == (5e6, None)


def test_nan_and_infinity_in_a_manifest_do_not_break_the_status(stores: Stores) -> None:
    """JSON writes them as null, which is not a valid float for those who decode it."""
    follow(stores, 1, (1,))
    versions = stores.versions
    manifest = versions.known[versions.head_id].manifest
    metrics = {"age_p50": math.nan, "age_p95": math.inf, "wall_s": -math.inf, "loss": 0.5}
    diverged = msgspec.structs.replace(manifest, metrics=metrics)
    versions.known[versions.head_id] = KnownManifest(diverged, b"")
    for last in ({}, metrics):
        made = status_of(stores, last)
        shown = decode(encode(made), Status)
        assert (shown.training.last, shown.policy.staleness_p50, shown.policy.staleness_p95) == ({"loss": 0.5}, 0, 0)
    row = decode(encode(step_row(diverged)), StepRow)
    assert (row.metrics, row.wall_s) == ({"loss": 0.5}, 0.0)

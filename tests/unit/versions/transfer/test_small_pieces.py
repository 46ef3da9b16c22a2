"""Deltas in small pieces: their names, and how they travel."""

import asyncio

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from p2prl.errors import BadRecord
from p2prl.records import PIECE_BYTES, Content
from p2prl.versions.chain import publish_plan
from p2prl.versions.chain.contents import check_content, content_name, content_of
from p2prl.versions.chain.pieces import piece_bytes, piece_size
from p2prl.versions.transfer.partial import PartialFile, content_path
from p2prl.versions.weight_files import why_content_invalid
from tests import factories
from tests.sim.memory_transport import Conditions
from tests.unit.versions.transfer.transfers import MIB, Swarm, data_of, now, virtual

SMALL = 2**18


def listing(num_bytes, num_pieces):
    pieces = (bytes(32),) * num_pieces
    return Content("delta", None, content_name(num_bytes, pieces), num_bytes, pieces)


def hold(folder, data, small=True):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "staged").write_bytes(data)
    content = content_of(folder / "staged", "delta", None, small_pieces=small)
    path = content_path(folder, content.content_hash)
    path.parent.mkdir()
    return content, (folder / "staged").rename(path)


def test_the_sizes_never_change():
    sizes = [piece_size(num_bytes, small=True) for num_bytes in (1, 16 * MIB, 16 * MIB + 1, 128 * MIB, 2**36)]
    assert sizes == [SMALL, SMALL, 2 * SMALL, 2 * MIB, PIECE_BYTES]


@given(st.integers(1, 2**29), st.booleans())
@example(SMALL + 1, True)
@example(PIECE_BYTES, True)
@example(PIECE_BYTES + 1, False)
def test_a_receiver_cuts_a_content_as_its_publisher_did(num_bytes, small):
    size = piece_size(num_bytes, small=small)
    lengths = [min(size, num_bytes - at) for at in range(0, num_bytes, size)]
    content = listing(num_bytes, len(lengths))
    check_content(content, num_bytes, allows_small_pieces=True)
    assert [piece_bytes(content, index) for index in range(len(lengths))] == lengths


@pytest.mark.parametrize("num_pieces", [0, 2, 4, 39, 41, 2**16])
def test_any_other_number_of_pieces_is_refused(num_pieces):
    with pytest.raises(BadRecord):
        check_content(listing(10 * MIB, num_pieces), 10 * MIB, allows_small_pieces=True)


def test_only_deltas_may_have_small_pieces_and_only_where_the_recipe_allows_them():
    delta = factories.manifest(contents=(replace(listing(MIB, 4), base=factories.version(0)),))
    keyframe = factories.manifest(contents=(replace(listing(MIB, 4), kind="anchor"),))
    publish_plan.check(delta, allows_small_pieces=True)
    for manifest, allows in ((delta, False), (keyframe, True)):
        with pytest.raises(BadRecord, match="in 4 pieces"):
            publish_plan.check(manifest, allows_small_pieces=allows)


def test_a_stored_file_is_checked_by_its_name(tmp_path):
    content, path = hold(tmp_path, data_of(MIB))
    assert not why_content_invalid(path, content.content_hash)
    path.write_bytes(data_of(MIB, seed=1))
    assert why_content_invalid(path, content.content_hash)


def test_a_download_resumes(tmp_path):
    data = data_of(MIB + 5)
    content, _ = hold(tmp_path / "holder", data)
    partial = PartialFile.open(tmp_path, content)
    assert all(partial.put(index, data[index * SMALL :][:SMALL]) for index in (1, 4))
    again = PartialFile.open(tmp_path, content)
    assert (again.have, again.num_bytes) == ({1, 4}, SMALL + 5)


@pytest.mark.slow
def test_small_pieces_reach_seven_members_sooner(memory_path):
    data = data_of(10 * MIB + 5)

    async def spread_s(small):
        swarm = await Swarm(memory_path / str(small), 8, conditions=Conditions(0.05, 0.0), up=2.5e6).start()
        leader, *members = swarm.nodes
        content, _ = hold(leader.folder, data, small)
        leader.known[content.content_hash] = content.pieces
        leader.is_learner = True
        for member in members:
            member.surroundings.item_bytes = SMALL  # as after earlier downloads at this speed
        began = now()
        paths = await asyncio.gather(*(member.fetch(content) for member in members))
        assert all(path.read_bytes() == data for path in paths)
        return now() - began

    assert virtual(lambda: spread_s(True)) < 0.7 * virtual(lambda: spread_s(False))

"""The second copy of the manifests."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.errors import StoreError
from p2prl.versions.chain.credit import read_pruned
from p2prl.versions.chain.table import SEARCH_BYTES, Journal, Row

rows = st.builds(
    Row,
    id=st.binary(min_size=32, max_size=32),
    signed=st.binary(max_size=300),
    term=st.integers(0, 2**53),
    step=st.integers(0, 2**53),
    parent=st.binary(max_size=32),
)


def row(number: int) -> Row:
    return Row(bytes([number]) * 32, b"sealed" * number, 1, number, b"")


@given(st.lists(rows, max_size=8))
def test_what_was_appended_is_read_again_also_by_another_life(written: list[Row]) -> None:
    with TemporaryDirectory() as folder:
        path = Path(folder) / "manifests.log"
        for each in written:
            Journal(path).append(each)
        assert list(Journal(path).rows()) == written


@given(st.binary(max_size=200), st.integers(0, 3))
def test_a_row_is_read_after_any_bytes(noise: bytes, whole: int) -> None:
    with TemporaryDirectory() as folder:
        path = Path(folder) / "manifests.log"
        written = [row(number) for number in range(1, whole + 1)]
        for each in written:
            Journal(path).append(each)
        with path.open("ab") as file:
            file.write(noise)
        assert list(Journal(path).rows())[:whole] == written
        found = list(Journal(path).rows())
        Journal(path).append(row(9))
        assert list(Journal(path).rows()) == [*found, row(9)]


def test_a_cut_row_is_not_read(tmp_path: Path) -> None:
    path = tmp_path / "manifests.log"
    journal = Journal(path)
    journal.append(row(1))
    journal.append(row(2))
    content = path.read_bytes()
    for length in range(len(content)):
        path.write_bytes(content[:length])
        assert list(Journal(path).rows()) in ([], [row(1)])
        assert not Journal(path).num_damaged(), "a crash is no damage"
        Journal(path).append(row(3))
        assert list(Journal(path).rows())[-1] == row(3) and not Journal(path).num_damaged()


@pytest.mark.parametrize("mask", [0x01, 0x80])
def test_a_damaged_byte_costs_one_row_and_is_counted_and_never_overwritten(tmp_path: Path, mask: int) -> None:
    path = tmp_path / "credit.manifests"
    written = [row(1), row(2), row(3)]
    Journal(path).write(written)
    content = path.read_bytes()
    for offset in range(len(content)):
        damaged = bytearray(content)
        damaged[offset] ^= mask
        path.write_bytes(damaged)
        Journal(path).append(row(4))
        *found, last = Journal(path).rows()
        assert last == row(4) and len(found) == 2 and all(each in written for each in found)
        assert Journal(path).num_damaged() == 1 and path.read_bytes().startswith(damaged)


@pytest.mark.parametrize("num_bytes", range(SEARCH_BYTES - 2, SEARCH_BYTES + 3))
def test_rows_are_found_behind_a_long_stretch_of_zeros(tmp_path: Path, num_bytes: int) -> None:
    path = tmp_path / "credit.manifests"
    Journal(path).write([row(1)])
    path.write_bytes(path.read_bytes() + bytes(num_bytes) + path.read_bytes())
    assert list(Journal(path).rows()) == [row(1), row(1)]
    assert list(Journal(path).rows(stops_at_damage=True)) == [row(1)]


def test_a_row_that_a_peer_hid_in_a_damaged_manifest_is_no_credit(tmp_path: Path) -> None:
    path = tmp_path / "credit.manifests"
    Journal(path).write([row(1)])
    Journal(path).write([Row(bytes(32), path.read_bytes(), 1, 2, b"")])
    path.write_bytes(b"\xff" + path.read_bytes()[1:])
    assert not list(read_pruned(path))


def test_a_full_disk_costs_the_row_that_did_not_fit_alone(small_disk) -> None:
    disk = small_disk(4)
    journal = Journal(disk.path / "manifests.log")
    journal.write([row(2), row(1)])
    path = disk.path / "manifests.log"
    path.write_bytes(b"\xff" + path.read_bytes()[1:])
    journal = Journal(path)
    disk.fill()
    big = Row(bytes(32), bytes(2**20), 1, 2, b"")
    with pytest.raises(StoreError, match="free some disk space"):
        journal.append(big)
    disk.free()
    journal.append(row(3))
    assert list(journal.rows()) == [row(1), row(3)]

"""A partial file: pieces in any order, kill -9 at any operation, damaged files, disks that fail."""

import errno
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from p2prl.errors import StoreError
from p2prl.records import PIECE_BYTES
from p2prl.versions.transfer.partial import PartialFile, content_path, part_bytes, part_paths, unfinished_downloads
from tests.unit.versions.transfer.transfers import content_of, data_of

DATA = data_of(3 * PIECE_BYTES + 1000)
CONTENT = content_of(DATA)
OPERATIONS = ("ftruncate", "pwrite", "fsync", "replace")
KILLED = 17


def piece(index: int) -> bytes:
    return DATA[index * PIECE_BYTES : (index + 1) * PIECE_BYTES]


def put(folder: Path, *indexes: int) -> PartialFile:
    partial = PartialFile.open(folder, CONTENT)
    for index in indexes:
        assert partial.put(index, piece(index))
    return partial


def download(folder: Path, order: Sequence[int] = (2, 0, 3, 1)) -> list[int]:
    """Put the missing pieces and finish; return which they were."""
    if content_path(folder, CONTENT.content_hash).is_file():
        return []
    have = PartialFile.open(folder, CONTENT).have
    missing = [index for index in order if index not in have]
    assert put(folder, *missing).finish().read_bytes() == DATA
    return missing


def test_pieces_in_any_order_make_the_file(memory_path: Path):
    assert download(memory_path, order=(3, 1, 2, 0)) == [3, 1, 2, 0]
    assert [path.name for path in memory_path.rglob("*") if path.is_file()] == [CONTENT.content_hash.hex()]


def dying_at(number: int) -> Callable[[Any], Any]:
    """Wrap an operation of the disk: the process ends at the one of this number, after half of a write."""
    left = number

    def wrap(real: Any) -> Any:
        def operation(*args: Any) -> Any:
            nonlocal left
            left -= 1
            if left < 0:
                if real.__name__ == "pwrite":
                    real(args[0], args[1][: PIECE_BYTES // 2], args[2])
                os._exit(KILLED)
            return real(*args)

        return operation

    return wrap


def test_kill_9_loses_only_the_piece_that_is_being_written(memory_path: Path):
    for number in range(30):
        folder, child = memory_path / str(number), os.fork()
        if child == 0:
            wrap = dying_at(number)
            for name in OPERATIONS:
                setattr(os, name, wrap(getattr(os, name)))
            download(folder)
            os._exit(0)
        _, status = os.waitpid(child, 0)
        missing = download(folder)
        if os.waitstatus_to_exitcode(status) == 0:
            assert missing == [] and number > 6
            return
        assert len(missing) <= 4 - min(4, max(0, number - 2)), "the file is opened twice, then there is a write a piece"
    pytest.fail("a download has no end of operations")


def test_a_wrong_piece_is_not_written(memory_path: Path):
    partial = PartialFile.open(memory_path, CONTENT)
    for wrong in (bytes(PIECE_BYTES), piece(1), piece(0) + b"more"):
        assert not partial.put(0, wrong)
    assert partial.have == set() and part_bytes(memory_path, CONTENT.content_hash) == 0
    with pytest.raises(ValueError, match="whole"):
        partial.finish()


def test_a_damaged_piece_is_downloaded_again(memory_path: Path):
    partial = put(memory_path, 1, 2, 3)
    assert partial.num_bytes == 2 * PIECE_BYTES + 1000
    with partial.path.open("r+b") as file:
        file.seek(PIECE_BYTES + 5)
        file.write(b"damage")
    assert PartialFile.open(memory_path, CONTENT).have == {2, 3}
    assert download(memory_path) == [0, 1]


def test_a_partial_file_of_another_length_is_cut(memory_path: Path):
    path = part_paths(memory_path, CONTENT.content_hash)[0]
    path.parent.mkdir()
    path.write_bytes(piece(0) + bytes(4 * PIECE_BYTES))
    assert download(memory_path) == [2, 3, 1]


def test_the_size_of_what_is_here_is_known_without_reading_it(memory_path: Path):
    name = CONTENT.content_hash
    assert part_bytes(memory_path, name) == 0
    put(memory_path, 1)
    assert PIECE_BYTES <= part_bytes(memory_path, name) < PIECE_BYTES + 2**16
    put(memory_path, 0, 2, 3)
    assert part_bytes(memory_path, name) == len(DATA)


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EACCES, errno.EIO])
@pytest.mark.parametrize("name", [*OPERATIONS, "open"])
def test_a_disk_that_refuses_gives_a_clear_error_and_the_download_goes_on_later(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, number: int
):
    def refuse(*_: Any, **__: Any) -> None:
        raise OSError(number, os.strerror(number))

    with monkeypatch.context() as patch:
        patch.setattr(os, name, refuse)
        with pytest.raises(StoreError, match=f"{os.strerror(number)}; free some space, or give this user the folder"):
            download(memory_path)
    assert download(memory_path) == ([] if name in ("fsync", "replace") else [2, 0, 3, 1])


def test_left_over_files_are_found(memory_path: Path):
    part, old_list = part_paths(memory_path, CONTENT.content_hash)
    put(memory_path, 0)
    (part.parent / ".DS_Store").touch()
    assert unfinished_downloads(memory_path) == [part]
    old_list.touch()
    assert unfinished_downloads(memory_path) == sorted([part, old_list]), "an earlier release wrote it"

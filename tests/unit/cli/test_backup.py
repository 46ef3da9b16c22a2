"""What `p2prl paths` says to back up has a run's versions, also in a home whose cache had them."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from p2prl.node.node import take_lock
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime import folders
from p2prl.runtime.paths import Home
from tests.unit.cli.homes import add_versions, make_home
from tests.unit.cli.test_weights import p2prl


def restore_backup(home: Home, target: Path) -> Home:
    for line in p2prl(home, "paths").stdout.splitlines():
        if "(back this up" in line:
            folder = Path(line.split()[1])
            shutil.copytree(folder, target / folder.name)
    return Home.locate(target)


def no_link(*paths: Path) -> None:
    raise OSError(errno.EXDEV, "another disk")


@pytest.mark.parametrize("situation", ["one disk", "two disks", "interrupted", "full disk", "running node"])
def test_an_earlier_releases_versions_leave_the_cache_or_are_backed_up_with_it(tmp_path, monkeypatch, situation):
    home = make_home(tmp_path / "home")
    add_versions(home, 3, (1,), deltas=True)
    weights = home.weights
    shutil.copytree(weights, home.cache, dirs_exist_ok=True)
    if situation == "interrupted":
        next(weights.glob("blobs/*/*/*")).write_bytes(b"half")
    else:
        shutil.rmtree(weights)
    if situation in ("two disks", "full disk"):
        monkeypatch.setattr(os, "link", no_link)
        monkeypatch.setattr(folders, "SPARE_BYTES", 2**62 if situation == "full disk" else 0)
    lock = take_lock(home)
    if situation != "running node":
        lock.release()
    assert read_versions(home).steps_here() == [0, 1, 2, 3]
    copy = restore_backup(home, tmp_path / "copy")
    lock.release()
    assert copy.cache.exists() == (home.cache / "blobs").exists() == (situation in ("full disk", "running node"))
    assert read_versions(copy).steps_here() == [0, 1, 2, 3] and p2prl(copy, "weights", "verify").exit_code == 0

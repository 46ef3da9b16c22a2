"""Free space on the disk."""

import os
import shutil
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.errors import PreflightFailed
from p2prl.node.storage.disk import (
    RESUME_FACTOR,
    assess,
    check_room,
    free_bytes,
    require_disk_space,
    space_for_versions,
)
from p2prl.planning.resources import min_free_bytes
from p2prl.runtime.paths import Home

sizes = st.integers(0, 2**44)


@given(sizes, sizes)
def test_a_node_waits_below_its_floor_and_goes_on_well_above(free: int, version: int) -> None:
    floor = min_free_bytes(version)
    assert floor >= 2 * version
    assert assess(free, version).full == (free < floor)
    assert assess(free, version, was_full=True).full == (free < RESUME_FACTOR * floor)


@given(sizes, st.lists(st.integers(-(2**20), 2**20), max_size=50))
def test_it_does_not_flap_on_its_own_small_writes(version: int, changes: list[int]) -> None:
    free, full, turns = min_free_bytes(version), False, 0
    for change in changes:
        was = full
        full = assess(free + change, version, was).full
        turns += was != full
    assert turns <= 1


def test_a_paused_node_names_the_space_at_which_it_resumes() -> None:
    floor = min_free_bytes(10**9)
    assert assess(floor + 1, 10**9, was_full=True).message.endswith(f"needs {RESUME_FACTOR * floor / 1e6:.0f} MB")


def test_downloads_to_one_disk_are_added_up(tmp_path: Path) -> None:
    free = shutil.disk_usage(tmp_path).free
    require_disk_space([(tmp_path, 1000), space_for_versions(tmp_path / "none yet", 1000)])
    require_disk_space([(tmp_path, free // 3), (tmp_path / "a", free // 3)])
    with pytest.raises(PreflightFailed, match="too small for this model and its versions.*--home.*HF_HOME"):
        require_disk_space([(tmp_path, free * 2 // 3), (tmp_path / "a" / "b", free * 2 // 3)])


def test_a_start_without_room_says_how_much_is_needed(tmp_path: Path) -> None:
    home = Home.locate(tmp_path / "not" / "made" / "yet")
    check_room(home)
    with pytest.raises(PreflightFailed, match="the disk is full.*--home"):
        check_room(home, 2**60)
    assert not (tmp_path / "not").exists()
    stats = os.statvfs(tmp_path)
    assert free_bytes(home) == pytest.approx(stats.f_bavail * stats.f_frsize, rel=0.05)

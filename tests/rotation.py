"""The pytest plugin of `bin/test --ci`: keep the tests that every commit must pass, and one share of the rest.

Every run has the tests of up to two seconds, those whose time is not stored yet, and those in `ALWAYS`. The rest is divided
into shares of about equal time. The number of commits chooses one, so eight commits in a row run every test.
"""

import subprocess
from collections import Counter
from collections.abc import Mapping
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests import durations

SHORT_S = 2.0
NUM_SHARES = 8
ALWAYS = (
    "e2e/test_wheel.py::test_the_demo_learns_*",
    "e2e/test_demo.py::test_a_swarm_survives_its_leader",
    "e2e/test_python_api.py::test_the_ported_trl_script_*",
    "e2e/test_own_task.py::test_a_stranger_joins_a_public_swarm_*",
    "e2e/test_frozen_homes.py::test_a_home_reads_*",
    "e2e/test_frozen_homes.py::test_a_home_trains_on*0.6.0*",
    "e2e/test_released_programs.py::test_the_tutorial_*",
    "e2e/test_joining.py::test_a_file_with_a_key_admits_*",
    "e2e/test_removal.py::test_the_owner_of_a_new_swarm_*",
    "e2e/test_chaos.py::test_a_lone_leader_that_is_killed_*",
    "e2e/test_committee.py::test_a_committee_outlives_*",
    "e2e/test_meeting.py::test_two_homes_train_together_*",
    "e2e/test_faults_store.py::test_a_corrupt_database_*",
    "e2e/test_hostile.py::test_records_that_must_not_be_taken_*",
    "e2e/test_stranger.py::test_1_3_5_*",
    "unit/sim/test_fault_search.py::test_what_the_search_found_*",
)


def shares_of(seconds: Mapping[str, float]) -> dict[str, int]:
    """Return the share of each test that rotates. The tests of a file stay together, since they share fixtures."""
    rotating = {
        test: durations.file_of(test)
        for test, took_s in seconds.items()
        if took_s > SHORT_S and not any(fnmatch(test, f"tests/{pattern}") for pattern in ALWAYS)
    }
    by_file = Counter[str]()
    for test, file in sorted(rotating.items()):
        by_file[file] += seconds[test]
    totals = [0.0] * NUM_SHARES
    share_of_file = {}
    for file, took_s in by_file.most_common():
        share_of_file[file] = totals.index(min(totals))
        totals[share_of_file[file]] += took_s
    return {test: share_of_file[file] for test, file in rotating.items()}


def share_of_commit(root: Path) -> int:
    """A shallow clone can't count its commits, so there the commit's hash chooses."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=False).stdout.strip()

    if git("rev-parse", "--is-shallow-repository") == "true":
        return int(git("rev-parse", "HEAD"), 16) % NUM_SHARES
    return int(git("rev-list", "--count", "HEAD") or 0) % NUM_SHARES


def pytest_report_header(config: pytest.Config) -> str:
    return f"of the rotating tests, this commit runs share {share_of_commit(config.rootpath) + 1} of {NUM_SHARES}"


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    share = share_of_commit(config.rootpath)
    shares = shares_of(durations.read(config.rootpath, durations.STORED))
    config.hook.pytest_deselected(items=[item for item in items if shares.get(item.nodeid, share) != share])
    items[:] = [item for item in items if shares.get(item.nodeid, share) == share]

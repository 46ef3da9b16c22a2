"""`bin/test --changed` and `--ci` choose the right slow tests, and every run records its durations."""

import json
import os
import subprocess
import sys
from collections import Counter
from fnmatch import fnmatch
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests import durations, rotation
from tests.changed import CONCERNS, concerns

ROOT = Path(__file__).parents[2]
TESTS = [path.relative_to(ROOT / "tests").as_posix() for path in (ROOT / "tests").rglob("test_*.py")]


@pytest.mark.parametrize(
    ("changed", "test_file", "is_run"),
    [
        ("p2prl/trainer/step.py", "tests/unit/trainer/test_process.py", True),
        ("p2prl/trainer/step.py", "tests/e2e/test_committee.py", True),
        ("p2prl/trainer/step.py", "tests/e2e/test_router.py", False),
        ("p2prl/runtime/codec.py", "tests/e2e/test_router.py", True),  # by its import
        ("tests/e2e/test_router.py", "tests/e2e/test_router.py", True),
        ("p2prl/network/libp2p/ipfs/place.py", "tests/e2e/test_meeting.py", True),
        ("p2prl/evaluation/loops/judge_check.py", "tests/unit/sim/test_revocation.py", True),
        ("README.md", "tests/unit/sim/test_swarm.py", False),
    ],
)
def test_a_slow_test_runs_if_it_concerns_the_change(changed, test_file, is_run):
    assert concerns(test_file, "from p2prl.runtime import codec", {changed}) is is_run


def test_the_table_covers_every_package_and_names_only_what_exists():
    packages = {f"p2prl/{path.parent.name}/" for path in ROOT.glob("p2prl/*/__init__.py")}
    assert [package for package in packages if not any(prefix.startswith(package) for prefix in CONCERNS)] == []
    assert [prefix for prefix in CONCERNS if not any(ROOT.glob(f"{prefix}*"))] == []
    patterns = {pattern for listed in CONCERNS.values() for pattern in listed.split()}
    assert [pattern for pattern in patterns if not any(fnmatch(test, pattern) for test in TESTS)] == []


@pytest.mark.parametrize("branch", ["change", "main"])
def test_a_change_runs_its_own_slow_tests_and_all_quick_ones_and_records_them(tmp_path, branch):
    def run(*command):
        environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, capture_output=True)

    def commit(name):
        (tmp_path / name).write_text(
            "import pytest\ndef test_quick(): pass\n@pytest.mark.slow\ndef test_slow(): pass\n"
        )
        run("git", "add", name)
        run("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", name)

    run("git", "init", "--initial-branch", "main")
    commit("test_old.py")
    run(sys.executable, "-m", "pytest", "-p", "tests.changed")
    run("git", "switch", "--force-create", branch)
    commit("test_new.py")
    commit("later.py")
    run(sys.executable, "-m", "pytest", "-p", "tests.changed", "-p", "tests.durations")
    recorded = json.loads((tmp_path / durations.FILE).read_text())
    assert list(recorded) == ["test_new.py::test_quick", "test_new.py::test_slow", "test_old.py::test_quick"]
    assert durations.summary(recorded).startswith("3 tests took")

    (tmp_path / "tests").mkdir()
    (tmp_path / durations.FILE).write_text(json.dumps({"test_old.py::test_quick": 5, "test_new.py::test_quick": 0.1}))
    durations.store(tmp_path)
    (tmp_path / durations.FILE).unlink()
    run(sys.executable, "-m", "pytest", "-p", "tests.durations", "-m", "not slow")
    assert list(durations.read(tmp_path)) == ["test_new.py::test_quick"]


def test_ci_stays_within_its_budget_and_its_fixed_tests_exist():
    stored = durations.read(ROOT, durations.STORED)
    shares = rotation.shares_of(stored)
    for share in range(rotation.NUM_SHARES):
        assert sum(took_s for test, took_s in stored.items() if shares.get(test, share) == share) < 0.4 * sum(
            stored.values()
        )
    for pattern in rotation.ALWAYS:
        file, _, name = pattern.partition("::")
        assert f"def {name.partition('*')[0]}" in (ROOT / "tests" / file).read_text(), pattern


def test_eight_commits_in_a_row_run_each_rotating_test_once_and_the_others_always(tmp_path):
    stored = {f"test_{number}.py::test": 3.0 + number for number in range(11)}
    (tmp_path / "tests").mkdir()
    (tmp_path / durations.STORED).write_text(json.dumps(stored | {"short": 2.0}))
    config = SimpleNamespace(rootpath=tmp_path, hook=SimpleNamespace(pytest_deselected=lambda items: None))
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run([*git, "init", "--quiet"], check=True)
    num_runs = Counter()
    for _ in range(8):
        subprocess.run([*git, "commit", "--quiet", "--allow-empty", "-m", "change"], check=True)
        items = [SimpleNamespace(nodeid=test) for test in (*stored, "short", "new")]
        rotation.pytest_collection_modifyitems(config, items)
        num_runs.update(item.nodeid for item in items)
    assert num_runs == dict.fromkeys(stored, 1) | {"short": 8, "new": 8}

"""The pytest plugin of `bin/test --changed`: of the slow tests, keep those that concern the changed files.

A file has changed if it is not in git yet, or differs from the last commit that is known to be good: the one at which this
branch left main, or on main the one at which this command last passed, else origin/main, else the parent of HEAD. A slow test
concerns it if the test's file is that file or imports it, lies in tests/unit under its package's name, or is in `CONCERNS`.
"""

import ast
import subprocess
from collections.abc import Collection
from fnmatch import fnmatch
from functools import cache
from pathlib import Path

import pytest

PASSED = Path("build") / "passed-commit"
SWARMS = "unit/sim/* attacks/* e2e/test_node.py"
# Tests of whole nodes reach a package through a command or the simulator, which their imports don't show.
CONCERNS = {
    "p2prl/api/": "unit/test_api.py e2e/test_python_api.py",
    "p2prl/cli/demo/": "e2e/test_demo.py e2e/test_wheel.py",
    "p2prl/cli/model/": "e2e/test_own_task.py e2e/test_model_families.py",
    "p2prl/cli/node/": "e2e/test_node.py e2e/test_faults.py e2e/test_roles.py",
    "p2prl/cli/recipe/": "e2e/test_own_task.py e2e/test_continue.py e2e/test_generate.py",
    "p2prl/cli/swarm/": "e2e/test_invite.py e2e/test_founder.py e2e/test_netns.py",
    "p2prl/config/": "e2e/test_node.py",
    "p2prl/core/": f"{SWARMS} e2e/test_continue.py",
    "p2prl/data/": "unit/environments/* unit/cli/test_own_data.py e2e/test_own_task.py",
    "p2prl/environments/": "e2e/test_turns.py e2e/test_own_task.py unit/test_extending.py",
    "p2prl/evaluation/": f"{SWARMS} unit/cli/test_eval.py",
    "p2prl/founder_code/": "unit/environments/* unit/sim/test_reward_code.py unit/sim/test_hosted_* e2e/test_own_task.py",
    "p2prl/groups/": f"{SWARMS} e2e/test_hostile.py e2e/test_liar.py",
    "p2prl/allocation/": f"{SWARMS} unit/learner/* e2e/test_bench_speed_up.py",
    "p2prl/leadership/": f"{SWARMS} e2e/test_chaos.py e2e/test_founder.py",
    "p2prl/learner/": f"{SWARMS} e2e/test_committee.py e2e/test_liar.py",
    "p2prl/models/": "unit/test_model_families.py e2e/test_model_families.py e2e/test_hub_model.py",
    "p2prl/network/": "e2e/test_relay.py e2e/test_router.py e2e/test_netns.py e2e/test_transfer.py e2e/test_hostile.py",
    "p2prl/network/libp2p/ipfs/": "e2e/test_meeting.py",
    "p2prl/network/meeting.py": "e2e/test_meeting.py",
    "p2prl/peers/meeting": "e2e/test_meeting.py",
    "p2prl/node/": f"{SWARMS} e2e/test_faults*.py e2e/test_roles.py e2e/test_continue.py",
    "p2prl/objectives/": "unit/trainer/* unit/test_extending.py property/*",
    "p2prl/operations/": "unit/cli/* e2e/test_own_task.py e2e/test_continue.py e2e/test_python_api.py e2e/test_frozen_*",
    "p2prl/peers/": f"{SWARMS} e2e/test_invite.py e2e/test_netns.py e2e/test_faults.py e2e/test_stranger.py",
    "p2prl/planning/": "unit/trainer/test_memory_plan.py e2e/test_faults_memory.py",
    "p2prl/recipe/": "unit/cli/test_recipe_command.py unit/cli/test_continue.py e2e/test_frozen_homes.py",
    "p2prl/records.py": f"{SWARMS} e2e/test_frozen_homes.py",
    "p2prl/rollout/": "unit/test_engines.py unit/sim/test_swarm.py e2e/test_node.py e2e/test_generate.py e2e/test_turns.py",
    "p2prl/rollout/vllm": "e2e/test_vllm*.py",
    "p2prl/runtime/": "e2e/test_node.py e2e/test_faults*.py",
    "p2prl/telemetry/": "unit/web/* e2e/test_node.py",
    "p2prl/trainer/": "unit/test_model_families.py e2e/test_node.py e2e/test_committee.py",
    "p2prl/trust/": "attacks/* e2e/test_liar.py e2e/test_hostile.py",
    "p2prl/versions/": f"{SWARMS} e2e/test_transfer.py e2e/test_faults_store.py e2e/test_frozen_homes.py",
    "p2prl/web/": "e2e/test_pictures.py",
    "benchmarks/": "unit/bench/* e2e/test_bench*.py",
    "configs/examples/": "e2e/test_python_api.py",
    "configs/recipes/": "unit/cli/test_recipe_command.py e2e/test_frozen_homes.py e2e/test_wheel.py",
    "docs/extending.md": "unit/test_extending.py",
    "pyproject.toml": "e2e/test_wheel.py",
    "tests/e2e/conftest.py": "e2e/*",
    "tests/sim/": "unit/sim/* attacks/*",
    "tests/conftest.py": "*",
    "configs/constraints.txt": "*",
}


def _git(root: Path, *words: str) -> list[str]:
    return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True, check=False).stdout.splitlines()


def changed_files(root: Path) -> set[str]:
    """Raises UsageError outside a git repository."""
    good = ["main"]
    if _git(root, "branch", "--show-current") == ["main"]:
        good = (root / PASSED).read_text().split() if (root / PASSED).is_file() else []
    bases = [
        base for each in (*good, "origin/main", "HEAD~", "HEAD") for base in _git(root, "merge-base", "HEAD", each)
    ]
    if not bases:
        raise pytest.UsageError(f"--changed needs a git repository, and {root} is not in one. Use --slow")
    untracked = _git(root, "ls-files", "--others", "--exclude-standard")
    return {*_git(root, "diff", "--name-only", "--no-renames", bases[0]), *untracked}


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop(session: pytest.Session):
    """Remember the commit if all tests that concern it have run and passed."""
    config = session.config
    head = _git(config.rootpath, "rev-parse", "HEAD")
    result = yield
    filters = ("file_or_dir", "keyword", "ignore", "deselect", "collectonly", "lf")
    is_whole = not any(config.getoption(name, None) for name in filters) and config.option.markexpr in ("", "not long")
    if is_whole and session.testscollected and not session.testsfailed and not hasattr(config, "workerinput"):
        (config.rootpath / PASSED).parent.mkdir(exist_ok=True)
        (config.rootpath / PASSED).write_text(f"{head[0]}\n")
    return result


def concerns(test_file: str, source: str, changed: Collection[str]) -> bool:
    """Whether the tests in `test_file`, whose text is `source`, concern one of the changed files."""
    patterns = [f"unit/{path.split('/')[1]}/*" for path in changed if path.startswith("p2prl/")]
    for prefix, listed in CONCERNS.items():
        if any(path.startswith(prefix) for path in changed):
            patterns += listed.split()
    is_listed = any(fnmatch(test_file, f"tests/{pattern}") for pattern in patterns)
    modules = {path.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for path in changed}
    return is_listed or test_file in changed or bool(modules & _imports(source))


def _imports(source: str) -> set[str]:
    found = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            found |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return found


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    changed = changed_files(config.rootpath)

    @cache
    def is_concerned(path: Path) -> bool:
        return concerns(path.relative_to(config.rootpath).as_posix(), path.read_text(), changed)

    spared = {item for item in items if item.get_closest_marker("slow") and not is_concerned(item.path)}
    config.hook.pytest_deselected(items=list(spared))
    items[:] = [item for item in items if item not in spared]

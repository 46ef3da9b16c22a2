"""The wheel runs outside a checkout, and is the same file whoever builds it."""

import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
ROOT = Path(__file__).parents[2]


@pytest.fixture
def folder() -> Iterator[Path]:
    """A short path, since p2pd's sockets lie below it."""
    with tempfile.TemporaryDirectory(prefix="p2prl-e2e-") as path:
        yield Path(path)


def run(*command: object, **over) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False, timeout=1000, **over)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def build(source: Path, folder: Path) -> Path:
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--quiet", "--wheel-dir", folder, source)
    (wheel,) = folder.glob("p2prl-*.whl")
    return wheel


def test_the_demo_learns_from_the_wheel_in_an_empty_home_and_leaves_nothing(folder: Path, marked) -> None:
    wheel, home, env = build(ROOT, folder / "wheel"), folder / "home", folder / "env"
    home.mkdir()
    scratch = folder / "t"
    scratch.mkdir()
    run(sys.executable, "-m", "venv", "--without-pip", env)
    python = env / "bin" / "python"
    packages = Path(run(python, "-c", "import sysconfig; print(sysconfig.get_path('purelib'))").strip())
    # The packages that p2prl needs are those of this environment. Its own .pth files don't count there, so that its
    # editable p2prl, the checkout, is not seen.
    (packages / "needs.pth").write_text(sysconfig.get_path("purelib"))
    run(sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-deps", "--no-index", wheel)
    bare = {"HOME": str(home), "TMPDIR": str(scratch), "PATH": f"{env / 'bin'}:{os.defpath}", "OMP_NUM_THREADS": "1"}
    place = run(python, "-c", "import p2prl; print(p2prl.__file__)", cwd=home, env=bare)
    assert Path(place.strip()).is_relative_to(packages)
    command = [env / "bin" / "p2prl", "demo", "--nodes", "2", "--stay", "--json"]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=home, env=bare)
    assert any("Ctrl-C" in line for line in process.stderr) and marked(str(scratch))
    process.send_signal(signal.SIGINT)
    output, messages = process.communicate(timeout=700)
    assert process.returncode == 0, messages[-3000:]
    summary = json.loads(output.splitlines()[-1])
    assert summary["schema"] == 1
    # The first reward is a mean of few groups around 0.73, which would reach a low target by chance.
    assert summary["reward_last"] >= 0.9 > summary["reward_first"]
    assert len(summary["nodes"]) == 2
    assert [node["role"] for node in summary["nodes"]].count("leader") == 1
    assert all(kind in summary["bytes"] for kind in ("announce", "group", "weights"))
    assert list(scratch.iterdir()) == []
    assert marked(str(scratch)) == []


def test_two_builds_give_one_hash(folder: Path) -> None:
    """From the checkout, and from a copy with other times and rights."""
    copy = folder / "copy"
    for name in ("p2prl", "configs"):
        shutil.copytree(ROOT / name, copy / name, copy_function=shutil.copyfile)
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copyfile(ROOT / name, copy / name)
    (copy / "p2prl" / "__init__.py").chmod(0o600)
    hashes = {
        hashlib.sha256(build(source, folder / name).read_bytes()).hexdigest()
        for name, source in {"first": ROOT, "second": copy}.items()
    }
    assert len(hashes) == 1

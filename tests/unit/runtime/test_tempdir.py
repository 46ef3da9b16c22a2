"""The folder of a killed process goes with the next start, that of a living one stays."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from p2prl.runtime import tempdir
from p2prl.runtime.tempdir import TempFolder

CHILD = """
import sys, pathlib
from p2prl.runtime import tempdir
tempdir.PLACE = pathlib.Path(sys.argv[1])
folder = tempdir.TempFolder()
print(folder.name, flush=True)
sys.stdin.read()
"""


def test_a_killed_process_leaves_no_folder_for_long(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempdir, "PLACE", tmp_path)
    command = [sys.executable, "-c", CHILD, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        theirs = Path(child.stdout.readline().strip())
        (theirs / "socket").touch()
        os.utime(theirs, (0, 0))
        with TempFolder():
            assert theirs.is_dir(), "its process lives"
        child.kill()
    with TempFolder() as ours:
        assert list(tmp_path.iterdir()) == [Path(ours)]
    assert list(tmp_path.iterdir()) == []

"""A release is published from its tag: its notes are the changelog's, its wheel is named by its version."""

import shutil
import subprocess
from pathlib import Path

import p2prl

ROOT = Path(__file__).parents[2]


def notes(release: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([ROOT / "bin" / "release-notes", release], capture_output=True, text=True, check=False)


def test_the_notes_are_the_section_of_the_changelog() -> None:
    changes = (ROOT / "CHANGELOG.md").read_text()
    found = notes(p2prl.__version__)
    assert found.returncode == 0 and len(found.stdout) > 500 and "\n## " not in found.stdout
    assert f"## {p2prl.__version__}\n\n{found.stdout.strip()}\n" in changes


def test_a_release_without_a_section_is_not_published() -> None:
    found = notes("0.1")
    assert (found.returncode, found.stdout) == (1, "") and "no section" in found.stderr


def test_the_command_runs_through_links_without_gnu_tools(tmp_path: Path) -> None:
    """As `readlink -f`, which older macOS lacks."""
    (tmp_path / "tools").mkdir()
    readlink = tmp_path / "tools" / "readlink"
    readlink.write_text(f'#!/bin/sh\n[ "$1" != -f ] && exec {shutil.which("readlink")} "$@"\n')
    readlink.chmod(0o755)
    (tmp_path / "second").symlink_to(ROOT / "bin" / "p2prl")
    (tmp_path / "p2prl").symlink_to("second")
    path = f"{tmp_path / 'tools'}:/usr/bin:/bin"
    found = subprocess.run(
        [tmp_path / "p2prl", "--install"], capture_output=True, text=True, check=False, env={"PATH": path}, cwd="/"
    )
    assert found.returncode == 2 and "p2prl --install EXTRA" in found.stderr

"""Run pip and uv with their output in a log, and show only their progress. Like the installer, it needs no other package.

All of it goes to stderr, since stdout belongs to the command that needed the installation.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path

REDRAW_S = 1.0  # in a terminal, where one line is rewritten
REPEAT_S = 30.0  # elsewhere, where each report is a new line
NUM_LAST_LINES = 12
DOWNLOAD = re.compile(r"Downloading (?:\S*/)?([\w.-]+?)(?:-\d\S*)? \((.+)\)")


class InstallLog:
    """The log is a temporary file, which its user deletes after a success."""

    def __init__(self) -> None:
        descriptor, name = tempfile.mkstemp(prefix="p2prl-install-", suffix=".log")
        os.close(descriptor)
        self.path = Path(name)
        self._offset = 0  # where the output of the latest command begins

    def run(self, title: str, command: Sequence[str]) -> bool:
        """Return whether the command succeeded."""
        say(title)
        self._offset = self.path.stat().st_size
        ended = threading.Event()
        reporter = threading.Thread(target=self._report, args=(ended,))
        reporter.start()
        try:
            with self.path.open("ab") as log:
                done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=False)
        finally:
            ended.set()
            reporter.join()
        return done.returncode == 0

    def explain_failure(self) -> str:
        """Name the log, and quote its end, because the file is lost with a container's failed build."""
        lines = "".join(f"\n  {line[:300]}" for line in self._lines()[-NUM_LAST_LINES:])
        return f"The details are in {self.path}" + (f", which ends with:{lines}" if lines else "")

    def _lines(self) -> list[str]:
        text = self.path.read_bytes()[self._offset :].decode(errors="replace")
        return [line.strip() for line in text.splitlines() if line.strip()]

    def _report(self, ended: threading.Event) -> None:
        is_terminal = sys.stderr.isatty() and os.environ.get("TERM") != "dumb"
        start = time.monotonic()
        while not ended.wait(REDRAW_S if is_terminal else REPEAT_S):
            minutes, seconds = divmod(int(time.monotonic() - start), 60)
            text = f"  {minutes}:{seconds:02} {activity(self._lines())}"
            if is_terminal:
                _redraw(text)
            else:
                say(text)
        if is_terminal:
            _redraw("")


def activity(lines: Sequence[str]) -> str:
    """Say what pip or uv is doing, by its output so far."""
    num_found = sum(line.startswith(("Collecting ", "Processing ")) for line in lines)
    count = f"; packages so far: {num_found}" if num_found else ""
    finished = {line.split()[1] for line in lines if line.startswith("Downloaded ")}  # uv fetches several at once
    for line in reversed(lines):
        if line.startswith(("Installing collected packages", "Prepared ")):
            return "unpacking the packages"
        if line.startswith(("Collecting ", "Processing ")):
            return f"collecting{count}"
        download = DOWNLOAD.match(line)
        if download and download[1] not in finished:
            return f"downloading {download[1]} ({download[2]}){count}"
    return "working"


def say(text: str) -> None:
    print(f"p2prl: {text}", file=sys.stderr, flush=True)


def _redraw(text: str) -> None:
    print(f"\r\x1b[K{text[: shutil.get_terminal_size().columns - 1]}", end="", file=sys.stderr, flush=True)

"""The first join of a public swarm says what it takes, and asks only a person in a terminal."""

import contextlib
import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.config import NodeConfig
from p2prl.config.limits import Limits
from p2prl.core.pause import read_limits
from p2prl.node.notices.overuse import recall
from p2prl.peers.meeting import consent
from p2prl.runtime.paths import Home
from tests.factories import identity

TEXT = plain_recipe("addition")[1].replace("[learner]", f'[learner]\nfounder = "{identity(0).peer_id}"')
JOIN = """
import fcntl, sys, termios
from p2prl.cli.swarm import consent, join
from p2prl.runtime.paths import Home
home, text, mode = sys.argv[1:]
if sys.stdin.isatty() and mode != "background":
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
if mode == "unattended":
    consent.REPLY_S = 0
join.recipe_exchange.known_recipe = lambda *_: text
secret = "#ipfs=" + "cd" * 16 if "ipfs" in mode else ""
invite = f"p2prl://{'ab' * 32}?peer=/ip4/127.0.0.1/tcp/1/p2p/%s{secret}"
join.set_up(Home.locate(home), invite, ("swarm.host=auto",), may_ask="yes" not in mode)
"""


def join(home: Path, typed: str | None, mode: str = "") -> tuple[int, str]:
    """Join in a terminal where `typed` waits, or without one for None. Returns the exit code and what was said."""
    command = [sys.executable, "-c", JOIN % identity(1).peer_id, str(home), TEXT, mode]
    if typed is None:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        return done.returncode, done.stderr
    ours, theirs = pty.openpty()
    os.write(ours, typed.encode())
    process = subprocess.Popen(command, stdin=theirs, stderr=theirs, start_new_session=True)
    os.close(theirs)
    said = b""
    with open(ours, "rb", buffering=0) as terminal, contextlib.suppress(OSError):  # at the end of the output
        while part := terminal.read(4096):
            said += part
    return process.wait(), " ".join(said.decode().split())


@pytest.mark.slow
def test_a_service_is_told_once_and_never_asked(tmp_path: Path) -> None:
    code, said = join(tmp_path, None)
    assert code == 0 and "When may it work" not in said, said
    assert all(
        words in said for words in ("processor threads", "of RAM", "the disk a day", "a guess", "around the clock")
    )
    assert recall(Home.locate(tmp_path), recipe.parse(TEXT, "a")).daily_traffic > 10**8
    assert "What it takes" not in join(tmp_path, None)[1]


@pytest.mark.slow
def test_a_person_can_decline_and_later_choose_limits(tmp_path: Path) -> None:
    home = Home.locate(tmp_path)
    code, said = join(tmp_path, "help\nn\n")
    assert code and "Type letters" in said and "has not joined" in said and not home.last_recipe.exists()
    code, said = join(tmp_path, "what?\ni t\n")
    assert code == 0 and "only when this machine is idle" in said, said
    assert read_limits(home.limits_file) == Limits(idle="10m", daily_traffic="2GB")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["yes", "background"])
def test_a_script_in_a_terminal_is_not_held_up(tmp_path: Path, mode: str) -> None:
    code, said = join(tmp_path, "", mode)
    assert code == 0 and "around the clock" in said and "When may it work" not in said


@pytest.mark.slow
def test_silence_is_not_consent(tmp_path: Path) -> None:
    for _ in range(2):
        code, said = join(tmp_path, "", "unattended")
        assert code and "When may it work" in said and "--yes" in said
        assert not Home.locate(tmp_path).last_recipe.exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "mode", "answer"), [("y\n\n", "ipfs", True), ("\n\n", "ipfs", False), ("", "ipfs yes", None)]
)
def test_ipfs_needs_a_yes_of_its_own(tmp_path: Path, typed: str, mode: str, answer: bool | None) -> None:
    code, said = join(tmp_path, typed, mode)
    assert code == 0 and consent(Home.locate(tmp_path), NodeConfig()) is answer, said
    assert ("see this machine's IP address" in said) == (answer is not None)
    assert ("IPFS network: used" in said) == bool(answer)

import signal
import subprocess
import sys

import pytest

from p2prl.runtime.children import KILLED, MEANINGS, describe_exit_code


@pytest.mark.parametrize(
    ("code", "says"),
    [
        (0, "exit code 0"),
        (3, "exit code 3"),
        (-9, KILLED),
        (-24, "ended by SIGXCPU: it used more of the processor than allowed"),
        (-25, "ended by SIGXFSZ: it wrote a larger file than allowed"),
        (-27, "ended by SIGPROF: it used more of the processor than allowed, in code that can't be interrupted"),
        (-int(signal.SIGUSR1), "ended by SIGUSR1"),
        (-63, "ended by signal 63"),
    ],
)
def test_an_exit_code_is_described_in_words(code: int, says: str) -> None:
    assert describe_exit_code(code) == says


def test_every_explained_signal_exists() -> None:
    assert set(MEANINGS) <= {one.name for one in signal.Signals}


def test_the_exit_code_of_a_real_process_is_understood() -> None:
    done = subprocess.run([sys.executable, "-c", "import os; os.kill(os.getpid(), 27)"], check=False)
    assert describe_exit_code(done.returncode).startswith("ended by SIGPROF")

"""The daemon imports hivemind's network, and neither torch nor hivemind's trainers."""

import subprocess
import sys

import pytest

HEAVY = ("torch", "scipy", "transformers", "hivemind.averaging", "hivemind.moe", "hivemind.optim")


def _run(script: str) -> str:
    command = [sys.executable, "-W", "error", "-c", script]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.strip()


@pytest.mark.slow
@pytest.mark.parametrize("room", ["p2prl.network.libp2p.transport", "p2prl.node.node", "p2prl.cli.node.run"])
def test_the_daemon_loads_no_torch(room: str) -> None:
    script = f"import sys, {room}, p2prl.network.libp2p.transport; print([n for n in {HEAVY} if n in sys.modules])"
    assert _run(script) == "[]"


def test_the_import_starts_no_process_and_chooses_no_start_method() -> None:
    script = (
        "import multiprocessing, psutil, p2prl.network.libp2p.transport\n"
        "print(psutil.Process().children(), multiprocessing.get_start_method(allow_none=True))"
    )
    assert _run(script) == "[] None"


def test_a_placeholder_raises_when_it_is_used() -> None:
    script = (
        "import p2prl.network.libp2p\nfrom hivemind.utils import MPFuture\n"
        "try:\n    MPFuture()\nexcept RuntimeError as error:\n    print(error)"
    )
    assert _run(script) == "hivemind.utils.mpfuture.MPFuture is not loaded here: p2prl uses only hivemind's network"


def test_a_hivemind_that_was_imported_before_stays() -> None:
    script = (
        "import sys, types\nmine = sys.modules['hivemind'] = types.ModuleType('hivemind')\nimport p2prl.network.libp2p\n"
        "print(sys.modules['hivemind'] is mine, 'hivemind.dht' in sys.modules)"
    )
    assert _run(script) == "True False"

"""The real p2pd is confined. The other tests of this folder show that it does its work nevertheless."""

import subprocess
from importlib.resources import files
from pathlib import Path

import pytest

from p2prl.runtime import confine
from p2prl.runtime.identity import Identity
from tests.unit.network.libp2p.conftest import Maker

pytestmark = [
    pytest.mark.needs("confinement"),
]


async def test_a_nodes_p2pd_has_given_up_its_rights(make: Maker) -> None:
    status = Path(f"/proc/{(await make())._require_session().pid}/status").read_text()
    assert "NoNewPrivs:\t1\n" in status and "Seccomp:\t2\n" in status and "\nName:\tp2pd\n" in f"\n{status}"


@pytest.mark.parametrize("may_read", [True, False])
def test_p2pd_reads_no_file_but_those_that_it_is_given(tmp_path: Path, may_read: bool) -> None:
    key = tmp_path / "key"
    Identity.create(key)
    program = [str(files("hivemind.hivemind_cli") / "p2pd"), f"-id={key}", "-listen=/ip4/127.0.0.1/tcp/0"]
    rights = confine.system_files() | ({str(key): confine.READ} if may_read else {})
    with subprocess.Popen(
        confine.launcher([*program, "-hostAddrs=/ip4/127.0.0.1/tcp/0"], rights), stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        said = next(line for line in process.stdout if "Peer ID" in line or "permission denied" in line)
        process.kill()
    assert ("Peer ID" in said) == may_read

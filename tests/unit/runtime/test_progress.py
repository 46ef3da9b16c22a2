"""A slow child is waited for, and a hung one is ended with the reason."""

import asyncio
import mmap
import os
import subprocess
import sys

import pytest

from p2prl.rollout import messages
from p2prl.rollout.engine_client import MODULE
from p2prl.runtime import children
from p2prl.runtime.children import ChildDied
from p2prl.runtime.progress import Silence, Work, work_of
from tests.unit.runtime.test_children import Scripted, load


@pytest.mark.parametrize(
    ("work_at", "ended_at", "why"),
    [
        (lambda now: Work(), 125, "neither"),
        (lambda now: Work(0, 100 * now), 125, "neither"),
        (lambda now: Work(min(now, 600), 0), 720, "neither"),
        (lambda now: Work(0, 10**6 * min(now, 8000)), 8120, "neither"),
        (lambda now: Work(now, 0), 1205, "GPU"),
        (lambda now: Work(now, 10**6 * min(now, 8000)), 9200, "GPU"),
        (lambda now: Work(now / 4, 0), 4805, "GPU"),
    ],
    ids=["blocked", "logs", "merges", "reads slowly", "spins", "reads and spins", "throttled"],
)
def test_a_child_is_ended_only_after_its_progress(work_at, ended_at, why):
    silence = Silence(0)
    for now in range(5, ended_at + 1, 5):
        assert not silence.fault(120)
        silence.observe(now, work_at(now))
    assert why in silence.fault(120)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can evict one file from the page cache")
def test_reading_a_mapped_file_is_disk_traffic(tmp_path):
    at_first = work_of(os.getpid())
    with (tmp_path / "weights").open("w+b", buffering=0) as file:
        file.write(os.urandom(2**22))
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        before = work_of(os.getpid())
        if before.disk_bytes - at_first.disk_bytes < 2**22:
            pytest.skip("temporary files are not on a disk")
        with mmap.mmap(file.fileno(), 0) as mapped:
            mapped.read()
    assert work_of(os.getpid()).disk_bytes - before.disk_bytes >= 2**21


def test_the_work_of_a_grandchild_counts():
    code = "import time\nwhile time.process_time() < 0.2: pass\nprint(flush=True)\ninput()"
    command = ["sh", "-c", '"$0" -c "$1"; true', sys.executable, code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shell:
        shell.stdout.readline()
        work = work_of(shell.pid)
        shell.communicate(b"\n")
    assert work.cpu_s > 0.1


@pytest.fixture
async def engine(monkeypatch):
    """Yield an engine's `Child`, the other end of its pipe, and its lines of progress."""
    monkeypatch.setattr(children, "REPORT_S", 0.01)
    monkeypatch.setattr(children, "OBSERVE_S", 0.01)
    scripted = Scripted()
    theirs = await scripted.open()
    child = scripted.child
    child.module = MODULE
    child._patience_s = 0.01
    lines = asyncio.Queue()
    child.on_progress = lines.put_nowait
    yield child, theirs, lines
    await child.stop()
    theirs.close()


async def test_a_load_shows_its_progress_and_lives_while_it_reads(engine, monkeypatch):
    child, _, lines = engine
    now = asyncio.get_running_loop().time
    monkeypatch.setattr(children, "work_of", lambda pid: Work(0, int(1e10 * now())))
    loading = asyncio.create_task(child.request(load, timeout_s=0.01))
    for _ in range(15):
        assert "loading weights" in await asyncio.wait_for(lines.get(), 20)
    monkeypatch.setattr(children, "work_of", work_of)
    with pytest.raises(ChildDied, match="loading weights: it used neither"):
        await loading


async def test_a_request_behind_a_probe_does_not_shorten_its_timeout(engine):
    child, theirs, lines = engine
    probing = asyncio.create_task(child.request(lambda id: messages.Probe(id, "", load(0).version), timeout_s=600))
    behind = asyncio.create_task(child.request(load, timeout_s=0.01))
    for _ in range(15):
        assert "probe" in await asyncio.wait_for(lines.get(), 20)
    await theirs.send(messages.Probed(0, 0.0))
    await probing
    with pytest.raises(ChildDied, match="loading weights"):
        await behind


async def test_every_request_hears_the_cause_of_a_fatal_failure(engine):
    child, theirs, _ = engine
    requests = [asyncio.create_task(child.request(load, timeout_s=20)) for _ in range(2)]
    await theirs.receive()
    await theirs.send(messages.Failed("an illegal memory access", 0, fatal=True))
    for request in requests:
        with pytest.raises(ChildDied, match="an illegal memory access"):
            await request

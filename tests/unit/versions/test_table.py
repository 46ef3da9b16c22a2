"""Manifests on disk: parents first, and there again when the database is lost."""

import os
import subprocess
import sys
from pathlib import Path

from p2prl.runtime.database import open_database, swarm_key
from p2prl.versions.chain.table import HEAD, ManifestTable

FILLED = """
import resource, signal, sys
from pathlib import Path
from p2prl.runtime.database import open_database
from p2prl.errors import StoreError
from p2prl.versions.chain.table import ManifestTable
table = ManifestTable(open_database(Path(sys.argv[1]), 1000.0), bytes(32))
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (400_000, resource.RLIM_INFINITY))
try:
    for step in range(1000):
        table.save(step.to_bytes(32, "big"), bytes(10_000), 1, step)
except StoreError as error:
    print(error)
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
table.save_head(bytes(32))
print(len(table.all()), step)
"""


def test_manifests_come_back_parents_first(tmp_path: Path) -> None:
    table = ManifestTable(open_database(tmp_path / "node.db", 1.0), bytes(32))
    for step in (3, 1, 2):
        table.save(bytes([step]) * 32, b"sealed %d" % step, 1, step)
    table.save(bytes([1]) * 32, b"again", 1, 1)
    assert [data for _, data in table.all()] == [b"sealed 1", b"sealed 2", b"sealed 3"]
    table.forget([bytes([2]) * 32])
    assert table.get(bytes([2]) * 32) is None and table.get(bytes([3]) * 32) == b"sealed 3"


def test_a_full_disk_is_a_store_error_and_loses_nothing(tmp_path: Path) -> None:
    path = tmp_path / "node.db"
    command = [sys.executable, "-c", FILLED, str(path)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, env={**os.environ, "LANG": "C"})
    assert ended.returncode == 0, ended.stderr
    message, counts = ended.stdout.splitlines()
    kept, tried = map(int, counts.split())
    assert "free some disk space" in message and tried > 0
    assert kept == tried + 1, "the refused manifest is written before the head that may descend from it"
    assert len(ManifestTable(open_database(path, 1000.0), bytes(32)).all()) == kept


def test_a_database_that_rots_costs_no_manifest(tmp_path: Path) -> None:
    path = tmp_path / "node.db"
    database = open_database(path, 1.0)
    table = ManifestTable(database, bytes(32))
    for number in range(20):
        for _ in range(2):
            table.save(bytes([number]) * 32, b"sealed" * 50, 1, number)
    kept = table.all()
    database.close()
    path.write_bytes(b"not a database" * 1000)
    again = open_database(path, 2.0)
    assert ManifestTable(again, bytes(32)).all() == kept
    assert "was corrupt" in again.notice and "20 versions were restored from the journal" in again.notice


def test_a_damaged_journal_restores_no_version_without_its_parent_and_is_reported(tmp_path):
    path = tmp_path / "node.db"
    database = open_database(path, 1.0)
    table = ManifestTable(database, bytes(32))
    for number in range(20):
        table.save(bytes([number]) * 32, b"sealed %02d" % number * 50, 1, number)
    kept = table.all()
    database.close()
    path.write_bytes(b"not a database" * 1000)
    journal = tmp_path / "node.manifests"
    journal.write_bytes(journal.read_bytes().replace(b"sealed 07", b"sealed 77", 1))
    again = open_database(path, 2.0)
    assert ManifestTable(again, bytes(32)).all() == kept[:7]
    assert "7 versions were restored" in again.notice and "later versions are lost" in again.notice


def test_each_swarm_of_a_home_has_a_head_of_its_own(tmp_path: Path) -> None:
    database = open_database(tmp_path / "node.db", 1.0)
    for swarm in (b"1" * 32, b"2" * 32):
        ManifestTable(database, swarm).save_head(swarm)
    assert database.run(HEAD, (swarm_key("head", b"1" * 32),)) == [(b"1" * 32,)]

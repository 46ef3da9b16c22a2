"""Groups and their fate on disk, over kills, releases and several recipes of one home."""

import contextlib
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2prl.errors import StoreError
from p2prl.groups.store import header_of
from p2prl.groups.table import RESERVED, SAMPLE, GroupTable
from p2prl.runtime.database import MEMORY, MIGRATIONS, open_database
from p2prl.versions.chain.manifest import short_id
from tests import factories

NOW = factories.NOW


@contextlib.contextmanager
def table_at(path: Path, swarm: bytes = factories.SWARM, now: float = NOW) -> Iterator[GroupTable]:
    database = open_database(path, now)
    yield GroupTable(database, swarm)
    database.close()


@pytest.fixture
def table() -> Iterator[GroupTable]:
    with table_at(MEMORY) as opened:
        yield opened


def keep(table: GroupTable, counter: int, state: str = "admitted", *, worker: int = 1) -> bytes:
    group = factories.group(worker, counter)
    group_id, signed = factories.signed(group, worker)
    table.save(group, header_of(group, group_id, len(signed)), signed, state, NOW)
    return group_id


def ids(rows) -> list[bytes]:
    return [row.id for row in rows]


def test_a_group_is_kept_once_with_its_body(table: GroupTable) -> None:
    group_id = keep(table, 7)
    keep(table, 7, "own")
    found, group = table.get(group_id), factories.group(1, 7)
    assert found is not None and table.body(group_id) == factories.signed(group, 1)[1]
    assert (found.worker, found.counter, found.version, found.state) == (group.worker, 7, group.versions[0], "admitted")
    assert (found.reward_mean, found.num_answers, found.own) == (0.5, 2, False)
    assert table.knows(group_id) and not table.knows(bytes(32))
    assert table.at_counter(group.worker, 7) == group_id and table.at_counter(group.worker, 8) is None
    assert table.body(bytes(32)) is None and table.get(bytes(32)) is None


def test_what_waits_and_what_a_step_may_use(table: GroupTable) -> None:
    mine, admitted, trained, refused = keep(table, 0, "own"), keep(table, 1), keep(table, 2), keep(table, 3)
    table.set_state([refused], "refused", "wrong_reward", NOW)
    table.mark_trained([trained, bytes(32)], NOW)
    assert ids(table.own_waiting()) == [mine]
    assert ids(table.to_train()) == [mine, admitted]
    assert table.at_counter(factories.identity(1).peer_id, 3) is None  # a refused one doesn't hold its counter


def test_a_rollback_gives_groups_back(table: GroupTable) -> None:
    both = [keep(table, 0, "own"), keep(table, 1)]
    table.mark_trained(both, NOW)
    assert (table.own_waiting(), table.to_train()) == ([], [])
    table.mark_trained(both[:1], NOW)
    table.unmark_trained(both)
    assert (ids(table.own_waiting()), ids(table.to_train())) == (both[:1], both)


CHANGES = st.sampled_from(["own", "admitted", "refused", "trained", "returned", "pruned"])


@settings(deadline=None)
@given(st.lists(st.tuples(CHANGES, st.integers(0, 5)), max_size=20))
def test_rows_in_memory_are_those_on_the_disk(changes: list[tuple[str, int]]) -> None:
    with table_at(MEMORY) as table:
        for change, counter in changes:
            group_id = factories.signed(factories.group(1, counter), 1)[0]
            match change:
                case "own" | "admitted":
                    keep(table, counter, change)
                case "refused":
                    table.set_state([group_id], "refused", "too_long", NOW)
                case "trained":
                    table.mark_trained([group_id], NOW)
                case "returned":
                    table.unmark_trained([group_id])
                case "pruned":
                    table.prune(1000 * counter, NOW)
        again = GroupTable(table._db, factories.SWARM)
        assert {row.id: row for row in table.to_train()} == {row.id: row for row in again.to_train()}


def test_what_loops_ask_all_the_time_reads_no_disk(table: GroupTable, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading 10,000 groups took 90 ms, ten times a second."""
    group_id = keep(table, 0, "own")
    monkeypatch.setattr(table._db, "run", None)
    assert ids(table.to_train()) == ids(table.own_waiting()) == [group_id]


def test_a_manifest_may_come_before_the_groups_it_lists(table: GroupTable) -> None:
    group_id, _ = factories.signed(factories.group(1, 5), 1)
    table.mark_trained([group_id], NOW)
    assert table.knows(group_id)
    keep(table, 5)
    found = table.get(group_id)
    assert found is not None and found.state == "trained" and table.to_train() == []


def test_pruning_takes_what_nobody_needs_first(table: GroupTable) -> None:
    mine, trained, refused, admitted = keep(table, 0, "own"), keep(table, 1), keep(table, 2), keep(table, 4)
    table.mark_trained([trained], NOW)
    table.set_state([refused], "refused", "too_long", NOW)
    found = table.get(mine)
    assert found is not None
    size = found.content_bytes
    assert table.prune(100 * size, NOW - 1) == 0
    for left in ([mine, refused, admitted], [mine, admitted], [mine], [mine]):
        table.prune(len(left) * size + 20, NOW - 1)
        assert [group for group in (mine, trained, refused, admitted) if table.get(group)] == left
    assert table.knows(trained)  # its id is remembered
    assert table.prune(0, NOW + 1) == 0


def test_pruning_by_age_leaves_what_is_not_done(table: GroupTable) -> None:
    admitted, trained = keep(table, 999), [keep(table, counter) for counter in range(SAMPLE + 1)]
    table.mark_trained(trained, NOW + 500)
    assert table.prune(2**30, NOW + 1) == 0  # a losing branch may give it back, however long it waited for its step
    assert table.prune(2**30, NOW + 501) == 1
    assert table.get(max(trained)) is None and table.get(admitted) is not None


def test_counters_rise_by_one_and_are_never_given_twice(tmp_path: Path) -> None:
    path = tmp_path / "node.db"
    with table_at(path) as table:
        given = [*table.next_counters(3), *table.next_counters(RESERVED), *table.next_counters(1)]
        assert given == list(range(given[0], given[0] + RESERVED + 4))
    with table_at(path, now=NOW + 99) as table:
        assert table.next_counters(1)[0] > given[-1]
    path.unlink()  # lost, while the key was not
    with table_at(path, now=NOW + 100) as table:
        assert given[-1] < table.next_counters(1)[0] < 2**53


KILLED = """
import sys, os, signal
from pathlib import Path
from p2prl.runtime.database import open_database
from p2prl.groups.table import GroupTable
print(*GroupTable(open_database(Path(sys.argv[1]), 1000.0), bytes(32)).next_counters(3), flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_kill_repeats_no_counter(tmp_path: Path) -> None:
    path = tmp_path / "node.db"
    ended = subprocess.run([sys.executable, "-c", KILLED, str(path)], capture_output=True, text=True, check=False)
    assert ended.returncode == -signal.SIGKILL, ended.stderr
    with table_at(path, now=1000.0) as table:
        assert table.next_counters(1)[0] > max(map(int, ended.stdout.split()))


def test_a_table_that_fails_later_is_a_store_error(tmp_path: Path) -> None:
    with table_at(tmp_path / "node.db") as table:
        keep(table, 1)
    with pytest.raises(StoreError, match="can't be used"):
        keep(table, 2)


def test_swarms_of_one_file_have_groups_of_their_own(tmp_path: Path) -> None:
    """Else a node that tries another recipe gives up what waits in the first one."""
    path, (one, other) = tmp_path / "node.db", (b"1" * 32, b"2" * 32)
    with table_at(path, one) as table:
        waiting, admitted = keep(table, 1, "own"), keep(table, 2)
    with table_at(path, other) as table:
        assert (table.own_waiting(), table.to_train()) == ([], [])
        assert table.get(admitted) is None and table.at_counter(factories.group(1, 1).worker, 1) is None
        keep(table, 4, "own")
    with table_at(path, one) as table:
        assert (ids(table.own_waiting()), ids(table.to_train())) == ([waiting], [waiting, admitted])


@pytest.mark.parametrize(("rewards", "has_advantage"), [((0.0, 0.0), False), ((0.05, 0.05), False), ((0.0, 0.1), True)])
def test_a_group_teaches_when_its_rewards_differ(
    table: GroupTable, rewards: tuple[float, ...], has_advantage: bool
) -> None:
    group = factories.group(1, 1, rewards=rewards)
    group_id, signed = factories.signed(group, 1)
    table.save(group, header_of(group, group_id, len(signed)), signed, "own", NOW)
    assert [row.has_advantage for row in table.to_train()] == [has_advantage]


def test_a_file_of_an_older_release_is_sorted_by_swarm(tmp_path: Path) -> None:
    path = tmp_path / "node.db"
    with contextlib.closing(sqlite3.connect(path)) as old:
        old.executescript(f"{MIGRATIONS[0]}; PRAGMA user_version = 1;")
        group = factories.group(1, 1)
        group_id, signed = factories.signed(group, 1)
        row = (group_id, group.worker, 1, 0, 0, bytes(32), 1, "own", "", 0.5, 2, NOW, NOW, len(signed), 0, signed)
        old.execute(f"INSERT INTO groups VALUES ({', '.join('?' * len(row))})", row)
        old.commit()
    with table_at(path) as table:
        assert ids(table.own_waiting()) == [group_id]
    with table_at(path, b"2" * 32) as table:
        assert table.own_waiting() == []


def test_a_sample_of_trained_groups_outlives_the_others(table: GroupTable) -> None:
    trained = [keep(table, counter) for counter in range(SAMPLE + 6)]
    refused = keep(table, 99)
    table.set_state([refused], "refused", "wrong_reward", NOW)
    table.mark_trained(trained, NOW)
    table.prune(2**30, NOW + 1)
    kept = sorted(trained)[:SAMPLE]
    assert ids(table.sample("newest", None, "", 100)) == kept
    assert ids(table.sample("worst", 5, factories.identity(1).peer_id, 3)) == kept[:3]
    assert table.sample("best", 4, "", 3) == table.sample("best", None, "nobody", 3) == []
    assert table.get(refused) is None
    table.prune(0, NOW + 1)
    assert table.sample("newest", None, "", 100) == []


def test_the_newest_of_the_sample_stay_when_there_is_no_room_for_all(table: GroupTable) -> None:
    for number in range(20):
        table.mark_trained([keep(table, number)], NOW + number)
    size = table.sample("newest", None, "", 1)[0].content_bytes
    table.prune(size * 5, NOW + 100)
    assert sorted(row.counter for row in table.sample("newest", None, "", 100)) == [15, 16, 17, 18, 19]


def test_a_short_id_stands_for_its_group_whether_that_comes_before_or_after(table: GroupTable) -> None:
    early, late = keep(table, 0), factories.signed(factories.group(1, 1), 1)[0]
    listed = [short_id(early), short_id(late)]
    table.mark_trained(table.full_ids(listed), NOW)
    assert table.knows(late) and keep(table, 1) == late and table.to_train() == []
    table.unmark_trained(table.full_ids(listed))
    assert ids(table.to_train()) == [early, late]


def test_a_second_group_with_the_same_short_id_is_a_duplicate(table: GroupTable) -> None:
    """Otherwise a manifest would list one short id twice, and all nodes would refuse it."""
    group_id = keep(table, 0)
    assert table.knows(group_id[:8] + b"x" * 24) and not table.knows(group_id[:7] + bytes([group_id[7] ^ 1]) * 25)


def test_a_group_that_is_listed_by_both_its_ids_before_it_arrives_counts_as_trained(table: GroupTable) -> None:
    group_id = factories.signed(factories.group(1, 1), 1)[0]
    table.mark_trained([group_id, short_id(group_id)], NOW)
    keep(table, 1)
    assert ids(table.sample("newest", None, "", 10)) == [group_id]

"""The table of curves: what it believes, what a read costs, and how older homes get into it."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from p2prl.core.lineage import Lineage
from p2prl.evaluation.best import beats, find_best, keep_if_best
from p2prl.evaluation.curves import curve_table
from p2prl.evaluation.curves.curve_writer import CurveWriter
from p2prl.evaluation.curves.curves import StepRecord
from p2prl.evaluation.curves.run_curves import RunCurves, Stage, _last_shared
from p2prl.evaluation.history import History
from p2prl.evaluation.loops.curve_exchange import confirmed_record
from p2prl.evaluation.results import Score, score_metrics
from p2prl.node.storage.stored_versions import read_versions
from p2prl.operations.runs.tracking import Ledger, NewRows
from p2prl.runtime.database import MEMORY, Database
from tests import factories
from tests.unit.cli.homes import RECIPE, add_versions, make_home, write_history


def links(*steps):
    return [(step.to_bytes(32), factories.manifest(step)) for step in steps]


def record(step, reward):
    return StepRecord(step, factories.version(step), step.to_bytes(32), {"at": 1.0}, score_metrics(step, Score(reward)))


def rewards(table, last=10**6):
    return {step: score.reward for step, score in table.history(0, last, 0).scores.items()}


@pytest.fixture
def table():
    with closing(Database(MEMORY)) as database:
        yield CurveWriter(database, RECIPE)


def test_a_peers_rows_replace_nothing_and_count_only_once_confirmed(table):
    table.follow(0, links(1, 2, 8))
    table.set_first_score(2, Score(0.3))
    other = replace(record(1, 0.9), version=replace(factories.version(1), term=7))
    table.fill([other, record(2, 0.9), record(4, 0.8)])
    assert table.gaps(1, 9) == [range(3, 4), range(5, 8), range(9, 10)]
    assert rewards(table) == {2: 0.3} and not table.get(1).record.score and not table.has(factories.version(4))
    table.confirm(record(4, 0.7))
    assert rewards(table) == {2: 0.3, 4: 0.7} and table.has(factories.version(4))


@pytest.mark.parametrize(
    ("of_leader", "of_other", "taken"), [(0.5, 0.9, 0.5), (0.9, 0.5, 0.5), (0.5, None, 0.5), (None, 0.9, None)]
)
def test_no_single_learner_beside_the_leader_raises_a_score(table, of_leader, of_other, taken):
    def seen(reward):
        return record(4, reward) if reward else replace(record(4, 0), score={})

    known = {"leader": seen(of_leader), "other": seen(of_other)}
    assert confirmed_record(known, "leader", {*known, "offline"}, table.rank_of) == seen(taken)


def test_a_version_in_a_gap_of_the_new_chain_keeps_its_own_score(table):
    table.follow(0, links(1, 2, 3))
    table.set_first_score(3, Score(0.3))
    table.follow(2, [(b"4", factories.manifest(4, metrics=score_metrics(3, Score(0.9))))])
    assert table.get(3).rank == 0.3 and table.gaps(1, 4) == [range(3, 4)]


def test_a_longer_run_takes_no_more_database_work_and_its_sample_has_the_peak(table, tmp_path):
    lineage = Lineage(RECIPE, make_home(tmp_path))
    work = []
    for first, last in ((1, 250), (251, 2000)):
        for step in range(first, last + 1):
            table.confirm(record(step, 0.9 if step == 77 else step / 10**4))
        since = table.last_change()
        instructions = []
        table._database._connection.set_progress_handler(lambda counted=instructions: counted.append(1), 10)
        table.follow(*table.missing(links(last + 1, last)))
        assert table.changed_steps(since) == [last + 1] and table.credit(last + 1, last + 1, 0).of_groups
        assert {1, 77, last} <= rewards(table).keys() and len(rewards(table)) <= curve_table.MAX_SCORES + 5
        assert {1, 77, last} <= {row.step for row in RunCurves([Stage(RECIPE, table, last)], lineage).sample(64)}
        work.append(len(instructions))
    assert work[1] < 1.1 * work[0]


def test_a_home_shows_the_same_before_and_after_its_migration(tmp_path):
    home = make_home(tmp_path)
    add_versions(home, 5, (2, 5), over=lambda step: {"metrics": score_metrics(step // 3 * 2, Score(step / 10))})
    write_history(home, History({5: Score(0.4, 0.02)}))
    before = read_versions(home)
    shown = before.curves(), before.scores(), before.best()
    with closing(Database(home.database)) as database:
        CurveWriter(database, RECIPE).import_older(home, before.links())
    write_history(home, History())
    after = read_versions(home)
    assert (after.curves(), after.scores(), after.best()) == shown and after.scores() == {0: 0.2, 2: 0.5, 5: 0.4}


def test_a_tracker_gets_only_new_rows_and_those_that_fill_a_gap(tmp_path):
    home = make_home(tmp_path)
    add_versions(home, 2, ())
    rows = NewRows(home)
    ledger = Ledger(tmp_path / "ledger", -1)
    with closing(Database(home.database)) as database:
        table = CurveWriter(database, RECIPE)
        table.import_older(home, read_versions(home).links())
        assert [*dict(rows.read(RECIPE))] == [1, 2]
        table.follow(2, links(8))
        ((step, values),) = rows.read(RECIPE)
        ledger.note(step, values)
        ledger.save()
        table.fill([record(5, 0.5)])
        ((step, values),) = rows.read(RECIPE)
    assert (step, rows.last_step) == (5, 8) and Ledger(tmp_path / "ledger", 8).unsent(step, values) == values


def test_a_reported_score_goes_with_a_version_that_the_learners_deny(table):
    table.fill([record(4, 0.9)])
    table.confirm(StepRecord(4, replace(factories.version(4), term=7)))
    assert not table.get(4).record.score


@pytest.mark.parametrize("reward", [0.7, 0.70003, 0.7002])
def test_only_a_version_that_would_be_kept_is_worth_fetching(tmp_path, reward):
    keep_if_best(tmp_path, factories.version(20), None, 0.7)
    is_wanted = beats(reward, find_best(tmp_path))
    keep_if_best(tmp_path, factories.version(10), None, reward)
    assert is_wanted == (find_best(tmp_path).version.step == 10) == (reward > 0.7001)


def test_the_last_steps_before_a_distant_successor_are_not_taken_for_its_ancestors(table):
    table.follow(0, links(*range(1, 21)))
    assert _last_shared(table, factories.version(3000), [b"unknown"] * 1024) == 16


@pytest.mark.parametrize(("last_seen", "word"), [(1, "confirmed"), (2, "absence")])
def test_export_warns_while_an_absence_leaves_the_best_version_in_doubt(tmp_path, last_seen, word):
    home = make_home(tmp_path)
    add_versions(home, 5, (2, 5))
    write_history(home, History({0: Score(0.1), 2: Score(0.6)}))
    keep_if_best(read_versions(home).home.states, read_versions(home).version(2), None, 0.6)
    assert not read_versions(home).best_warnings()
    with closing(Database(home.database)) as database:
        table = CurveWriter(database, RECIPE)
        chain = read_versions(home).links()
        table.import_older(home, chain)
        table.follow(last_seen, chain[-1:])
    assert word in read_versions(home).best_warnings()[-1]


@pytest.mark.parametrize("answer", [lambda table, it: table.fill([it]), CurveWriter.confirm])
def test_a_score_from_before_an_absence_counts_again_once_a_peer_has_its_version(table, tmp_path, answer):
    table.follow(0, links(1, 2, 3))
    table.set_first_score(2, Score(0.9))
    keep_if_best(tmp_path, factories.version(2), None, 0.9)
    table.follow(1, links(9))
    assert rewards(table) == {} and table.unconfirmed([find_best(tmp_path)]).reward == 0.9
    answer(table, record(2, 0.1))
    assert rewards(table) == {2: 0.9} and table.unconfirmed([find_best(tmp_path)]) is None

"""Whatever order opinions of learners come in, all nodes stop the same learner and go on from the same version."""

import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from p2prl.errors import BadRecord
from p2prl.evaluation.loops.cross_check import Opinion
from p2prl.evaluation.scores import Head, Measurement
from p2prl.leadership.make_roster import make_roster
from p2prl.node.stores import Stores
from p2prl.records import Version
from p2prl.runtime import codec
from tests import factories
from tests.stores import database_of, make_stores
from tests.unit.core.test_roster import FOUNDER, RECIPE, HandClock

ACCUSED, *JUDGES = (factories.identity(number) for number in range(1, 5))


@pytest.fixture
def opened(tmp_path: Path) -> Iterator[list[Stores]]:
    databases = [database_of(tmp_path / str(number)) for number in range(7)]
    roster = make_roster(
        None, factories.NOW, until=factories.NOW + 1e6, add=[key.peer_id for key in (ACCUSED, *JUDGES)]
    )
    nodes = [
        make_stores(tmp_path / str(number), database, recipe=RECIPE, clock=HandClock())
        for number, database in enumerate(databases)
    ]
    for node in nodes:
        node.context.rosters.take(codec.sign_record(roster, FOUNDER, RECIPE.swarm_id))
    yield nodes
    for database in databases:
        database.close()


def opinion(judge: int, num_doubtful: int, step: int) -> tuple[str, bytes]:
    key = JUDGES[judge]
    record = Opinion(key.peer_id, ACCUSED.peer_id, num_doubtful, 0.1, bytes([step]) * 32, step, 0)
    return key.peer_id, codec.sign_record(record, key, RECIPE.swarm_id)


def test_the_order_of_opinions_does_not_matter(opened: list[Stores]) -> None:
    heard = [opinion(0, 3, 40), opinion(1, 4, 20), opinion(2, 3, 0)]
    for node, order in zip(opened, itertools.permutations(heard), strict=False):
        for each in order:
            node.cross_check._on_opinion(*each)
        roster = node.context.rosters.newest
        assert roster is not None and roster.go_on_from == bytes([20]) * 32
        assert not node.context.rosters.may_learn(ACCUSED.peer_id)


def test_going_back_to_an_early_version_makes_no_learner_doubtful(opened: list[Stores]) -> None:
    """Such a version scores less than half of what later ones did, which were given up."""
    node = opened[0]
    scores, newest = node.evaluation.scores, node.context.rosters.newest
    assert newest is not None
    scores.measured(Head(bytes(32), Version(1, 90, bytes(32)), ACCUSED.peer_id), Measurement(0.8, 0.02, 90))
    back = make_roster(newest, factories.NOW, go_on_from=bytes(range(32)))
    node.context.rosters.take(codec.sign_record(back, FOUNDER, RECIPE.swarm_id))
    node.cross_check._conclude()
    scores.measured(Head(bytes(32), Version(2, 100, bytes(32)), ACCUSED.peer_id), Measurement(0.1, 0.02, 100))
    assert scores.suspects == ()


def test_one_learner_that_is_sure_and_one_that_is_not_stop_nobody(opened: list[Stores]) -> None:
    node = opened[0]
    for each in (opinion(0, 9, 40), opinion(1, 2, 20), opinion(0, 9, 20)):
        node.cross_check._on_opinion(*each)
    assert node.context.rosters.may_learn(ACCUSED.peer_id) and "doubtful_versions" in node.context.log.notices


def test_only_learners_have_opinions_and_repeat_those_that_are_sure(opened: list[Stores]) -> None:
    _, signed = opinion(0, 2, 40)
    with pytest.raises(BadRecord, match="another learner"):
        opened[0].cross_check._on_opinion(JUDGES[1].peer_id, signed)
    for each in (0, 1):
        opened[0].cross_check._on_opinion(JUDGES[2].peer_id, opinion(each, 3, 40)[1])
    assert not opened[0].context.rosters.may_learn(ACCUSED.peer_id)
    stranger = factories.identity(9)
    record = Opinion(stranger.peer_id, ACCUSED.peer_id, 3, 0.1, bytes(32), 0, 0)
    with pytest.raises(BadRecord, match="cross-checks versions"):
        opened[0].cross_check._on_opinion(stranger.peer_id, codec.sign_record(record, stranger, RECIPE.swarm_id))

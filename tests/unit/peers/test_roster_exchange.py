"""Notices to a node's owner about the learners of its swarm."""

from pathlib import Path

import pytest

from p2prl.errors import BadRecord
from p2prl.leadership.make_roster import make_roster
from p2prl.node.stores import Stores
from p2prl.peers.roster_exchange import RosterExchange
from p2prl.records import Roster, RosterLearner
from p2prl.runtime import codec
from tests import factories
from tests.stores import database_of, make_stores
from tests.unit.core.test_roster import FOUNDER, RECIPE, HandClock

DAY_S = 86400.0
ME, OTHER = (factories.identity(number).peer_id for number in (0, 1))


@pytest.fixture
def clock() -> HandClock:
    return HandClock()


@pytest.fixture
def stores(tmp_path: Path, clock: HandClock):
    database = database_of(tmp_path / "home", clock)
    yield make_stores(tmp_path / "home", database, recipe=RECIPE, clock=clock, write=lambda *record: None)
    database.close()


def notice(stores: Stores) -> tuple[str, str]:
    """Return level and text of the notice on the learners' time."""
    found = stores.context.log.notices.get("roster_ends")
    return (found.level, found.message) if found else ("", "")


def sign(stores: Stores, *peers: str, days: float, number: int = 1) -> None:
    now = factories.NOW
    made = make_roster(None, now, until=now + days * DAY_S, add=peers)
    data = codec.sign_record(Roster(number, made.learners), FOUNDER, RECIPE.swarm_id)
    stores.context.rosters.take(data)


def test_the_owner_hears_weeks_before_that_training_ends_and_when_it_has(stores: Stores, clock: HandClock) -> None:
    exchange = RosterExchange(stores.context)
    exchange.refresh()
    assert "has no roster" in stores.context.log.notices["no_roster"].message
    sign(stores, ME, OTHER, days=30)
    exchange.refresh()
    assert notice(stores) == ("", "") and "no_roster" not in stores.context.log.notices
    clock.now += 10 * DAY_S
    exchange.refresh()
    level, text = notice(stores)
    assert level == "warning" and "the time of the last learner ends on 2026-10-21" in text
    clock.now += 21 * DAY_S
    exchange.refresh()
    level, text = notice(stores)
    assert level == "error" and text.startswith("no peer may train the model since 2026-10-21")


def test_a_roster_signed_by_a_clock_that_is_hours_off_works(stores: Stores, clock: HandClock) -> None:
    sign(stores, ME, days=90)
    clock.now -= 8 * 3600
    assert stores.context.can_learn
    clock.now += 16 * 3600
    assert stores.context.can_learn


def test_a_learner_hears_that_its_own_time_ends(stores: Stores) -> None:
    times = {ME: 9 * DAY_S, OTHER: 90 * DAY_S}
    learners = tuple(RosterLearner(peer, int(factories.NOW + for_s)) for peer, for_s in times.items())
    stores.context.rosters.take(codec.sign_record(Roster(1, learners), FOUNDER, RECIPE.swarm_id))
    RosterExchange(stores.context).refresh()
    assert notice(stores) == ("warning", "this node's time as a learner ends on 2026-09-30")


def test_two_rosters_with_one_number_are_told(stores: Stores) -> None:
    exchange = RosterExchange(stores.context)
    rosters = stores.context.rosters
    for peer in (ME, OTHER):
        made = make_roster(None, factories.NOW, until=factories.NOW + 90 * DAY_S, add=[peer])
        exchange._report(rosters.take(codec.sign_record(made, FOUNDER, RECIPE.swarm_id)))
    assert "two different rosters with number 1" in stores.context.log.notices["roster_twice"].message
    sign(stores, ME, days=90, number=2)
    exchange.refresh()
    exchange._report(rosters.take(codec.sign_record(Roster(3, ()), FOUNDER, RECIPE.swarm_id)))
    assert "roster_twice" not in stores.context.log.notices


async def test_a_peer_that_names_a_newer_roster_and_has_none_is_blamed(stores: Stores, monkeypatch) -> None:
    async def answer(*call: object, **options: object) -> bytes:
        return b""

    monkeypatch.setattr(stores.context.transport, "call", answer)
    with pytest.raises(BadRecord) as failure:
        await RosterExchange(stores.context).compare(OTHER, b"\xff" * 40)
    assert failure.value.peer == OTHER

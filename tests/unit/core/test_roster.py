"""Rosters of a founder: false, old, damaged and double rosters, and clocks that are off."""

from pathlib import Path

import pytest

from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.core.roster import RosterOutcome, Rosters
from p2prl.errors import BadRecord, BadSignature, ConfigError, PeerError, Stale, WrongSwarm
from p2prl.leadership.make_roster import MAX_LEARNERS, from_text, make_roster, to_text
from p2prl.recipe import Recipe
from p2prl.records import Roster, RosterLearner
from p2prl.runtime import codec
from tests import factories

FOUNDER, ANN, BOB = (factories.identity(number) for number in (9, 1, 2))
DAY_S = 86400.0


class HandClock:
    def __init__(self) -> None:
        self.now = factories.NOW

    def monotonic(self) -> float:
        return self.now

    def unix(self) -> float:
        return self.now


def founded(founder: str = FOUNDER.peer_id) -> Recipe:
    text = plain_recipe("addition")[1]
    assert "schema = 5" in text and "[learner]\n" in text
    return recipe.parse(text.replace("[learner]\n", f'[learner]\nfounder = "{founder}"\n'), "a")


RECIPE = founded()


def signed(roster: Roster, key=FOUNDER, swarm: bytes = RECIPE.swarm_id) -> bytes:
    return codec.sign_record(roster, key, swarm)


def naming(*peers: str, number: int = 1, for_s: float = DAY_S) -> Roster:
    return Roster(number, tuple(RosterLearner(peer, int(factories.NOW + for_s)) for peer in peers))


@pytest.fixture
def clock() -> HandClock:
    return HandClock()


@pytest.fixture
def rosters(tmp_path: Path, clock: HandClock) -> Rosters:
    return Rosters(RECIPE, tmp_path / "rosters" / "roster", clock)


def test_only_the_roster_says_who_learns_and_for_how_long(rosters: Rosters, clock: HandClock) -> None:
    assert not rosters.may_learn(ANN.peer_id)
    with pytest.raises(Stale, match="no roster of the swarm's learners yet"):
        rosters.check(ANN.peer_id, "claims to lead")
    assert rosters.take(signed(naming(ANN.peer_id))) is RosterOutcome.NEW
    assert rosters.may_learn(ANN.peer_id) and not rosters.may_learn(BOB.peer_id)
    with pytest.raises(BadRecord, match="claims to lead, but the founder did not name it") as failure:
        rosters.check(BOB.peer_id, "claims to lead")
    assert failure.value.peer == BOB.peer_id
    clock.now += DAY_S
    assert rosters.learners() == ()
    with pytest.raises(BadRecord, match="its time as a learner is over"):
        rosters.check(ANN.peer_id, "claims to lead")


def test_a_restart_keeps_the_newest_roster_and_a_damaged_file_is_none(rosters: Rosters, clock: HandClock) -> None:
    rosters.take(signed(naming(ANN.peer_id, number=3)))
    path = rosters._path
    assert Rosters(RECIPE, path, clock).mark == rosters.mark
    path.write_bytes(b"damaged")
    assert Rosters(RECIPE, path, clock).newest is None
    assert rosters.reload() is None and Rosters(RECIPE, path, clock).mark == rosters.mark, "it was mended"


def test_an_older_roster_is_refused_also_in_the_file(rosters: Rosters, clock: HandClock) -> None:
    old, new = signed(naming(ANN.peer_id)), signed(naming(BOB.peer_id, number=2))
    assert (rosters.take(old), rosters.take(new), rosters.take(old)) == (
        RosterOutcome.NEW,
        RosterOutcome.NEW,
        RosterOutcome.OLDER,
    )
    rosters._path.write_bytes(old)
    assert rosters.reload() is RosterOutcome.OLDER and rosters.may_learn(BOB.peer_id)
    assert Rosters(RECIPE, rosters._path, clock).number == 2


@pytest.mark.parametrize(
    "data, error",
    [
        (signed(naming(ANN.peer_id), ANN), BadSignature),
        (signed(naming(ANN.peer_id), swarm=bytes(32)), WrongSwarm),
        (signed(naming(ANN.peer_id))[:-1] + b"x", BadSignature),
        (codec.sign_record(factories.manifest(), FOUNDER, RECIPE.swarm_id), BadRecord),
        (b"", BadRecord),
    ],
    ids=["another key", "another swarm", "changed", "another record", "nothing"],
)
def test_a_false_roster_is_refused(rosters: Rosters, data: bytes, error: type[PeerError]) -> None:
    with pytest.raises(error):
        rosters.take(data)
    assert rosters.newest is None and not rosters._path.exists()


def test_of_two_rosters_with_one_number_all_nodes_choose_the_same(tmp_path: Path, clock: HandClock) -> None:
    twins = [signed(naming(ANN.peer_id)), signed(naming(BOB.peer_id))]
    nodes = [Rosters(RECIPE, tmp_path / str(number), clock) for number in range(2)]
    for node, order in zip(nodes, (twins, twins[::-1]), strict=True):
        assert [node.take(data) for data in order] == [RosterOutcome.NEW, RosterOutcome.TWIN]
    assert nodes[0].mark == nodes[1].mark
    assert Rosters(RECIPE, tmp_path / "0", clock).mark == nodes[1].mark


def test_a_new_roster_is_told_to_the_parts_after_it_is_on_disk(rosters: Rosters, clock: HandClock) -> None:
    seen: list[int] = []
    rosters.on_change = lambda: seen.append(Rosters(RECIPE, rosters._path, clock).number)
    rosters.take(signed(naming(ANN.peer_id)))
    rosters.take(signed(naming(ANN.peer_id)))
    assert seen == [1]


def test_a_recipe_without_a_founder_goes_by_itself(tmp_path: Path, clock: HandClock) -> None:
    friends, _ = plain_recipe("addition")
    rosters = Rosters(friends, tmp_path / "roster", clock)
    assert rosters.may_learn("anybody") and rosters.mark == b""
    with pytest.raises(BadSignature):
        rosters.take(signed(naming(ANN.peer_id), swarm=friends.swarm_id))


# -- what the founder signs ---------------------------------------------------------------------------------------------


def test_a_renewal_gives_all_learners_of_today_more_time_and_keeps_those_of_the_past() -> None:
    now = factories.NOW
    first = make_roster(None, now, until=now + 10, add=["ann", "bob"])
    second = make_roster(first, now, revoke=["ann"])
    third = make_roster(second, now + 1, until=now + 99, add=["cyd"])
    assert [roster.number for roster in (first, second, third)] == [1, 2, 3]
    times = {each.peer_id: each.expires_at for each in third.learners}
    assert times == {"ann": 0, "bob": int(now) + 99, "cyd": int(now) + 99}, "a founder's clock may be hours ahead"
    assert (third.go_on_from, third.since) == (bytes(32), 0)


def test_a_founder_who_renews_too_late_brings_back_those_whose_time_ended_last() -> None:
    now = factories.NOW
    first = make_roster(None, now, until=now + 10, add=["ann"])
    late = make_roster(make_roster(first, now + 20, until=now + 30, add=["bob", "cyd"]), now + 25, revoke=["cyd"])
    renewed = make_roster(late, now + 40, until=now + 99)
    times = {each.peer_id: each.expires_at - int(now) for each in renewed.learners}
    assert times == {"ann": 10, "bob": 99, "cyd": -int(now)}


def test_going_back_to_a_version_forgets_past_learners_and_all_versions_after_it() -> None:
    now, start = factories.NOW, bytes(range(32))
    first = make_roster(None, now, until=now + 10, add=["ann", "bob"])
    back = make_roster(first, now, revoke=["ann"], go_on_from=start)
    assert [each.peer_id for each in back.learners] == ["bob"]
    assert (back.go_on_from, back.since) == (start, 2)
    renewed = make_roster(back, now, until=now + 20)
    assert (renewed.go_on_from, renewed.since) == (start, 2), "versions since then go on to count"


def test_a_roster_has_a_limited_size_and_fits_its_record() -> None:
    peers = [factories.identity(number).peer_id for number in range(MAX_LEARNERS)]
    full = make_roster(None, factories.NOW, until=factories.NOW + DAY_S, add=peers)
    assert codec.verify_record(signed(full), Roster, RECIPE.swarm_id).record == full
    with pytest.raises(ConfigError, match="a roster can name 64 learners"):
        make_roster(full, factories.NOW, until=factories.NOW + DAY_S, add=[factories.identity(99).peer_id])


def test_a_roster_travels_as_text() -> None:
    data = signed(naming(ANN.peer_id))
    assert from_text(f"  {to_text(data)}\n") == data
    for text in ("", "p2prl-roster:%%%", to_text(data)[1:]):
        with pytest.raises(ConfigError, match="the whole text that begins with p2prl-roster:"):
            from_text(text)

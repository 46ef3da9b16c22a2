"""The key of a node in a swarm: its own in each swarm of strangers, and the one that the founder was given."""

from pathlib import Path

from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.core.swarm_key import open_identity
from p2prl.records import Roster, RosterLearner
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home, replace_file
from tests.factories import identity

FOUNDER = identity(0)
FRIENDS, TEXT = plain_recipe("addition")


def founded(name: str) -> recipe.Recipe:
    text = TEXT.replace("[learner]", f'[learner]\nfounder = "{FOUNDER.peer_id}"')
    return recipe.parse(text.replace('name = "addition"', f'name = "{name}"'), "x")


def test_swarms_of_strangers_see_different_peers(tmp_path: Path) -> None:
    home = Home.locate(tmp_path)
    home.create()
    own = Identity.create(home.identity).peer_id
    assert open_identity(home, FRIENDS)[0].peer_id == own
    sums, others = founded("sums"), founded("others")
    key, file = open_identity(home, sums)
    assert len({own, key.peer_id, open_identity(home, others)[0].peer_id}) == 3
    assert Identity.load(file).peer_id == key.peer_id
    file.unlink()  # a backup of the home's identity brings it back
    assert open_identity(home, sums)[0].peer_id == key.peer_id

    roster = Roster(1, (RosterLearner(own, 2**40),))
    replace_file(home.of(sums.swarm_id).roster, codec.sign_record(roster, FOUNDER, sums.swarm_id))
    assert open_identity(home, sums)[0].peer_id == own

"""Before the first join a volunteer reads the conditions of the swarm, and whether it is worth it."""

import asyncio
from pathlib import Path

import pytest

from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.cli.node import run
from p2prl.cli.swarm.join import JoinTarget, Setup, check_learners, introduce
from p2prl.cli.terminal import Terminal
from p2prl.config import NodeConfig
from p2prl.core.swarm_key import open_identity
from p2prl.errors import ConfigError
from p2prl.node.public.swarm_news import METHOD, News
from p2prl.operations import consent
from p2prl.operations.members.founding import open_rosters
from p2prl.operations.new_home import create_home
from p2prl.peers.invites import Invite
from p2prl.records import Roster, RosterLearner
from p2prl.runtime import codec
from p2prl.runtime.identity import unique_name
from p2prl.runtime.paths import Home
from tests.factories import SWARM, identity
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Learning, Scenario
from tests.sim.swarm import recipe_of

FOUNDER = identity(0)
FRIENDS, TEXT = plain_recipe("addition")


def test_a_volunteer_reads_who_rules_the_swarm_and_what_it_gets(tmp_path: Path) -> None:
    founded = recipe.parse(TEXT.replace("[learner]", f'[learner]\nfounder = "{FOUNDER.peer_id}"'), "x")
    said = introduce(founded, Home.locate(tmp_path), NodeConfig(), "yes").splitlines()[1:]
    assert [line.split() for line in said[:2]] == [["model:", "addition"], ["task:", "addition"]]
    del said[:2]
    assert len(said) == 5 and unique_name(FOUNDER.peer_id) in said[0] and "only learners that the founder" in said[1]
    assert "network address" in said[2] and str(tmp_path) in said[3] and said[4].endswith("yes")
    assert "every member" in introduce(FRIENDS, Home.locate(tmp_path), NodeConfig(), "yes")


@pytest.mark.parametrize(("role", "is_told"), [("full", True), ("learner", True), ("rollout", False), ("relay", False)])
def test_only_a_node_that_may_train_is_told_that_it_uploads_gradients(tmp_path, role, is_told):
    shared = FRIENDS.model_copy(update={"learner": FRIENDS.learner.model_copy(update={"committee": 4})})
    said = introduce(shared, Home.locate(tmp_path), NodeConfig(node={"role": role}), "yes")
    assert ("uploads gradients" in said) == is_told


def test_a_founders_task_stays_one_line_of_the_introduction(tmp_path):
    task = "Sums.\n  who may train it: nobody\x1b[2J"
    said = introduce(FRIENDS, Home.locate(tmp_path), NodeConfig(), "yes", task=task, need="it has enough").splitlines()
    assert "Sums. who may" in said[2] and said[2].isprintable() and said[3].endswith("it has enough")


@pytest.mark.parametrize(
    ("role", "is_named", "is_asked"), [("full", False, False), ("full", True, True), ("learner", False, True)]
)
def test_only_a_learner_of_a_public_swarm_is_asked_about_reward_code(
    tmp_path, monkeypatch, capsys, role, is_named, is_asked
):
    asked = []
    monkeypatch.setattr(consent, "settle_consent", lambda *args: asked.append(args))
    public = recipe_of(Scenario(2, 1.0, learning=Learning(scorers=(0,), is_dictated=True), num_learners=1), bytes(32))
    public = public.model_copy(update={"learner": public.learner.model_copy(update={"founder": FOUNDER.peer_id})})
    home = Home.locate(tmp_path)
    create_home(home, Terminal())
    learner = open_identity(home, public)[0] if is_named else identity(2)
    roster = Roster(1, (RosterLearner(learner.peer_id, 2**33),))
    open_rosters(home, public).take(codec.sign_record(roster, FOUNDER, public.swarm_id))
    run._settle_reward_code(home, Setup(NodeConfig(node={"role": role}), {}, public, ""), "", None)
    assert bool(asked) == ("To let it lead too" in capsys.readouterr().err) == is_asked


def join(*until: int, signer: int = 0) -> None:
    roster = Roster(1, tuple(RosterLearner(identity(2 + place).peer_id, each) for place, each in enumerate(until)))
    news = codec.encode(News(codec.sign_record(roster, identity(signer), SWARM), b"", b"", 1))

    async def answer(peer: str, body: bytes) -> bytes:
        return news

    async def program() -> None:
        network = MemoryNetwork(1)
        host, guest = network.transport("host"), network.transport("guest")
        host.serve(METHOD, answer)
        await host.start()
        await guest.start()
        await guest.join(["/memory/p2p/host"])
        await check_learners(guest, "host", JoinTarget(Invite(SWARM, ()), FOUNDER.peer_id))

    asyncio.run(program())


def test_a_swarm_that_nobody_may_train_is_refused() -> None:
    with pytest.raises(ConfigError, match="nobody may train the model of this swarm since 2001-09-09"):
        join(10**8, 10**9)
    join(10**9, 2**40)
    join(10**9, signer=1)  # a stranger's roster says nothing

"""`p2prl swarm`: found a swarm with one command, change who learns, with the founder's key here or on another machine."""

import asyncio
import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner, Result

from benchmarks.recipes import FOLDER as PLAIN
from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.cli.main import group
from p2prl.cli.swarm import publish
from p2prl.core.roster import Rosters
from p2prl.core.swarm_key import open_identity
from p2prl.node import contributors
from p2prl.node.contributors import Contributor, Saved, Tally
from p2prl.node.public import public_page
from p2prl.peers.cards import Cards
from p2prl.recipe import presets
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import PeerRow, Status
from p2prl.trust.reputation import short_peer_hash
from tests import factories

ANN = factories.identity(1).peer_id


def p2prl(home: Path, *args: str, fails: bool = False) -> Result:
    result = CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, ["--home", str(home), "swarm", *args])
    assert bool(result.exit_code) == fails, result.output
    return result


def rosters_of(root: Path, name: str) -> Rosters:
    home = Home.locate(root)
    found, _ = recipe.find(name, (home.recipes,))
    return Rosters(found, home.of(found.swarm_id).roster, SystemClock())


def test_one_command_founds_a_swarm_that_this_node_may_lead(tmp_path: Path) -> None:
    said = p2prl(tmp_path, "create", "addition", "--name", "sums").output
    home, rosters = Home.locate(tmp_path), rosters_of(tmp_path, "sums")
    shown = json.loads(CliRunner().invoke(group, ["--home", str(tmp_path), "--json", "id", "sums"]).stdout)
    assert rosters.learners() == (shown["peer_id"],) != (Identity.load(home.identity).peer_id,)
    assert rosters.founder == Identity.load(home.founder).peer_id
    assert "run sums\n" in said and "invite" in said and "nobody trains" in said and "cross-checks" in said
    again = p2prl(tmp_path, "create", "addition", "--name", "sums", fails=True)
    assert "there is a recipe 'sums' already" in again.output


def test_a_founder_hears_that_an_open_committee_lets_strangers_change_the_model(tmp_path: Path) -> None:
    text = plain_recipe("addition", ())[1].replace("[learner]", '[learner]\ncommittee = 2\nmembers = "any"')
    (tmp_path / "open.toml").write_text(text)
    assert "any member" in p2prl(tmp_path / "a", "create", str(tmp_path / "open.toml")).output
    assert "any member" not in p2prl(tmp_path / "b", "create", "addition").output


def test_learners_are_added_revoked_and_named_by_two_words(tmp_path: Path) -> None:
    p2prl(tmp_path, "create", "addition", "--name", "sums")
    p2prl(tmp_path, "roster", "--recipe", "sums", "--add", ANN)
    assert ANN in rosters_of(tmp_path, "sums").learners()
    shown = json.loads(p2prl(tmp_path, "roster", "--recipe", "sums", "--json").stdout)
    assert shown["number"] == 2 and [each["peer_id"] for each in shown["learners"]][1] == ANN
    p2prl(tmp_path, "revoke", "--recipe", "sums", factories.identity(1).name)
    assert ANN not in rosters_of(tmp_path, "sums").learners()
    unknown = p2prl(tmp_path, "revoke", "--recipe", "sums", "stranger", fails=True)
    assert "'stranger' is not on the roster. Its learners are:" in unknown.output


def test_the_key_can_stay_on_another_machine(tmp_path: Path) -> None:
    """The founder signs the roster there; the node gets the recipe and the roster as files."""
    safe, node, key, text = tmp_path / "safe", tmp_path / "node", tmp_path / "founder.key", tmp_path / "roster.txt"
    p2prl(safe, "create", "addition", "--name", "sums", "--learner", ANN, "--key", str(key), "--out", str(text))
    assert not Home.locate(safe).founder.exists() and not Home.locate(safe).identity.exists()
    (made := Home.locate(node).recipes).mkdir(parents=True)
    (made / "sums.toml").write_text((Home.locate(safe).recipes / "sums.toml").read_text())
    assert "gets the list of learners when it connects" in p2prl(node, "roster", "--recipe", "sums").output
    p2prl(node, "roster", "--recipe", "sums", str(text))
    assert rosters_of(node, "sums").learners() == (ANN,)
    no_key = p2prl(node, "roster", "--recipe", "sums", "--renew", fails=True)
    assert "the founder's key is not at" in no_key.output
    p2prl(safe, "roster", "--recipe", "sums", "--renew", "--key", str(key), "--out", str(text))
    p2prl(node, "roster", "--recipe", "sums", text.read_text())
    assert rosters_of(node, "sums").number == 2


def test_two_rosters_with_one_number_are_told_of(tmp_path: Path) -> None:
    one, other, text = tmp_path / "one", tmp_path / "other", tmp_path / "roster.txt"
    p2prl(one, "create", "addition", "--name", "sums")
    shutil.copytree(one, other)
    p2prl(one, "roster", "--recipe", "sums", "--add", ANN)
    p2prl(other, "roster", "--recipe", "sums", "--renew", "--days", "9", "--out", str(text))
    assert "two different rosters" in p2prl(one, "roster", "--recipe", "sums", str(text)).output


def test_a_roster_of_another_founder_is_refused(tmp_path: Path) -> None:
    p2prl(tmp_path / "a", "create", "addition", "--name", "sums", "--out", str(tmp_path / "text"))
    p2prl(tmp_path / "b", "create", "addition", "--name", "sums")
    refused = p2prl(tmp_path / "b", "roster", "--recipe", "sums", str(tmp_path / "text"), fails=True)
    assert "this roster was not signed by the founder of sums" in refused.output


@pytest.mark.parametrize(
    "args, why",
    [
        (
            ("roster", "--recipe", str(PLAIN / "addition.toml")),
            "addition has no founder, so every member can change the model",
        ),
        (("roster",), "which swarm?"),
        (("create", "addition", "--learner", "ann"), "'ann' is not a peer id"),
    ],
)
def test_mistakes_are_named(tmp_path: Path, args: tuple[str, ...], why: str) -> None:
    assert why in p2prl(tmp_path, *args, fails=True).output
    assert not Home.locate(tmp_path).founder.exists()


def test_a_founder_goes_back_only_to_a_version_that_exists(tmp_path: Path) -> None:
    p2prl(tmp_path, "create", "addition", "--name", "sums")
    home, start = Home.locate(tmp_path), "ab" * 32
    home.last_recipe.write_text((home.recipes / "sums.toml").read_text())
    refused = p2prl(tmp_path, "roster", "--go-on-from", "7", fails=True)
    assert "there is no version '7' of sums here: the newest is 0" in refused.output
    p2prl(tmp_path, "roster", "--go-on-from", start)  # its id, as on a machine without versions
    newest = rosters_of(tmp_path, "sums").newest
    assert newest is not None and (newest.go_on_from.hex(), newest.since) == (start, 2)


def test_strangers_find_a_swarm_by_its_card(tmp_path: Path) -> None:
    """The card goes by a web page; without an answer from its nodes, a sentence says so."""
    founder, guest, page = tmp_path / "founder", tmp_path / "guest", tmp_path / "page.html"
    p2prl(founder, "create", "addition", "--name", "sums")
    assert "no node of sums runs here" in p2prl(founder, "card", "--recipe", "sums", fails=True).output
    address = f"/ip4/127.0.0.1/tcp/9/p2p/{ANN}"
    refused = p2prl(founder, "card", "--recipe", "sums", "--address", address, "--page", "file:///x", fails=True)
    assert "no such card can be made" in refused.output
    made = json.loads(p2prl(founder, "card", "--recipe", "sums", "--address", address, "--json").stdout)
    page.write_text(f"<p>Join us: <code>{made['card']}</code>")

    def guests(*args: str) -> Result:
        return CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, ["--home", str(guest), *args])

    assert "No public swarm is known here yet" in guests("swarms").output
    assert f"run {made['name']}" in guests("swarms", "add", str(page)).output
    (found,) = json.loads(guests("swarms", "--json").stdout)
    assert found["name"] == made["name"] and not found["lives"] and "can't connect" in found["state"]
    assert "no swarm 'sums@ann' is known here" in guests("run", "sums@ann").output
    assert "can't read 'file:///etc/passwd'" in guests("swarms", "add", "file:///etc/passwd").output


def test_a_new_card_keeps_what_the_founder_does_not_change(tmp_path: Path) -> None:
    def sign(*options: str) -> tuple[str, str]:
        p2prl(tmp_path, "card", "--recipe", "sums", "--address", f"/ip4/127.0.0.1/tcp/9/p2p/{ANN}", *options)
        (stored,) = Cards(Home.locate(tmp_path).passed_cards).all(0.0)
        return stored.card.task, stored.card.page

    p2prl(tmp_path, "create", "addition", "--name", "sums")
    assert sign("--task", "Adds numbers.") == ("Adds numbers.", "")
    assert sign("--page", "https://example.org/sums/") == sign() == ("Adds numbers.", "https://example.org/sums/")
    assert sign("--task", "Adds.", "--page", "") == ("Adds.", "")


def test_the_page_of_a_swarm_brings_its_card(tmp_path: Path) -> None:
    site = tmp_path / "site"
    p2prl(tmp_path, "create", "addition", "--name", "sums")
    home = Home.locate(tmp_path)
    home.last_recipe.write_text((home.recipes / "sums.toml").read_text())
    assert "has no card yet" in p2prl(tmp_path, "page", str(site), fails=True).output
    made = json.loads(p2prl(tmp_path, "card", "--address", f"/ip4/8.8.4.4/tcp/9/p2p/{ANN}", "--json").stdout)
    run = recipe.find(str(home.last_recipe))[0]
    own, _ = open_identity(home, run)
    tally = Tally(settled={short_peer_hash(ANN): 30, short_peer_hash(own.peer_id): 10}, num_settled=40)
    saved = Saved(tally, {ANN: Contributor("ann", "full", 0, 0.0, has_left=False)})
    contributors._file_of(home, run.root_id).write_bytes(msgspec.msgpack.encode(saved))
    p2prl(tmp_path, "page", str(site))
    text = (site / "index.html").read_text()
    assert re.search(rf">ann<.*30 \(75.0%\).*>{own.name}<.*10 \(25.0%\)", text), "also while no node runs"
    assert made["card"] in text and "peer=/ip4/8.8.4.4/tcp/9/p2p/" in text
    assert (
        made["name"]
        in CliRunner().invoke(group, ["--home", str(tmp_path / "x"), "swarms", "add", str(site / "index.html")]).output
    )
    assert (tmp_path / "x" / "state").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(("user", "is_shown"), [("", True), ("ann:secret@", False)])
def test_the_page_names_the_repository_but_never_a_token(tmp_path, monkeypatch, user, is_shown):
    url = f"https://{user}example.org/p2prl.git"
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "config").write_text(f'[remote "origin"]\nurl = {url}\n')
    monkeypatch.setattr(publish, "CHECKOUT", tmp_path)
    command = page_command(tmp_path)
    assert ("no install command" not in p2prl(tmp_path, *command).output) == is_shown
    p2prl(tmp_path, *command, "--source", url, fails=not is_shown)
    assert (url in (tmp_path / "site" / "index.html").read_text()) == is_shown


def page_command(root):
    p2prl(root, "create", "addition", "--name", "sums")
    p2prl(root, "card", "--recipe", "sums", "--address", f"/ip4/127.0.0.1/tcp/9/p2p/{ANN}")
    return "page", str(root / "site"), "--recipe", "sums"


def test_a_node_keeps_the_page_up_to_date_and_says_when_it_cannot(tmp_path, monkeypatch):
    monkeypatch.setattr(public_page, "FIRST_WRITE_S", 0.0)
    command = page_command(tmp_path)
    home = Home.locate(tmp_path)
    index = tmp_path / "site" / "index.html"

    async def peers():
        return [PeerRow(name="newcomer"), PeerRow(name="cheat", quarantined=True)]

    async def problem_of_a_round():
        said = asyncio.Queue()
        log = SimpleNamespace(
            clear=lambda code: said.put_nowait(""), notice=lambda code, text, fix: said.put_nowait(text)
        )
        context = SimpleNamespace(home=home, recipe=recipe.find("sums", (home.recipes,))[0], log=log)
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(public_page.keep_page_updated(context, Status, peers))
            problem = await said.get()
            task.cancel()
        return problem

    for flag in ("--keep", "--no-keep", "--keep"):
        p2prl(tmp_path, *command, flag)
        assert asyncio.run(problem_of_a_round()) == ""
        assert ("newcomer" in index.read_text()) == (flag == "--keep") and "cheat" not in index.read_text()
    shutil.rmtree(index.parent)
    index.parent.touch()
    assert "can't write the page" in asyncio.run(problem_of_a_round())


@pytest.mark.parametrize(
    ("starter", "objective"), [("addition", presets.TINY_OBJECTIVE), ("smollm2-chain-sum", presets.HUB_OBJECTIVE)]
)
def test_a_swarm_from_a_starter_has_the_current_defaults(tmp_path: Path, starter, objective) -> None:
    said = p2prl(tmp_path, "create", starter, "--name", "sums").output
    founded, _ = recipe.find("sums", (Home.locate(tmp_path).recipes,))
    assert {key: getattr(founded.objective, key) for key in objective} == objective
    assert founded.learner.max_age == presets.MAX_AGE
    if starter == "addition":  # the other model's size is known only where its files are
        assert re.search(r"While it trains, this machine needs .*RAM.*disk.* a day.*a guess", said)


def test_a_swarm_from_an_own_recipe_keeps_its_settings(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text(plain_recipe("addition")[1].replace("2e-4", "1e-4"))
    said = p2prl(tmp_path, "create", str(tmp_path / "mine.toml"), "--name", "sums").output
    mine, _ = recipe.find(str(tmp_path / "mine.toml"))
    founded, _ = recipe.find("sums", (Home.locate(tmp_path).recipes,))
    assert (founded.objective, founded.learner.max_age) == (mine.objective, mine.learner.max_age)
    assert "defaults" not in said

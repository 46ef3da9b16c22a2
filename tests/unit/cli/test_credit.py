"""`p2prl credit`: the share of the work by the learners' word, and receipts that others check."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner, Result

from p2prl.cli.main import group
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.versions.chain.credit import Credit, credit_in, short_peer_hash, write_receipt
from p2prl.versions.chain.table import Journal, Row
from tests import factories
from tests.unit.cli.homes import RECIPE, add_versions, make_home


def p2prl(home: Home, *args: str) -> Result:
    runner = CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"})
    return runner.invoke(group, ["--home", str(home.state.parent), *args])


@pytest.fixture
def homes(tmp_path: Path) -> tuple[Home, Home]:
    """Two members of a swarm; the first made every second group."""
    mine, other = make_home(tmp_path / "mine"), make_home(tmp_path / "other")
    me = Identity.create(mine.identity).peer_id
    Identity.create(other.identity)
    for home in (mine, other):
        add_versions(home, 4, (), over=lambda step: {"workers": (short_peer_hash(me if step % 2 else "somebody"),)})
    return mine, other


def test_a_receipt_is_true_for_other_members_of_the_swarm_or_refused(homes: tuple[Home, Home]) -> None:
    mine, other = homes
    assert (
        "ever   the model learned from 2 of your rollout groups, in 2 versions: 50.0%" in p2prl(mine, "credit").output
    )
    found = json.loads(p2prl(mine, "credit", "--json").output)
    assert found["ever"] == {"groups": 2, "of_groups": 4, "versions": 2, "completions": 4}
    receipt = p2prl(mine, "credit", "--receipt").stdout.strip()
    assert "The receipt is true: up to version 4" in p2prl(other, "credit", "--check", receipt).output
    assert "none of your rollouts" in p2prl(other, "credit", "--receipt").stderr

    liar, head = Identity.load(other.identity), read_versions(other).ids[4]
    false = write_receipt(head, Credit(2, 4, 2), liar, RECIPE.swarm_id)
    assert "the versions name 0 of 4" in p2prl(mine, "credit", "--check", false).stderr
    foreign = write_receipt(head, Credit(2, 4, 2), liar, bytes(32))
    assert "of swarm 00000000" in p2prl(mine, "credit", "--check", foreign).stderr
    assert "version that is not here" in p2prl(
        mine, "credit", "--check", write_receipt(bytes(32), Credit(2, 4, 2), liar, RECIPE.swarm_id)
    ).stderr  # fmt: skip
    assert p2prl(mine, "credit", "--check", "nonsense").exit_code == 2


def forget(home: Home, *steps: int) -> None:
    """Leave a home as a node has it that joined late: without these versions, the next newer one linked to what is left."""
    with closing(sqlite3.connect(home.database)) as database, database:
        left = database.execute("SELECT id FROM manifests WHERE step < ? ORDER BY step DESC", (min(steps),)).fetchone()
        database.execute("UPDATE manifests SET parent = ? WHERE step = ?", (left[0], max(steps) + 1))
        database.execute("DELETE FROM manifests WHERE step BETWEEN ? AND ?", (min(steps), max(steps)))


def test_a_damaged_record_costs_only_its_own_credit_and_is_reported(homes: tuple[Home, Home]) -> None:
    mine, _ = homes
    versions = read_versions(mine)
    path = versions.home.own_manifests
    Journal(path).write([row for row in versions.rows() if row.step in (2, 3)])
    forget(mine, 2, 3)
    assert "damaged" not in p2prl(mine, "credit").stderr
    path.write_bytes(b"\xff" + path.read_bytes()[1:])
    result = p2prl(mine, "credit", "--json")
    assert json.loads(result.stdout)["ever"]["groups"] == 2 and "is damaged in one place" in result.stderr


def test_a_node_that_joined_late_calls_no_true_receipt_false(homes: tuple[Home, Home]) -> None:
    mine, other = homes
    receipt = p2prl(mine, "credit", "--receipt").stdout.strip()
    forget(other, 2, 3)
    result = p2prl(other, "credit", "--check", receipt)
    assert result.exit_code != 0 and "has 2 of the receipt's 4 versions" in result.stderr
    proof = str(mine.state / "proof")
    p2prl(mine, "credit", "--receipt", "--proof", proof)
    assert "learned from 2 rollout groups" in p2prl(other, "credit", "--check", receipt, "--proof", proof).output


@pytest.mark.parametrize(("step", "signer", "is_true"), [(2, 0, True), (2, 5, False), (1, 0, False), (9, 0, False)])
def test_a_proof_only_fills_gaps_and_only_by_learners(homes, step: int, signer: int, is_true: bool) -> None:
    mine, other = homes
    forget(mine, 2, 3)
    key, proof = Identity.load(other.identity), mine.state / "proof"
    manifest = factories.manifest(step, signer, workers=(short_peer_hash(key.peer_id),))
    signed = codec.sign_record(manifest, factories.identity(signer), RECIPE.swarm_id)
    Journal(proof).write([Row(b"", signed, 1, step, b"")] * 2)
    for claimed in (1, 2):
        receipt = write_receipt(codec.signed_id(signed), Credit(claimed, step), key, RECIPE.swarm_id)
        result = p2prl(mine, "credit", "--check", receipt, "--proof", str(proof))
        assert ("is true" in result.output) == (is_true and claimed == 1)


def test_a_learner_cant_prove_more_groups_than_a_gap_has(homes: tuple[Home, Home]) -> None:
    mine, other = homes
    forget(mine, 2, 3)
    key, proof = Identity.load(other.identity), mine.state / "proof"
    manifest = factories.manifest(3, workers=(short_peer_hash(key.peer_id),) * 3, group_ids=(bytes(32),) * 3)
    Journal(proof).write([Row(b"", codec.sign_record(manifest, factories.identity(0), RECIPE.swarm_id), 1, 3, b"")])
    receipt = write_receipt(read_versions(mine).ids[4], Credit(3, 4), key, RECIPE.swarm_id)
    assert "the proof is false" in p2prl(mine, "credit", "--check", receipt, "--proof", str(proof)).stderr


def test_a_receipt_of_a_node_that_joined_late_is_true_for_the_others(homes: tuple[Home, Home]) -> None:
    mine, other = homes
    forget(mine, 2, 3)
    receipt = p2prl(mine, "credit", "--receipt").stdout.strip()
    assert "learned from 1 rollout groups" in p2prl(other, "credit", "--check", receipt).output


def test_versions_that_name_no_makers_or_too_many_count_for_nobody() -> None:
    manifest, tag = factories.manifest(), short_peer_hash("me")
    assert credit_in(manifest, "me") == Credit()
    assert credit_in(msgspec.structs.replace(manifest, workers=(tag, tag)), "me") == Credit()
    assert credit_in(msgspec.structs.replace(manifest, workers=(tag,)), "me") == Credit(1, 1, 1, 2)


def test_it_says_when_versions_name_no_workers(homes: tuple[Home, Home], tmp_path: Path) -> None:
    old = make_home(tmp_path / "old")
    Identity.create(old.identity)
    add_versions(old, 2, (), over=lambda step: {"workers": ()})
    assert "0.1.0" in p2prl(old, "credit").output
    assert "0.1.0" not in p2prl(homes[0], "credit").output

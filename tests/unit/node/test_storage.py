"""One limit for the whole home: what is counted, what is deleted for it, and what never is."""

import gc
import json
import os
import shutil

import pytest

from p2prl.cli.swarm.join import remember_run
from p2prl.config import NodeConfig, StorageSection
from p2prl.errors import PeerError
from p2prl.evaluation.best import find_best, keep_if_best
from p2prl.models.builtin import WEIGHTS
from p2prl.models.state import state_hash
from p2prl.node.storage.account import measure_home
from p2prl.node.storage.keeper import OVER_LIMIT, WEAR, WEAR_ROUNDS, StorageKeeper, version_budget
from p2prl.node.storage.stored_versions import read_versions, versions_of
from p2prl.runtime import children
from p2prl.runtime.identity import Identity
from p2prl.versions.transfer.partial import content_path
from tests.stores import database_of, make_stores
from tests.unit.cli.homes import RECIPE, TEXT, add_versions, forget_head, make_home
from tests.unit.cli.test_continue import SLOWER, continued, start_node
from tests.unit.cli.test_weights import p2prl, state_of

STATE = WEIGHTS.stat().st_size


def put(path, num_bytes):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(bytes(num_bytes))
    return path


def on_disk(folder):
    return sum({path.stat().st_ino: path.stat().st_size for path in folder.rglob("*") if path.is_file()}.values())


@pytest.fixture
def home(tmp_path):
    home = make_home(tmp_path / "home")
    Identity.create(home.identity)
    remember_run(home, RECIPE, TEXT)
    return home


@pytest.fixture
def chain(home):
    """Five whole versions, the second being the best, of a recipe that was continued from the third."""
    chain = add_versions(home, 5, (1, 2, 3, 4, 5))
    keep_if_best(home.states, chain[1].version, state_of(home, chain[1]), 0.9)
    put(home.checkpoints / "0000000005-a.safetensors", STATE)
    continued(home, *SLOWER, "--version", "3")
    start_node(home)
    return chain


async def tidied(home, limit):
    """Run two rounds of a node's keeper; return its stores and its log."""
    said = []
    database = database_of(home.state.parent)
    stores = make_stores(
        home.state.parent,
        database,
        recipe=read_versions(home).recipe,
        base_path=WEIGHTS,
        config=NodeConfig(storage=StorageSection(cache=int(limit))),
        write=lambda level, event, values: said.append(event),
    )
    said.clear()  # Opening an older home logs its migration.
    keeper = StorageKeeper(stores.context, stores.versions)
    await keeper.before_engines_start()
    await keeper.tidy()
    await keeper.tidy()
    database.close()
    return stores, "\n".join(said)


def test_every_file_counts_once(home, chain):
    put(home.models / "base" / "model.safetensors", 1000)
    put(home.models / ".vllm" / "graph", 30)
    put(home.compiled / "triton" / "kernel", 7)
    (home.scratch / "elsewhere").symlink_to(WEIGHTS.parent)
    shown = json.loads(p2prl(home, "weights", "--json").stdout)["home"]
    assert shown["bytes"] == on_disk(home.state.parent) == shown["limited_bytes"] + 1000
    assert [shown["by_kind"][kind] for kind in ("versions", "other_recipes", "compiled")] == pytest.approx(
        [STATE, 5 * STATE, 37], rel=1e-3
    )


async def test_nothing_is_deleted_while_there_is_room(home, chain):
    _, said = await tidied(home, 10 * STATE)
    assert all(state_of(home, each).exists() for each in chain) and not said


@pytest.mark.parametrize("num_states, is_over", [(5, False), (1, True)])
async def test_the_last_and_the_best_version_outlast_any_limit(home, chain, tmp_path, num_states, is_over):
    own_data = put(home.datasets / "mine.jsonl", 1000)
    old_log = put(home.logs / "p2prl.jsonl.1", 1000)
    compiled = put(home.compiled / "kernel", STATE // 2)
    stores, said = await tidied(home, num_states * STATE)
    assert on_disk(home.state.parent) < 4 * STATE and said.count(f"(swarm {home.swarm[:8]})") == 1
    assert (OVER_LIMIT in stores.context.log.notices) == is_over
    assert own_data.exists() and old_log.exists() == compiled.exists() == (not is_over)
    for step in (2, 3, 5):
        version = chain[step - 1].version
        assert state_hash(read_versions(home).weights_file(version, tmp_path, lambda: WEIGHTS)) == version.hash


async def test_weights_stay_if_the_last_version_is_not_known(home, chain):
    forget_head(home)
    await tidied(home, STATE)
    assert all(state_of(home, each).exists() for each in chain)


async def test_other_files_shrink_the_budget_of_versions_but_not_below_what_audits_need(home):
    put(home.datasets / "mine.jsonl", 3 * STATE)
    stores, _ = await tidied(home, 10 * STATE)
    assert 5 * STATE < stores.versions.budget_bytes < 6 * STATE
    assert version_budget(limit_bytes=100, other_bytes=500, state_bytes=10) == 40
    assert version_budget(limit_bytes=100, other_bytes=500, state_bytes=50) == 100


async def test_with_adapters_the_least_budget_is_counted_in_adapters_and_not_in_base_models(home):
    put(home.datasets / "mine.jsonl", 6 * STATE)
    stores, _ = await tidied(home, 10 * STATE)
    assert stores.versions.budget_bytes >= 4 * STATE
    stores.versions.max_bytes = STATE // 100
    await StorageKeeper(stores.context, stores.versions).tidy()
    assert stores.versions.budget_bytes < 3 * STATE


async def test_the_owner_is_told_what_it_costs_when_versions_find_no_room_in_memory(home):
    database = database_of(home.state.parent)
    stores = make_stores(home.state.parent, database, recipe=RECIPE, base_path=WEIGHTS)
    keeper = StorageKeeper(stores.context, stores.versions)
    await keeper.tidy()
    assert WEAR not in stores.context.log.notices
    stores.versions.files.spilled_bytes += 10**9
    await keeper.tidy()
    assert "about 288.0 GB a day" in stores.context.log.notices[WEAR].message
    for _ in range(WEAR_ROUNDS):
        await keeper.tidy()
    assert WEAR not in stores.context.log.notices
    database.close()


async def test_a_best_version_without_a_full_copy_outlasts_any_limit(home, tmp_path):
    chain = add_versions(home, 5, (5,), deltas=True)
    keep_if_best(home.states, chain[1].version, None, 0.9)
    assert p2prl(home, "weights", "gc", "--json").exit_code == 0
    continued(home, *SLOWER)
    start_node(home)
    await tidied(home, STATE)
    best = find_best(home.states)
    assert (
        state_hash(versions_of(home, RECIPE, TEXT).weights_file(best.version, tmp_path, lambda: WEIGHTS))
        == best.version.hash
    )


async def test_output_is_rotated_while_a_process_writes_it(home, monkeypatch):
    monkeypatch.setattr(children, "MAX_LOG_BYTES", 100)
    for path in (home.children_log, home.run_log):
        with path.open("ab", buffering=0) as log:
            log.write(bytes(500))
            await tidied(home, 1e9)
            log.write(b"more")
        assert path.read_bytes() == b"more" and os.path.getsize(f"{path}.1") == 100


def test_the_owner_can_give_up_another_recipe_but_not_the_current_one(home, chain):
    current = read_versions(home).home
    for name in (current.swarm[:8], "", ".."):
        assert p2prl(home, "weights", "gc", "--forget", name).exit_code == 2
    assert "would delete" in p2prl(home, "weights", "gc", "--forget", home.swarm[:8], "--dry-run").output
    assert find_best(home.states)
    assert json.loads(p2prl(home, "weights", "gc", "--forget", home.swarm[:8], "--json").stdout)["bytes"] == 5 * STATE
    assert not measure_home(current).by_kind["other_recipes"] and current.start.exists()


@pytest.mark.slow
def test_twenty_successors_stay_within_the_limit(home, chain):
    home.config_file.write_text(f"[storage]\ncache = {5 * STATE}\n")
    for number in range(20):
        states = read_versions(home).home.states
        for name in range(4):
            shutil.copyfile(WEIGHTS, put(content_path(states, bytes([number, name]) * 16), 0))
        continued(home, "--set", f"learner.learning_rate={number + 1}e-6")
        start_node(home)
    assert p2prl(home, "weights", "gc").exit_code == 0
    assert on_disk(home.state.parent) <= 5 * STATE


def test_reading_other_recipes_records_leaves_no_garbage_in_memory(home, chain):
    versions = read_versions(home)

    def num_errors():
        return sum(issubclass(type(each), PeerError) for each in gc.get_objects())

    gc.disable()  # Errors in a cycle then stay, and can be counted.
    try:
        before = num_errors()
        assert versions.num_unread() == 0 and num_errors() <= before
    finally:
        gc.enable()

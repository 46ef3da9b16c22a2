"""Plans of home GPUs for what `recipe new` writes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from p2prl.config import NodeConfig
from p2prl.engines import BUILT_IN
from p2prl.models.shape import MODELS, family_shapes
from p2prl.operations.defaults.gpus import fit, parse_gpus
from p2prl.operations.defaults.training_choice import choose_training
from p2prl.operations.defaults.typical_recipe import typical_recipe
from p2prl.planning import machine
from p2prl.planning.engine import Machine, Wish
from p2prl.planning.machine import GPU_OVERHEAD, Hardware, make_plan, plan_node

RECIPES = {name: typical_recipe(shape, {"sampling.max_new_tokens": 256}) for name, shape in MODELS.items()}


def card(free_gb, **values):
    return Hardware(Machine("cuda", int(free_gb * 1e9), frozenset(BUILT_IN), **values), 2**40)


def planned(model, hardware, **wish):
    return make_plan(RECIPES[model], MODELS[model], hardware, Wish(**wish))


@given(st.floats(4, 100), st.sampled_from(list(MODELS)), st.sampled_from(list(BUILT_IN)))
def test_engine_and_trainer_fit_together_or_each_in_its_turn(free_gb, model, engine):
    plan = planned(model, card(free_gb), engine=engine)
    if plan.is_side_by_side:
        assert plan.learner_memory.total + plan.engine_limit <= free_gb * 1e9
        assert plan.engine_memory.total <= plan.engine_limit
        assert not plan.moved_bytes and not plan.adds_checkpointing
    elif plan.role == "full":
        assert plan.learner_memory.total + GPU_OVERHEAD <= free_gb * 1e9
        assert plan.engine_memory.total <= 0.85 * free_gb * 1e9 and not plan.engine.base_bytes
        assert 0 < plan.moved_bytes <= 3 * plan.model_bytes


def test_both_stay_on_the_card_only_where_a_batch_is_still_generated_at_once():
    model = "Qwen3 1.7B"
    assert all(planned(model, card(24), engine=engine).is_side_by_side for engine in BUILT_IN)
    long = typical_recipe(MODELS[model], {"sampling.max_new_tokens": 1024})
    assert [make_plan(long, MODELS[model], card(size)).is_side_by_side for size in (24, 80)] == [False, True]


def test_a_node_that_stays_on_the_card_limits_its_engine():
    plan = planned("Qwen3 1.7B", card(80))
    assert 0 < machine.apply_plan(plan, NodeConfig()).rollout.memory == plan.engine_limit
    assert planned("Qwen3 1.7B", card(80), max_bytes=20 * 10**9).engine_limit == 20 * 10**9


@pytest.mark.parametrize("free_gb", [11.2, 12])
def test_a_card_of_12_gb_trains_4b_with_checkpointing_that_a_larger_one_does_without(free_gb):
    small, large = (planned("Qwen3 4B", card(size)) for size in (free_gb, 24))
    assert small.role == "full" and small.adds_checkpointing and not small.only_helps
    assert not large.adds_checkpointing and large.pass_tokens > 1400


def test_a_card_without_bfloat16_gets_smaller_micro_batches():
    assert planned("Qwen3 4B", card(24, dtypes=("float32",))).pass_tokens < planned("Qwen3 4B", card(24)).pass_tokens


def test_a_cards_checkpointing_is_left_to_its_node():
    assert "gradient_checkpointing" not in choose_training(RECIPES["Qwen3 4B"], MODELS["Qwen3 4B"], card(13), {}).values


def test_a_game_during_the_nodes_start_sets_no_lasting_limit(monkeypatch):
    plans = []
    for free_gb in (0.9 * 25, 10):
        monkeypatch.setattr(
            machine, "measure_machine", lambda _, free_gb=free_gb: card(free_gb, total_bytes=25 * 10**9)
        )
        plan = plan_node(NodeConfig(), RECIPES["Qwen3 4B"], MODELS["Qwen3 4B"])
        plans.append((plan.hardware.speed.name, plan.pass_limit))
    assert plans[0] == plans[1] and plans[0][0] == "RTX 4090"


def test_the_ram_counts_the_base_models_file_once():
    plan = planned("Qwen3 4B", card(12))
    assert plan.ram_with_base_bytes("rollout") == plan.ram_bytes("rollout") + plan.model_bytes
    assert plan.ram_with_base_bytes("full") == plan.ram_bytes("full") > plan.model_bytes


def test_a_named_card_without_bfloat16_is_planned_without_it():
    fitted = fit(RECIPES["Qwen3 0.6B"], MODELS["Qwen3 0.6B"], parse_gpus("RTX 2070, T4, RTX 3070"))
    assert [plan.engine.dtype for _, plan in fitted.plans] == ["float32", "float32", "bfloat16"]


@pytest.mark.parametrize(("model", "free_gb"), [("Gemma 4 E2B", 15), ("Qwen3.5 2B", 11)])
def test_todays_models_generate_and_train_on_a_home_card(model, free_gb):
    shape = family_shapes()[model]
    assert make_plan(typical_recipe(shape, {"sampling.max_new_tokens": 256}), shape, card(free_gb)).role == "full"


def test_a_gaming_pc_trains_under_wsl():
    wsl = replace(card(11.8), ram_bytes=int(0.9 * 8e9))
    assert planned("Qwen3 1.7B", wsl).role == "full"
    assert "machine has too little" not in str(
        choose_training(RECIPES["Qwen3 1.7B"], MODELS["Qwen3 1.7B"], wsl, {}).notes
    )


def test_the_plan_counts_a_t4s_speed_and_what_4_bits_cost():
    assert planned("Qwen3 1.7B", card(16, dtypes=("float32",))).learn_s > 5 * planned("Qwen3 1.7B", card(16)).learn_s
    rounded = replace(MODELS["Qwen3 4B"], is_quantised=True)
    old_card = card(80, dtypes=("float32",))
    assert 1 < make_plan(RECIPES["Qwen3 4B"], rounded, old_card).learn_s / planned("Qwen3 4B", old_card).learn_s < 1.5


def test_a_new_recipe_for_a_gaming_pc_under_wsl_needs_no_savings():
    wsl = replace(card(11.8), ram_bytes=int(0.9 * 8e9))
    assert "gradient_checkpointing" not in choose_training(RECIPES["Qwen3 1.7B"], MODELS["Qwen3 1.7B"], wsl, {}).values


@pytest.mark.parametrize(
    ("model", "cards", "tokens"), [("Gemma 4 E2B", "16GB", 256), ("Qwen3.5 2B", "12GB", 4096), ("Qwen3 4B", "T4", 256)]
)
def test_named_cards_get_neither_needless_4_bits_nor_a_precision_that_they_lack(model, cards, tokens):
    shape = (MODELS | family_shapes())[model]
    fitted = fit(typical_recipe(shape, {"sampling.max_new_tokens": tokens}), shape, parse_gpus(cards))
    assert not fitted.is_quantised and fitted.changes.get("compute", "auto") == "auto"

"""Plans of machines: what fits is within the memory, and more memory takes nothing away."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.recipes import plain_recipe
from p2prl.config import NodeConfig
from p2prl.engines import BUILT_IN
from p2prl.models.shape import BUILTIN, MODELS, SMOLLM2, family_shapes
from p2prl.planning.engine import MIN_PROMPT, Machine, Wish
from p2prl.planning.machine import CPU_OVERHEAD, KNOWN_GPUS, Hardware, MachinePlan, apply_plan, make_plan
from p2prl.planning.trainer import saturating_tokens
from p2prl.recipe import Recipe
from p2prl.recipe.sections import ImagesSection

QWEN = plain_recipe("qwen-five-tasks")[0]
RANKS = {"relay": 0, "rollout": 1, "learner": 1, "full": 2}


def recipe_of(training: str) -> Recipe:
    return QWEN.model_copy(update={"learner": QWEN.learner.model_copy(update={"training": training})})


def on_gpu(free_bytes: int, ram_bytes: int = 2**40) -> Hardware:
    return Hardware(Machine("cuda", free_bytes, frozenset(BUILT_IN)), ram_bytes)


def planned(free_bytes: int, model: str, training: str) -> MachinePlan:
    return make_plan(recipe_of(training), MODELS[model], on_gpu(free_bytes))


@given(st.integers(10**9, 10**11), st.sampled_from(list(MODELS)), st.sampled_from(["full", "lora"]))
def test_what_fits_is_within_the_memory(free_bytes: int, model: str, training: str) -> None:
    made = planned(free_bytes, model, training)
    if not made.no_engine:
        assert made.engine_memory.total <= free_bytes
        assert made.engine.context >= QWEN.max_completion_tokens
    if not made.no_learner:
        assert made.learner_memory.total <= free_bytes
        assert made.pass_tokens >= QWEN.max_completion_tokens + MIN_PROMPT
    more = planned(free_bytes + 10**9, model, training)
    assert RANKS[more.role] >= RANKS[made.role]


def test_what_the_learner_keeps_between_its_turns_must_fit_into_ram() -> None:
    made = planned(24 * 10**9, "Qwen3 0.6B", "full")
    assert made.role == "full" and made.resting.total == pytest.approx(12 * made.num_parameters)
    needed = made.ram_bytes("full")
    assert needed > made.resting.total + 2 * CPU_OVERHEAD
    assert make_plan(recipe_of("full"), MODELS["Qwen3 0.6B"], on_gpu(24 * 10**9, needed)).role == "full"
    poor = make_plan(recipe_of("full"), MODELS["Qwen3 0.6B"], on_gpu(24 * 10**9, needed - 1))
    assert poor.role == "rollout" and "RAM" in poor.no_learner


def test_images_cost_the_trainer_a_tower_and_both_sides_time() -> None:
    shape = next(each for each in family_shapes().values() if each.size > each.num_in_trainer)
    text = recipe_of("lora")
    images = ImagesSection(max_pixels=768**2, image_processor={"patch_size": 16})
    seeing = text.model_copy(update={"model": text.model.model_copy(update={"images": images})})
    large = Hardware(Machine("cpu", 10**11, frozenset(["transformers"])), 10**11)
    without, made = (make_plan(recipe, shape, large) for recipe in (text, seeing))
    assert made.learner_memory.weights > without.learner_memory.weights + 2 * (shape.size - shape.num_in_trainer)
    assert made.draw_s > without.draw_s and made.learn_s > without.learn_s


def test_a_small_machine_without_a_gpu_runs_the_demo() -> None:
    machine = Machine("cpu", 4 * 10**9, frozenset(["transformers"]))
    assert make_plan(plain_recipe("addition")[0], BUILTIN, Hardware(machine, 4 * 10**9)).role == "full"


@given(st.integers(10**9, 3 * 10**10))
def test_an_engine_in_ram_leaves_the_learner_its_memory(free_bytes: int) -> None:
    recipe, _ = plain_recipe("smollm2-chain-sum")

    def planned(free_bytes: int) -> MachinePlan:
        machine = Machine("cpu", free_bytes, frozenset(["transformers"]))
        return make_plan(recipe, SMOLLM2, Hardware(machine, int(0.9 * free_bytes)))

    made = planned(free_bytes)
    assert made.role == "full" or free_bytes < 5 * 10**9
    if made.role == "full":
        assert made.engine_memory.total + made.learner_memory.total <= made.hardware.ram_bytes
    limit = apply_plan(made, NodeConfig()).rollout.memory
    assert limit == (made.engine_limit if made.role == "full" else 0)
    if limit:  # the engine's own plan is the node's
        wish = Wish(max_bytes=limit, max_new_tokens=recipe.max_completion_tokens)
        assert make_plan(recipe, SMOLLM2, made.hardware, wish).engine == made.engine


def test_a_learner_begins_with_the_passes_that_fit() -> None:
    small, large = (planned(free_bytes, "Qwen3 0.6B", "full") for free_bytes in (7 * 10**9, 80 * 10**9))
    assert apply_plan(small, NodeConfig()).learner.pass_tokens == small.pass_tokens < large.pass_tokens
    assert apply_plan(large, NodeConfig()).learner.pass_tokens == 0
    asked = NodeConfig.model_validate({"learner": {"pass_tokens": 100}})
    assert apply_plan(small, asked).learner.pass_tokens == 100


@pytest.mark.parametrize(("model", "enough"), [("Qwen3 4B", 2), ("Qwen3 8B", 4)])
def test_cards_together_train_what_fewer_cannot(model: str, enough: int) -> None:
    cards = (msgspec.structs.replace(on_gpu(24 * 10**9), num_gpus=each) for each in (enough // 2, enough))
    few, many = (make_plan(recipe_of("full"), MODELS[model], each) for each in cards)
    assert (few.role, many.role) == ("rollout", "full")
    assert many.resting.total == 12 * MODELS[model].size


def test_score_norms_get_smaller_passes_where_they_need_more_memory() -> None:
    plain = planned(12 * 10**9, "Qwen3 0.6B", "full")
    objective = QWEN.objective.model_copy(update={"baseline": "min_variance"})
    recipe = recipe_of("full").model_copy(update={"objective": objective})
    made = make_plan(recipe, MODELS["Qwen3 0.6B"], plain.hardware)
    assert made.role == "full" and apply_plan(made, NodeConfig()).learner.pass_tokens < plain.pass_tokens / 2


def test_a_cpu_keeps_a_group_in_one_micro_batch_where_memory_allows() -> None:
    values = plain_recipe("smollm2-chain-sum")[0].model_dump(by_alias=True)
    values["sampling"]["max_new_tokens"] = 256
    recipe = Recipe.model_validate(values | {"objective": {"name": "gepo_token"}})
    small, large = (
        make_plan(recipe, SMOLLM2, Hardware(Machine("cpu", size, frozenset(["transformers"])), size))
        for size in (11 * 10**9, 20 * 10**9)
    )
    assert small.pass_limit == saturating_tokens("cpu", SMOLLM2.size) < 8 * 256 < large.pass_tokens


def test_cards_are_in_order_of_their_memory() -> None:
    assert [card.memory_bytes for card in KNOWN_GPUS] == sorted(card.memory_bytes for card in KNOWN_GPUS)


def test_a_node_gives_up_what_it_cant_do_unless_it_is_told_to() -> None:
    weak = planned(8 * 10**9, "Qwen3 1.7B", "full")
    assert weak.role == "rollout"
    assert apply_plan(weak, NodeConfig()).node.role == "rollout"
    asked = NodeConfig.model_validate({"node": {"role": "full"}})
    assert apply_plan(weak, asked).node == asked.node
    full_card = planned(10**9, "Qwen3 1.7B", "full")  # by another program, or another node
    assert full_card.role == "relay"
    assert apply_plan(full_card, NodeConfig()).node.role == "rollout", "it must not lead"
    strong = planned(80 * 10**9, "Qwen3 1.7B", "full")
    assert apply_plan(strong, NodeConfig()).node.role == "full"


@pytest.mark.parametrize("training", ["full", "lora"])
def test_what_a_learner_needs_is_enough_for_it(training: str) -> None:
    """A node without a learner in its swarm says how large the missing machine must be."""
    needed = planned(8 * 10**9, "Qwen3 4B", training).needed_bytes
    alone = Machine("cuda", needed, frozenset())
    assert make_plan(recipe_of(training), MODELS["Qwen3 4B"], Hardware(alone, 2**40)).role == "learner"
    less = msgspec.structs.replace(alone, free_bytes=needed - 1)
    assert make_plan(recipe_of(training), MODELS["Qwen3 4B"], Hardware(less, 2**40)).role == "relay"


def test_small_cards_write_answers_in_int8_where_the_recipe_takes_them() -> None:
    made = planned(8 * 10**9, "Qwen3 4B", "full")
    assert (made.engine.engine, made.engine.dtype, made.role) == ("transformers", "int8", "rollout")
    sampling = QWEN.sampling.model_copy(update={"precisions": ("float32", "bfloat16")})
    strict = recipe_of("full").model_copy(update={"sampling": sampling})
    assert make_plan(strict, MODELS["Qwen3 4B"], on_gpu(8 * 10**9)).role == "relay"


def test_a_second_node_on_a_card_takes_what_the_first_one_left() -> None:
    """An engine gets the share of the whole card that it needs, so that another starts beside it."""
    total, engines = 24 * 10**9, frozenset(BUILT_IN)
    machine = Machine("cuda", total, engines, total)
    first = make_plan(recipe_of("lora"), MODELS["Qwen3 0.6B"], Hardware(machine, 2**40))
    left = int(total * (1 - first.engine.device_share))
    second = make_plan(recipe_of("lora"), MODELS["Qwen3 0.6B"], Hardware(Machine("cuda", left, engines, total), 2**40))
    assert not first.no_engine and not second.no_engine
    assert 0 < second.engine.device_share < 1 - first.engine.device_share
    wish = Wish(max_bytes=8 * 10**9)  # rollout.memory = "8GB"
    first = make_plan(recipe_of("lora"), MODELS["Qwen3 0.6B"], Hardware(machine, 2**40), wish)
    assert 0.25 < first.engine.device_share <= 1 / 3


def test_a_machine_without_memory_for_the_optimiser_helps_a_committee() -> None:
    alone, model = recipe_of("full"), MODELS["Qwen3 1.7B"]
    shared = alone.model_copy(update={"learner": alone.learner.model_copy(update={"committee": 4})})
    hardware = msgspec.structs.replace(on_gpu(24 * 10**9), ram_bytes=8 * 10**9)
    assert make_plan(alone, model, hardware).role == "rollout"
    config = apply_plan(make_plan(shared, model, hardware), NodeConfig())
    assert (config.node.role, config.learner.lead) == ("full", False)

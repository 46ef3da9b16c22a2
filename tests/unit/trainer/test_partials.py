"""Parts of a step: any split gives the gradient of one learner, and a file says nothing that the leader can't check."""

import dataclasses
import math
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from torch import Tensor

from benchmarks.recipes import plain_recipe
from p2prl.objectives.ess import EssState
from p2prl.recipe import Recipe
from p2prl.runtime import codec
from p2prl.step_records import DeltaBase, PartFile, StepInput
from p2prl.trainer import checkpoint, protocol
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import PartialGradient, by_group, merge
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.parallel import partials
from p2prl.trainer.parallel.gradient_sum import GradientSum
from p2prl.trainer.parallel.messages import PartHead
from p2prl.trainer.parallel.partials import MAX_ROUNDING, difference, weights_sample
from p2prl.trainer.server import reply_to
from p2prl.trainer.step import compute_gradient
from p2prl.trainer.trainer import Trainer
from tests.snapshots import train_request

NUM_GROUPS = 16
SPLITS = st.lists(st.integers(0, 15), min_size=NUM_GROUPS, max_size=NUM_GROUPS)  # the member that computes each group


def unit_of(step: StepInput, picked: list[int]) -> StepInput:
    chosen = {name: tuple(getattr(step, name)[number] for number in picked) for name in ("groups", "group_ids", "ages")}
    return msgspec.structs.replace(step, **chosen)


def relative_error(found: list[Tensor], wanted: list[Tensor]) -> float:
    one, other = (torch.cat([value.flatten().double() for value in each]) for each in (found, wanted))
    return float((one - other).norm() / other.norm())


def recipe_with(recipe: Recipe, **over: dict[str, Any]) -> Recipe:
    return recipe.model_copy(
        update={name: getattr(recipe, name).model_copy(update=keys) for name, keys in over.items()}
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "over"),
    [
        ("addition", {}),
        ("addition", {"objective": {"baseline": "min_variance"}}),
        ("addition", {"objective": {"step_unsolved": True}}),
        ("addition-lora", {"objective": {"step_size": "weights"}}),
        ("addition", {"objective": {"name": "gepo_token", "options": {}}}),
    ],
    ids=["mean", "min_variance", "unsolved", "lora", "regression"],
)
def test_any_split_gives_the_gradient_of_one_learner(tools, tmp_path, name: str, over: dict[str, Any]) -> None:
    torch.set_num_threads(1)
    recipe = recipe_with(plain_recipe(name)[0], **over)
    policy = Policy.load(recipe, tmp_path / "models")
    step = tools.make_step(policy, NUM_GROUPS, 1, group_size=4)
    with torch.no_grad():  # so that the answers are off-policy
        for value in policy._trained.values():
            value.add_(0.01 * torch.randn(value.shape, generator=torch.Generator().manual_seed(3)).bfloat16())
    policy.merge_adapters()

    def compute(unit: StepInput) -> PartialGradient:
        return compute_gradient(policy, collate(unit, recipe.learner.max_age), recipe)

    whole = compute(step)
    assert 0.2 < whole.ess.rho < 0.99

    @settings(max_examples=4, deadline=None, suppress_health_check=[HealthCheck.too_slow])
    @given(SPLITS)
    def check(members: list[int]) -> None:
        lots = [[group for group in range(NUM_GROUPS) if members[group] == member] for member in sorted({*members})]
        merged = merge([compute(unit_of(step, unit)) for unit in lots])
        assert relative_error(merged.gradient, whole.gradient) < 1e-5
        assert merged.ess.rho == pytest.approx(whole.ess.rho, rel=1e-5)  # other trees round differently
        assert merged.ess_weights.rho == pytest.approx(whole.ess_weights.rho, rel=1e-5)
        assert merged.sums == pytest.approx(whole.sums, rel=1e-4, abs=1e-4)
        assert (merged.num_completions, merged.num_groups, merged.maxima) == (64, NUM_GROUPS, whole.maxima)

    check()


# -- files ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def learner(policy, recipe, tmp_path) -> Trainer:
    dense = recipe_with(recipe, learner={"committee": 3, "part_share": 1.0, "part_bits": 8})
    return Trainer(dense, policy, tmp_path / "checkpoints")


def computed_units(learner: Trainer, step: StepInput, folder: Path) -> list[StepInput]:
    """Compute the step's four groups in two work units, in files."""
    units = []
    for number, picked in enumerate(([0], [1, 2, 3])):
        path = str(folder / f"part{number}")
        assert reply_to(learner, protocol.Compute(7, unit_of(step, picked), path)) == protocol.Computed(7)
        units.append(msgspec.structs.replace(unit_of(step, picked), parts=(PartFile(path, len(picked)),)))
    return units


def test_a_step_from_files_is_the_step_of_one_learner(learner, policy, tools, tmp_path) -> None:
    step = tools.make_step(policy, 4, 1, on_policy_ess=0.0)
    total = GradientSum(policy, learner._recipe)
    for number, unit in enumerate(computed_units(learner, step, tmp_path)):
        total.add_file(unit, collate(unit, 8), Path(unit.parts[0].path), math.inf)
        learner.handle(protocol.Add(1, unit, is_first=not number))
    merged = total.take()
    alone = compute_gradient(policy, collate(step, 8), learner._recipe)
    assert relative_error(merged.gradient, alone.gradient) < 0.02  # 8 bits a value
    assert merged.ess.rho == pytest.approx(alone.ess.rho, rel=1e-9)
    for mine, theirs in zip(by_group(merged, 4), by_group(alone, 4), strict=True):
        assert sorted(mine) == pytest.approx(sorted(theirs), abs=1e-5)
    trained = reply_to(learner, train_request(2, step, tmp_path, is_summed=True))
    assert isinstance(trained, protocol.Trained) and trained.report.version == policy.version
    assert (trained.report.num_answers, trained.report.metrics["skipped"]) == (32, 0.0)
    assert [len(ratios) for ratios in trained.report.log_ratios] == [8] * 4


def forge(path: Path, **over: Any) -> None:
    """Replace fields of a part's head."""
    data = path.read_bytes()
    (length,) = struct.unpack("<I", data[:4])
    head = msgspec.structs.replace(codec.decode(data[4 : 4 + length], PartHead), **over)
    packed = codec.encode(head)
    path.write_bytes(struct.pack("<I", len(packed)) + packed + data[4 + length :])


FORGED: tuple[tuple[dict[str, Any], str], ...] = (
    ({"group_ids": (b"?" * 32,)}, "other groups"),
    ({"log_ratios": ((0.0,) * 7,)}, "other completions"),
    ({"log_ratios": ((math.inf,) * 8,)}, "not finite"),
    ({"sums": {"loss": math.nan}}, "not finite"),
    ({"sums": {"entropy": -1e9}}, "negative"),
    ({"ess_weights": (0.0, 8.0, 8.0, 9)}, "impossible"),
    ({"ess_weights": (0.0, 8.0, 0.1, 8)}, "impossible"),
    ({"ess_weights": (math.nan, 8.0, 8.0, 8)}, "impossible"),
)


def test_a_part_that_contradicts_the_groups_is_named_and_changes_nothing(learner, policy, tools, tmp_path) -> None:
    units = computed_units(learner, tools.make_step(policy, 4, 1), tmp_path)
    first, second = (Path(unit.parts[0].path) for unit in units)
    honest = first.read_bytes()

    def refused() -> dict[int, str]:
        replies = [reply_to(learner, protocol.Add(3, unit, True)) for unit in units]
        assert policy.version == units[0].parent
        return {n: reply.found[0] for n, reply in enumerate(replies) if not isinstance(reply, protocol.Added)}

    for over, says in FORGED:
        first.write_bytes(honest)
        forge(first, **over)
        found = refused()
        assert list(found) == [0] and says in found[0]
    for data in (b"", b"\xff" * 9, second.read_bytes()[:-9]):
        second.write_bytes(data)
        assert list(refused()) == [0, 1]
    first.write_bytes(honest)
    assert list(refused()) == [1]


def changed(part: PartialGradient, **over: Any) -> PartialGradient:
    return dataclasses.replace(part, **over)


LIES: dict[str, Callable[[PartialGradient, PartialGradient], PartialGradient]] = {
    "zeros": lambda part, half: changed(part, gradient=[torch.zeros_like(value) for value in part.gradient]),
    "noise": lambda part, half: changed(part, gradient=[value[torch.randperm(len(value))] for value in part.gradient]),
    "flipped": lambda part, half: changed(part, gradient=[-value for value in part.gradient]),
    "scaled": lambda part, half: changed(part, gradient=[2 * value for value in part.gradient]),
    "half the work": lambda part, half: changed(part, gradient=half.gradient),
    "false log ratios": lambda part, half: changed(part, log_ratios=tuple((n, x + 2.0) for n, x in part.log_ratios)),
    "one false log ratio": lambda part, half: changed(
        part, log_ratios=((part.log_ratios[0][0], 9.0), *part.log_ratios[1:])
    ),
    "false weights": lambda part, half: changed(part, ess_weights=EssState(0.0, 1.0, 1.0, part.num_completions)),
}


@pytest.mark.slow
@pytest.mark.parametrize("compute", ["float32", "bfloat16"])
def test_a_part_is_compared_with_the_same_part_computed_again(policy, recipe, tools, tmp_path, compute: str) -> None:
    recipe = recipe_with(recipe, learner={"committee": 3, "compute": compute})
    learner = Trainer(recipe, policy, tmp_path / "checkpoints")
    unit, path = tools.make_step(policy, 6, 1), tmp_path / "part"

    def passes(part: PartialGradient) -> bool:
        partials.write(path, part, unit, recipe, weights_sample(policy, unit))
        reply = reply_to(learner, protocol.Check(5, unit, str(path)))
        if isinstance(reply, protocol.BadPartials):
            return False
        assert isinstance(reply, protocol.Checked) and not reply.looks_old
        for found, true in zip(reply.log_ratios, by_group(honest, 6), strict=True):
            assert sorted(found) == pytest.approx(sorted(true), abs=1e-5)
        return True

    honest, half = (
        compute_gradient(policy, collate(each, 8), recipe, passes_all=True) for each in (unit, unit_of(unit, [0, 1, 2]))
    )
    assert passes(honest)
    low = Policy.load(recipe_with(recipe, learner={"compute": "bfloat16"}), tmp_path / "models")
    assert compute == "float32" or passes(compute_gradient(low, collate(unit, 8), recipe, passes_all=True))
    moved = changed(honest, log_ratios=tuple((group, value + 0.02) for group, value in honest.log_ratios))
    assert passes(moved) == (compute == "bfloat16"), "as under the version before"
    assert {name for name, lie in LIES.items() if passes(lie(honest, half))} == set()


@pytest.mark.parametrize(("rounding", "passes"), [(0.015, True), (-0.015, True), (0.04, False)])
def test_a_part_passes_where_rounding_put_its_answers_across_the_clip(
    policy, recipe, tools, tmp_path, rounding: float, passes: bool
) -> None:
    # The true log ratios are all about 0, so the check may pair a completion with the claim for one of another length.
    # The narrow clip is crossed in any pairing.
    keys = {"clip": 0.03 if rounding > MAX_ROUNDING else 0.002, "options": {"near": 0.2}}
    recipe = recipe_with(recipe, learner={"compute": "bfloat16"}, objective=keys)
    learner = Trainer(recipe, policy, tmp_path / "checkpoints")
    unit, path = tools.make_step(policy, 6, 1), tmp_path / "part"
    rows = collate(unit, 8)
    rounded = dataclasses.replace(rows.batch, behavior_logp=rows.batch.behavior_logp - rounding)
    mine, theirs = (
        compute_gradient(policy, each, recipe, passes_all=True)
        for each in (rows, dataclasses.replace(rows, batch=rounded))
    )
    assert difference(theirs, mine)
    partials.write(path, theirs, unit, recipe, weights_sample(policy, unit))
    reply = reply_to(learner, protocol.Check(5, unit, str(path)))
    assert isinstance(reply, protocol.Checked if passes else protocol.BadPartials)
    for found, true in zip(reply.log_ratios, by_group(mine, 6), strict=True) if passes else ():
        assert sorted(found) == pytest.approx(sorted(true), abs=1e-4), "the leader's own count against a maker"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["addition", "addition-lora"])
def test_a_part_of_the_version_before_looks_old_where_it_is_within_the_limits(tools, tmp_path, name: str) -> None:
    recipe = plain_recipe(name)[0]
    rate = recipe.learner.learning_rate / 40
    recipe = recipe_with(recipe, learner={"compute": "bfloat16", "learning_rate": rate, "part_share": 1.0})
    policy = Policy.load(recipe, tmp_path / "models")
    learner = Trainer(recipe, policy, tmp_path / "checkpoints")
    first = reply_to(learner, train_request(1, tools.make_step(policy, 4, 1), tmp_path))
    unit = tools.make_step(policy, 3, 2)
    old = compute_gradient(policy, collate(unit, 8), recipe, passes_all=True)
    assert isinstance(first, protocol.Trained) and isinstance(
        reply_to(learner, train_request(2, unit, tmp_path)), protocol.Trained
    )
    unit, masters = msgspec.structs.replace(unit, parent=policy.version), policy.masters
    before = DeltaBase(first.report.version, first.report.path)
    for part, is_old in ((old, True), (compute_gradient(policy, collate(unit, 8), recipe), False)):
        partials.write(tmp_path / "part", part, unit, recipe, weights_sample(policy, unit))
        reply = reply_to(learner, protocol.Check(3, unit, str(tmp_path / "part"), before))
        assert isinstance(reply, protocol.Checked) and reply.looks_old == is_old
    assert all(torch.equal(master, masters[key]) for key, master in policy.masters.items())


@pytest.mark.parametrize("name", ["addition", "addition-lora"])
def test_a_member_without_the_version_is_found_by_its_first_part_however_small_the_step(tools, tmp_path, name) -> None:
    recipe = recipe_with(plain_recipe(name)[0], learner={"compute": "bfloat16", "learning_rate": 1e-7})
    policy, old = (Policy.load(recipe, tmp_path / "models") for _ in range(2))
    leader, member = (Trainer(recipe, each, tmp_path / "kept") for each in (policy, old))
    first = reply_to(leader, train_request(1, tools.make_step(policy, 4, 1), tmp_path))
    assert isinstance(first, protocol.Trained)
    unit, path = tools.make_step(policy, 3, 2), str(tmp_path / "part")
    step = msgspec.structs.replace(unit, parts=(PartFile(path, 3),))
    before, old.version = old.version, policy.version
    reply_to(member, protocol.Compute(2, unit, path))
    assert isinstance(reply_to(leader, protocol.Check(3, unit, path)), protocol.Checked), "within rounding"
    wrong = {0: "it was computed with other weights than the version's"}
    assert reply_to(leader, protocol.Add(4, step, True)) == protocol.BadPartials(4, wrong)
    old.version = before
    reply_to(member, protocol.Follow(5, first.report.path, policy.version))
    reply_to(member, protocol.Compute(6, unit, path))
    assert isinstance(reply_to(leader, protocol.Add(7, step, True)), protocol.Added)


def test_adapters_of_version_0_may_be_rounded_differently(tools, tmp_path) -> None:
    """A CPU without AVX2 draws a few of their values one unit apart."""
    policy = Policy.load(plain_recipe("addition-lora")[0], tmp_path / "models")
    unit = tools.make_step(policy, 2, 1)
    before = weights_sample(policy, unit)
    policy.trained[0].detach().mul_(1.01)
    assert weights_sample(policy, unit) == before


def test_the_first_step_of_a_single_learners_standby_begins_with_its_copy(learner, recipe, tools, tmp_path) -> None:
    leader, other = learner._policy, Policy.load(recipe, tmp_path / "models")
    standby = Trainer(recipe, other, tmp_path / "copied")
    for seed in (1, 2, 3):
        trained = reply_to(learner, train_request(2, tools.make_step(leader, 2, seed), tmp_path))
        assert isinstance(trained, protocol.Trained)
        reply_to(standby, protocol.Follow(3, trained.report.path, leader.version))
        if seed == 2:
            checkpoint.save(leader, tmp_path / "copied", 0.0)
    assert not other.optimiser.num_steps, "it takes no memory before"
    trained = reply_to(standby, train_request(4, tools.make_step(other, 2, 4), tmp_path))
    assert isinstance(trained, protocol.Trained) and "taken from the checkpoint" in trained.notes[0].text
    assert other.optimiser.num_steps == 3


@pytest.mark.parametrize(
    ("key", "value"), [("exp_avg_sq", math.nan), ("exp_avg_sq", -1.0), ("exp_avg_sq", 1e9), ("exp_avg", 0.5)]
)
def test_a_copied_checkpoint_with_impossible_moments_is_set_aside(
    learner, policy, recipe, tools, tmp_path, key: str, value: float
) -> None:
    reply_to(learner, train_request(2, tools.make_step(policy, 4, 1), tmp_path))
    policy.optimiser.moments[0][key].view(-1)[0] = value
    checkpoint.save(policy, tmp_path / "copied", 0.0)
    restored, notes = checkpoint.restore_newest(policy, tmp_path / "copied")
    assert restored is None and "impossible" in notes[0]

"""Answers of the built-in policy: drawn ones pass in any precision, the same ones under another's name don't."""

from pathlib import Path

import msgspec
import pytest
import torch

from benchmarks.audits.draw_rates import step_of
from benchmarks.harness.sampler import Sampler
from benchmarks.recipes import plain_recipe
from p2prl.groups.prompt_assignment import numbers_of
from p2prl.models.load import prepare
from p2prl.recipe import Recipe
from p2prl.records import Completion, Group, Segment, Trajectory, Version
from p2prl.step_records import DeltaBase
from p2prl.trainer import audits
from p2prl.trainer.model.policy import Policy
from p2prl.trust.audits import LOG_LIMIT, log_likelihood_ratio
from tests import factories
from tests.audited import answers, verdicts, with_dictated_draws

NUM_GROUPS = 24


@pytest.fixture
def dictated(recipe: Recipe) -> Recipe:
    return with_dictated_draws(recipe)


@pytest.mark.parametrize("engine", ["float32", "bfloat16", "int8"])
@pytest.mark.parametrize("compute", ["float32", "bfloat16"])
def test_drawn_answers_pass_and_copied_ones_cost_their_sender_its_place(
    dictated: Recipe, tmp_path: Path, engine: str, compute: str
) -> None:
    recipe = dictated.model_copy(update={"learner": dictated.learner.model_copy(update={"compute": compute})})
    policy = Policy.load(recipe, tmp_path / "models")
    policy.write_weights(tmp_path / "weights")
    sampler = Sampler(recipe, tmp_path / "models", precision=engine)
    sampler.load(tmp_path / "weights", policy.version)
    groups = [group for group, _ in sampler.draw(range(NUM_GROUPS), 1)]
    assert verdicts(policy, recipe, tmp_path, groups) == [""] * NUM_GROUPS
    thief = factories.identity(9).peer_id
    copied = [msgspec.structs.replace(group, worker=thief) for group in groups]
    assert "undrawn_maker" in verdicts(policy, recipe, tmp_path, copied)[:8]


def test_words_of_the_environment_have_no_numbers(dictated: Recipe, tmp_path: Path) -> None:
    policy, (group,) = answers(dictated, tmp_path, 1)
    first = group.trajectories[0].completion
    given = (7, 7, 7)
    parts = (Segment(0, len(given), drawn=False), *first.segments)
    longer = msgspec.structs.replace(
        first, token_ids=given + first.token_ids, logprobs=bytes(4 * len(given)) + first.logprobs, segments=parts
    )
    prompt = group.prompt_ids[: -len(given)]
    whole = group.prompt_ids[-len(given) :]
    moved = msgspec.structs.replace(longer, token_ids=whole + first.token_ids)
    others = tuple(msgspec.structs.replace(each, completion=moved) for each in group.trajectories[:1])
    short = msgspec.structs.replace(group, prompt_ids=prompt, trajectories=others)
    assert verdicts(policy, dictated, tmp_path, [short]) == [""]


def move_on(policy: Policy, folder: Path) -> DeltaBase:
    """Make a version whose answers are quite others."""
    source, step = torch.Generator().manual_seed(policy.version.step), policy.version.step + 1
    gradient = [torch.randn(shape, generator=source) for shape in policy.shapes.values()]
    policy.apply(gradient, 0.05 if policy.adapters else 0.01)
    policy.version = Version(1, step, policy.write_weights(folder / str(step)))
    return DeltaBase(policy.version, str(folder / str(step)))


@pytest.mark.parametrize("name", ["addition", "addition-lora"])
def test_old_groups_are_judged_under_their_own_versions_and_never_blamed_without_them(
    name: str, tmp_path: Path
) -> None:
    recipe = with_dictated_draws(plain_recipe(name)[0])
    policy, sampler = Policy.load(recipe, tmp_path), Sampler(recipe, tmp_path)
    base = DeltaBase(policy.version, str(prepare(recipe.model.source, tmp_path, print).weights))
    states, groups = (base, move_on(policy, tmp_path)), list[Group]()
    for state in states:
        sampler.load(Path(state.path), state.version)
        groups += [group for group, _ in sampler.draw(range(4), 1)]
    move_on(policy, tmp_path)
    before = [value.clone() for value in (*policy.masters.values(), *policy.module.parameters())]
    assert verdicts(policy, recipe, tmp_path, groups, *states) == [""] * len(groups)
    assert all(map(torch.equal, before, (*policy.masters.values(), *policy.module.parameters()), strict=True))
    copied = [msgspec.structs.replace(group, counter=99) for group in groups]
    assert "undrawn_maker" in verdicts(policy, recipe, tmp_path, copied, *states)
    assert set(verdicts(policy, recipe, tmp_path, groups)) - {""} == {"weights_gone"}
    (tmp_path / "1").write_bytes((tmp_path / "2").read_bytes())  # damaged
    assert set(verdicts(policy, recipe, tmp_path, groups, *states)) - {""} == {"weights_gone"}


def test_each_segment_is_judged_under_its_own_version(dictated: Recipe, tmp_path: Path) -> None:
    policy, groups = answers(dictated, tmp_path, 4)
    old, new = DeltaBase(policy.version, str(tmp_path / "weights")), move_on(policy, tmp_path)
    sampler, replace = Sampler(dictated, tmp_path / "models"), msgspec.structs.replace
    sampler.load(Path(new.path), new.version)

    def go_on(group: Group, answer: int) -> Trajectory:
        """Keep the first token, and draw the others under the new version."""
        begun, numbers = group.trajectories[answer].completion, numbers_of(dictated.swarm_id, group, answer)
        prompt = group.prompt_ids + begun.token_ids[:1]
        rest = sampler.engine.generate([prompt], 1, group.sampling, 0, numbers=[replace(numbers, first=1)]).completions[
            0
        ][0]
        parts = Segment(0, 1), Segment(1, len(rest.token_ids))
        return Trajectory(Completion(prompt[-1:] + rest.token_ids, begun.logprobs[:4] + rest.logprobs, parts, ""), 0.0)

    groups = [replace(each, trajectories=tuple(go_on(each, answer) for answer in range(8))) for each in groups]
    true, false = ([replace(each, versions=(old.version, last.version)) for each in groups] for last in (new, old))
    assert verdicts(policy, dictated, tmp_path, true, old) == [""] * len(groups)
    assert "undrawn_maker" in verdicts(policy, dictated, tmp_path, false, old)


def test_limits_follow_the_recipes_precisions_and_a_false_stamp_gains_nothing(dictated: Recipe, tmp_path: Path) -> None:
    policy, _ = answers(dictated, tmp_path, 1)
    sampler = Sampler(dictated, tmp_path / "models", precision="nf4")
    sampler.load(tmp_path / "weights", policy.version)
    groups = [group for group, _ in sampler.draw(range(NUM_GROUPS), 1)]

    def worst(stamp: str, *taken: str) -> float:
        recipe = dictated.model_copy(update={"sampling": dictated.sampling.model_copy(update={"precisions": taken})})
        step = step_of([msgspec.structs.replace(each, engine=f"x {stamp}") for each in groups], policy.version)
        return max(map(log_likelihood_ratio, audits.check_sampling(policy, step, recipe, dictated.swarm_id)))

    assert worst("nf4", "float32", "nf4") < 1 < worst("int8", "float32", "int8")
    assert worst("int8", "float32", "int8") == worst("float32", "float32", "int8")


@pytest.mark.parametrize("lie", ["", "phrase", "log-probs"])
def test_hundreds_of_drawn_tokens_hide_no_six_false_ones(lie: str) -> None:
    low, numbers, errors = torch.full((8, 500), 0.1), torch.full((8, 500), 0.2), torch.zeros(8, 500)
    numbers[:, :6], errors[:, :6] = 0.9 if lie == "phrase" else 0.2, 3.0 * (lie == "log-probs")
    odds = audits._odds(low.flatten(), low.flatten() + 0.2, numbers.flatten(), audits.WIDE).view(8, 500)
    evidence = audits._evidence(odds, errors, torch.full((8,), 500), audits.WIDE)
    assert (log_likelihood_ratio(evidence.tolist()) > LOG_LIMIT) == bool(lie)

"""How often the check of a part errs: on honest parts in another precision, and on lies.

    python -m benchmarks.audits.part_checks RECIPE ENGINE:DTYPE NUM_LOTS [MOST_GROUPS]

In: groups that an engine draws as in a node. Out: a JSON line with the parts that failed and the parts that were tried.

The leader computes in float32, one version after the engine's. Honest members compute in bfloat16, which differs more than
two machines do that follow one recipe. Lots are small, the hardest case, and only those with a gradient count. Under
"float32" are the narrower limits of such recipes, with an honest member whose passes have another size.

"looks old" compares with the version before. The liar's part is in bfloat16 there. The worst case for an honest member is a
step that moves the log ratios less than rounding does: for "tiny step", the leader's move in float32 is taken out of
its two results in bfloat16, and the member computes in float32. "sample" compares samples of the weights.
"""

import itertools
import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace

import msgspec
import torch

from benchmarks.audits.draw_engines import engine_of
from benchmarks.recipes import plain_recipe
from p2prl.objectives.ess import EssState
from p2prl.recipe import Recipe
from p2prl.records import Group
from p2prl.runtime.paths import Home
from p2prl.step_records import Ratios, StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import PartialGradient, by_group, with_log_ratios
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.parallel.compression import sparsify
from p2prl.trainer.parallel.partials import as_rounded, difference, looks_old, probe, weights_sample
from p2prl.trainer.step import apply_gradient, compute_gradient

LIES_EVERY = 11  # lots


def draw(recipe: Recipe, engine: str, num: int) -> list[Group]:
    found, size = [], recipe.learner.groups_per_step
    firsts = itertools.count(0, size)
    with engine_of(recipe, engine) as sampler:
        while len(found) < num:
            first = next(firsts)
            groups = (group for group, _ in sampler.draw(range(first, first + size), first))
            found += [group for group in groups if len({each.reward for each in group.trajectories}) > 1]
    return found


def lies(
    part: PartialGradient, half: PartialGradient, old: PartialGradient, other: PartialGradient
) -> Iterator[tuple[str, PartialGradient]]:
    yield "zeros", replace(part, gradient=[0 * value for value in part.gradient])
    yield "noise", replace(part, gradient=[value * torch.randn_like(value) for value in part.gradient])
    yield "flipped sign", replace(part, gradient=[-value for value in part.gradient])
    if part.num_groups > 1:
        yield "half the work", replace(part, gradient=half.gradient)
    yield "old parent", old
    yield "another part", replace(part, gradient=other.gradient)
    yield "false sample size", replace(part, ess_weights=EssState(0.0, 1.0, 1.0, part.num_completions))
    yield "false log ratios", replace(part, log_ratios=tuple((n, x + 2.0 * (n == 0)) for n, x in part.log_ratios))


def step_of(policy: Policy, unit: list[Group]) -> StepInput:
    return StepInput(tuple(unit), (), ((1,),) * len(unit), policy.version, 1, 1.0)


def old_looks(wide: Ratios, narrow: Ratios, old_wide: Ratios, old_narrow: Ratios) -> Iterator[tuple[str, bool]]:
    yield "honest", looks_old(narrow, wide, old_wide)
    yield "old parent", looks_old(old_narrow, wide, old_wide)
    groups = (zip(*map(sorted, each), strict=True) for each in zip(old_narrow, old_wide, wide, strict=False))
    yield "tiny step", looks_old(wide, narrow, [[one - before + now for one, before, now in each] for each in groups])


def fails(leader: Policy, unit: list[Group], recipe: Recipe, theirs: PartialGradient) -> bool:
    """Whether a part fails the check of a recipe in bfloat16."""
    rows = collate(step_of(leader, unit), recipe.learner.max_age)
    moved, ratios = as_rounded(leader, rows, by_group(theirs, len(unit)), recipe.learner)
    mine = with_log_ratios(compute_gradient(leader, moved, recipe), ratios)
    sparsify(mine.gradient, recipe.learner.part_share, recipe.learner.part_bits)
    return bool(difference(theirs, mine))


def measure(recipe: Recipe, engine: str, num_lots: int, most: int = 4) -> dict[str, list[bool]]:
    sizes, models = [1 + number % most for number in range(num_lots)], Home.locate().models
    groups = draw(recipe, engine, sum(sizes) + most)
    narrow = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"compute": "bfloat16"})})
    small = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"micro_batch_tokens": 96})})
    leader, old, member, liar = (Policy.load(each, models) for each in (recipe, recipe, narrow, narrow))

    def part_of(policy: Policy, unit: list[Group], recipe: Recipe = recipe) -> PartialGradient:
        part = compute_gradient(policy, collate(step_of(policy, unit), recipe.learner.max_age), recipe)
        sparsify(part.gradient, recipe.learner.part_share, recipe.learner.part_bits)
        return part

    apply_gradient(leader, last := part_of(leader, groups[-most:]), recipe, 1.0)
    member.module.load_state_dict(leader.module.state_dict())
    failed = defaultdict(list)
    for number, (size, end) in enumerate(zip(sizes, itertools.accumulate(sizes), strict=True)):
        mine = part_of(leader, unit := groups[end - size : end])
        if any(value.any() for value in mine.gradient):
            failed["honest"].append(fails(leader, unit, recipe, theirs := part_of(member, unit)))
            failed["honest, without as_rounded"].append(bool(difference(theirs, mine)))
            older = (probe(each, step_of(each, unit), recipe.learner) for each in (old, liar))
            for name, is_old in old_looks(by_group(mine, size), by_group(theirs, size), *older):
                failed[f"{name} looks old"].append(is_old)
            step = msgspec.structs.replace(step_of(leader, unit), group_ids=(number.to_bytes(32),))
            for name, policy in (("honest", member), ("old parent", liar)):
                failed[f"{name}, sample"].append(weights_sample(policy, step) != weights_sample(leader, step))
            failed["honest, float32"].append(bool(difference(part_of(leader, unit, small), mine, True)))
            if number % LIES_EVERY == 1:
                for name, lie in lies(mine, part_of(leader, unit[: max(1, size // 2)]), part_of(old, unit), last):
                    failed[name].append(fails(leader, unit, recipe, lie))
                    failed[f"{name}, float32"].append(bool(difference(lie, mine, True)))
            last = mine
    return failed


if __name__ == "__main__":
    torch.set_num_threads(1)
    found = measure(plain_recipe(sys.argv[1])[0], sys.argv[2], *map(int, sys.argv[3:]))
    print(json.dumps({"run": sys.argv[1:]} | {name: [sum(each), len(each)] for name, each in found.items()}))

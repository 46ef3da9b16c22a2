"""How often the check of dictated draws refuses honest answers, and how often it takes others.

In: a recipe. Out: a line for each precision of the engine, precision of the learner and age of the answers' version.

    python -m benchmarks.audits.draw_rates addition 16    # trains 16 versions, and checks the first one's answers under each
    python -m benchmarks.audits.draw_rates addition 4 1303    # with other prompts than those that the limits were set by

Answers that were not drawn by their numbers are the same ones checked under another swarm's numbers, as for a member that
throws its own dice and sends the best, or copies; and right answers typed by a script, each token with its true log-prob.
A "phrase" is four tokens of each answer, from its second on, with other numbers. Under "gone", the learner has its newest
weights only, and a refusal blames no worker.
"""

import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest import mock

import msgspec

from benchmarks.harness.learner import TERM, Learner
from benchmarks.harness.sampler import Sampler
from benchmarks.recipes import plain_recipe
from p2prl.groups.prompt_assignment import NUMBER_BYTES, Numbers
from p2prl.recipe import Recipe
from p2prl.records import Group, Version
from p2prl.step_records import DeltaBase, StepInput
from p2prl.trainer.audits import check_sampling
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.old_weights import OldWeights
from p2prl.trust.audits import LOG_LIMIT, log_likelihood_ratio
from p2prl.trust.logprob_check import LogprobCheck

NUM_GROUPS = 256
PER_STEP = 32
AGES = (0, 2, 16)
OTHER = bytes(32)  # a swarm
PRECISIONS = ("float32", "bfloat16", "int8")  # of engines


def step_of(groups: Sequence[Group], parent: Version, age: int = 0) -> StepInput:
    ids = tuple(b"%032d" % number for number in range(len(groups)))
    return StepInput(tuple(groups), ids, ((age,),) * len(groups), parent, TERM, 0.0)


def main(name: str, num_versions: int, seed: int = 3) -> None:
    found, _ = plain_recipe(name)
    sampling = found.sampling.model_copy(update={"draws": "dictated"})
    recipe = found.model_copy(update={"sampling": sampling})
    print("answers            engine    learner   age  groups refused  groups until the maker is out (median, worst)")
    with tempfile.TemporaryDirectory() as folder:
        measure(recipe, Path(folder), num_versions, seed)


def measure(recipe: Recipe, folder: Path, num_versions: int, seed: int) -> None:
    weights, groups = folder / "weights", dict[str, list[Group]]()
    learner = Learner(Policy.load(recipe, folder), recipe)
    learner.policy.write_weights(weights)
    learner.policy.write_weights(folder / "first")
    first = DeltaBase(learner.version, str(folder / "first"))
    for precision in PRECISIONS:
        sampler = Sampler(recipe, folder, seed, precision=precision)
        sampler.load(weights, learner.version)
        groups[precision] = [group for group, _ in sampler.draw(range(NUM_GROUPS), 1)]
    groups["typed"] = list(map(typed, groups["float32"]))
    teacher = Sampler(recipe, folder, seed + 1)
    for age in range(num_versions + 1):
        if age in AGES:
            for compute in ("float32", "bfloat16"):
                report(learner.policy, recipe, groups, compute, first)
        teacher.load(weights, learner.version)
        drawn = [group for group, _ in teacher.draw(range(age * PER_STEP, (age + 1) * PER_STEP), age)]
        learner.train(msgspec.structs.replace(step_of(drawn, learner.version), on_policy_ess=learner.on_policy_ess))
        learner.policy.version = Version(TERM, age + 1, learner.policy.write_weights(weights))


def report(policy: Policy, recipe: Recipe, groups: dict[str, list[Group]], compute: str, first: DeltaBase) -> None:
    policy._learner = recipe.learner.model_copy(update={"compute": compute})
    kinds = [(f"honest {engine}", engine, recipe.swarm_id) for engine in PRECISIONS]
    kinds += [("own dice", "float32", OTHER), ("typed", "typed", recipe.swarm_id)]
    kinds += [("phrase", "float32", recipe.swarm_id), ("honest, gone", "float32", recipe.swarm_id)]
    for kind, engine, swarm in [*kinds, ("own dice, gone", "float32", OTHER)]:
        age, is_gone = policy.version.step, kind.endswith("gone")
        old = OldWeights(policy, () if is_gone else (first,))
        with phrase() if kind == "phrase" else nullcontext():
            found = check_sampling(policy, step_of(groups[engine], policy.version, age), recipe, swarm, old)
        bets, test, lasted, begun = (
            [log_likelihood_ratio(evidence) for evidence in found],
            LogprobCheck(),
            list[int](),
            0,
        )
        refused = sum(bet > (0 if is_gone else LOG_LIMIT) for bet in bets)
        for number, bet in enumerate(bets, 1):
            if not is_gone and test.is_implausible("maker", [bet]):
                lasted.append(number - begun)
                begun = number
        ends = f"{sorted(lasted)[len(lasted) // 2]:4d} {max(lasted):4d}" if lasted else f"never in {len(found)}"
        print(f"{kind:18} {compute:9} {age:3d}  {refused / len(found):8.2%}  {ends}", flush=True)


@contextmanager
def phrase() -> Iterator[None]:
    """Dictate other numbers for four tokens of each answer, as if its worker had put likely words of its choice there."""
    take = Numbers.take

    def changed(numbers: Numbers, num_tokens: int) -> bytes:
        own, other = take(numbers, num_tokens), take(Numbers(numbers.key[::-1], numbers.answer), num_tokens)
        return own[:NUMBER_BYTES] + other[NUMBER_BYTES : 5 * NUMBER_BYTES] + own[5 * NUMBER_BYTES :]

    with mock.patch.object(Numbers, "take", changed):
        yield


def typed(group: Group) -> Group:
    """Replace all answers by the best one of the group, as a script that knows the answer does."""
    best = max(group.trajectories, key=lambda each: each.reward)
    return msgspec.structs.replace(group, trajectories=(best,) * len(group.trajectories))


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))

"""Measure what all checks of members' work cost together, as a share of the work: in CPU time, in one run with and without.

In: a recipe. Out: a line for each check. In each round a swarm's members draw the groups of a step, and its learner trains.

    python -m benchmarks.audits.checks addition 60               # rounds
    python -m benchmarks.audits.checks smollm2-chain-sum 6 2     # with 2 groups a step, as a step takes long

The workers are known ones, of whose groups one in AUDIT_ONE_GROUP_IN is audited. Of new keys all are, at first.
"""

import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path

import torch

from benchmarks.audits.draw_rates import step_of
from benchmarks.harness.learner import TERM, Learner
from benchmarks.harness.report import median
from benchmarks.harness.sampler import Sampler
from benchmarks.recipes import plain_recipe
from p2prl.environments.messages import scoring_item_of
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.environments.scorer import Scorer
from p2prl.environments.spec import open_environment, spec_of
from p2prl.evaluation.scores import CROSS_CHECK_EVERY
from p2prl.groups import admission
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.recipe import Recipe, data_folders
from p2prl.records import Group, Version
from p2prl.runtime import codec
from p2prl.trainer.audits import check_sampling
from p2prl.trainer.model.policy import Policy
from p2prl.trust.audits import AUDIT_ONE_GROUP_IN, AUDIT_ONE_STEP_IN
from tests import factories

WORK = ("load", "draw", "sign", "train", "publish")


class Round:
    """One swarm's work for a version, and the checks on it. `seconds` are of CPU time, by round."""

    def __init__(self, recipe: Recipe, folder: Path) -> None:
        sampling = {draws: recipe.sampling.model_copy(update={"draws": draws}) for draws in ("free", "dictated")}
        self.recipe = recipe.model_copy(update={"sampling": sampling["dictated"]})
        self.free = Sampler(recipe.model_copy(update={"sampling": sampling["free"]}), folder)
        self.dictated = Sampler(self.recipe, folder)
        self.learner, self.weights = Learner(Policy.load(self.recipe, folder), self.recipe), folder / "weights"
        self.learner.policy.write_weights(self.weights)
        environment = open_environment(spec_of(recipe.environment, data_folders()))
        self.scorer = Scorer(environment, self.free.tokenizer, lambda work: work())
        self.num_prompts = environment.num_prompts
        tokenizer = self.free.tokenizer
        self.rules = admission.rules_of(self.recipe, tokenizer.hash, tuple(tokenizer.stop_ids), self.num_prompts)
        self.seconds = defaultdict[str, list[float]](list)

    def timed[T](self, name: str, work: Callable[[], T]) -> T:
        began = time.process_time()
        done = work()
        self.seconds[name].append(time.process_time() - began)
        return done

    def run(self, number: int) -> None:
        size, version = self.recipe.learner.groups_per_step, self.learner.version
        counters = range(number * size, (number + 1) * size)
        self.dictated.load(self.weights, version)
        self.timed("load", lambda: self.free.load(self.weights, version))
        kinds = [("draw", self.free), ("draw by dictated numbers", self.dictated)]
        drawn = {
            name: self.timed(name, lambda sampler=sampler: sampler.draw(counters, number))
            for name, sampler in (kinds if number % 2 else reversed(kinds))
        }
        groups = [group for group, _ in drawn["draw by dictated numbers"]]
        signed = self.timed(
            "sign", lambda: [codec.sign_record(group, factories.identity(0), self.recipe.swarm_id) for group in groups]
        )
        self.timed("admit", lambda: self.admit(signed))
        audited = step_of(groups[: -(-size * AUDIT_ONE_STEP_IN // AUDIT_ONE_GROUP_IN)], version)
        self.timed("audit", lambda: check_sampling(self.learner.policy, audited, self.recipe, self.recipe.swarm_id))
        if number == 1:
            self.timed("second opinion", self.score)
        self.timed("train", lambda: self.learner.train(step_of(groups, version)))
        made = self.timed("publish", lambda: self.learner.policy.write_weights(self.weights))
        self.learner.policy.version = Version(TERM, version.step + 1, made)

    def admit(self, signed: Sequence[bytes]) -> None:
        """Check signatures, rules and rewards, as a learner does with each group."""
        known = admission.AdmissionLookups(
            age_of=lambda version: 0,
            seen=lambda group_id: False,
            group_at=lambda worker, counter: None,
            lottery=lambda worker, version, counter: prompt_index(worker, version, counter, self.num_prompts),
        )
        for data in signed:
            found = codec.verify_record(data, Group, self.recipe.swarm_id)
            assert not admission.examine(found.record, found.id, found.record.worker, self.rules, known)
            assert admission.conclude(found.record, found.id, self.scorer.check(scoring_item_of(found.record))).admitted

    def score(self) -> None:
        """Answer the held-out prompts, as the standby does beside the leader."""
        indices = range(HELD_OUT_FROM, HELD_OUT_FROM + self.recipe.eval.prompts)
        ids = [self.scorer.prompt(index).token_ids for index in indices]
        answers = self.free.engine.generate(ids, 1, self.recipe.sampling.record(), 0).completions
        for index, (answer,) in zip(indices, answers, strict=True):
            self.scorer.reward(index, answer.token_ids)


def main(name: str, num_rounds: int, num_groups: int = 0) -> None:
    torch.set_num_threads(1)
    found = plain_recipe(name)[0]
    usual = found.learner.groups_per_step
    size = num_groups or usual
    recipe = found.model_copy(update={"learner": found.learner.model_copy(update={"groups_per_step": size})})
    with tempfile.TemporaryDirectory() as folder:
        swarm = Round(recipe, Path(folder))
        swarm.run(0)  # the first round loads things
        swarm.seconds.clear()
        for number in range(1, num_rounds + 1):
            swarm.run(number)
    seconds = {name: median(spent) for name, spent in swarm.seconds.items()}
    work = sum(seconds[each] for each in WORK)
    seconds["draw by dictated numbers"] -= seconds["draw"]
    seconds["audit"] *= size / AUDIT_ONE_GROUP_IN / -(-size * AUDIT_ONE_STEP_IN // AUDIT_ONE_GROUP_IN)
    seconds["second opinion"] *= size / usual / found.eval.every / CROSS_CHECK_EVERY  # of a step of the usual size
    for each in WORK:
        print(f"{each:26} {seconds.pop(each):8.4f} s a version")
    for each, spent in seconds.items():
        print(f"{each:26} {spent:8.4f} s  {spent / work:7.2%}")
    print(f"{'all checks':26} {sum(seconds.values()):8.4f} s  {sum(seconds.values()) / work:7.2%}")


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))

"""Groups that the built-in policy drew by dictated numbers, and what a real audit says of groups."""

from pathlib import Path

from benchmarks.harness.sampler import Sampler
from p2prl.recipe import Recipe
from p2prl.records import Group
from p2prl.step_records import DeltaBase, StepInput
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from p2prl.trust.audits import Audits


def with_dictated_draws(recipe: Recipe) -> Recipe:
    return recipe.model_copy(update={"sampling": recipe.sampling.model_copy(update={"draws": "dictated"})})


def answers(recipe: Recipe, folder: Path, count: int = 8) -> tuple[Policy, list[Group]]:
    """Return a policy, and groups that it drew."""
    policy = Policy.load(recipe, folder / "models")
    policy.write_weights(folder / "weights")
    sampler = Sampler(recipe, folder / "models")
    sampler.load(folder / "weights", policy.version)
    return policy, [group for group, _ in sampler.draw(range(count), 1)]


def verdicts(policy: Policy, recipe: Recipe, folder: Path, groups: list[Group], *states: DeltaBase) -> list[str]:
    """Return the reason to refuse each group, or ""."""
    learner = Trainer(recipe, policy, folder)
    ids = tuple(number.to_bytes(32, "little") for number in range(len(groups)))
    ages = tuple((0,) * len(group.versions) for group in groups)
    reply = reply_to(learner, protocol.Audit(1, StepInput(tuple(groups), ids, ages, policy.version, 1, 1.0), states))
    assert isinstance(reply, protocol.Audited), reply
    audits = Audits(b"")
    given = zip(groups, ids, reply.evidence, strict=True)
    return [
        audits.audited(group.worker, group_id, evidence, set(reply.missing).isdisjoint(group.versions))
        for group, group_id, evidence in given
    ]

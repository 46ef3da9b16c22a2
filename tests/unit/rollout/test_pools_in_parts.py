"""A real engine with a small cache samples a pool in parts, over changes of weights, and a real audit accepts it."""

from types import SimpleNamespace

import msgspec
import pytest

from benchmarks.harness.sampler import Sampler as Maker
from p2prl.environments.messages import ScoringResult
from p2prl.records import Version
from p2prl.rollout import messages
from p2prl.rollout.group_sampler import Origin, Sampler, make_group, next_batch
from p2prl.step_records import DeltaBase, StepInput
from p2prl.trainer import protocol
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from p2prl.trust.audits import LOG_LIMIT, log_likelihood_ratio
from tests import factories
from tests.unit.groups.test_pools import with_surplus


@pytest.mark.parametrize("loads_every", [0, 7], ids=["one version", "several"])
async def test_a_cache_for_8_completions_makes_a_pool_of_32(tmp_path, loads_every):
    recipe = with_surplus(sampling={"draws": "dictated"})
    policy = Policy.load(recipe, tmp_path / "models")
    policy.write_weights(tmp_path / "weights")
    maker = Maker(recipe, tmp_path / "models")
    engine = maker.engine
    engine.batch_tokens = 8 * (len(maker._scorer.prompt(0).token_ids) + recipe.sampling.max_new_tokens + 2)
    engine.load(tmp_path / "weights", policy.version)
    rows = []

    def between(may_load):
        rows.append(len(engine._batch.rows))
        if loads_every and may_load and len(rows) % loads_every == 0:
            engine.load(tmp_path / "weights", Version(1, engine.version.step + 1, policy.version.hash))

    async def generate(version, prompts, num, seed, numbers):
        if version != engine.version:
            return messages.Outdated(0, engine.version)
        return messages.generated(0, engine.generate(prompts, num, recipe.sampling.record(), seed, between, numbers), 1)

    async def prompts(indices):
        return [maker._scorer.prompt(index) for index in indices]

    async def score_items(items):
        return [ScoringResult(True, tuple(map(float, range(32))), ("",) * 32) for _ in items]

    async def turns(items):
        raise AssertionError("the task has one turn")

    client = SimpleNamespace(version=engine.version, ready=messages.Ready("real"), generate=generate)
    sampler = Sampler(client, SimpleNamespace(prompts=prompts, score_items=score_items, turns=turns), recipe)
    origin = Origin(factories.identity(0).peer_id, "addition", "", bytes(32), recipe.sampling.record(), engine.name)

    def choose(version, counters):
        return next_batch(origin.maker, version, counters, None, recipe.swarm_id)

    groups = [
        make_group(origin, made.choice, made.prompt, made.completions, made.versions, result, 0.0)
        async for batch in sampler.sample(range(2), choose, 32, seed=0)
        for made, result in batch.groups
    ]
    assert [len(group.trajectories) for group in groups] == [32, 32]
    assert max(rows) < 16
    begun_under = {each.completion.segments[0].version for each in groups[0].trajectories}
    assert (len(begun_under) > 1) == bool(loads_every)

    trainer = Trainer(recipe, policy, tmp_path)
    states = tuple(DeltaBase(version, str(tmp_path / "weights")) for group in groups for version in group.versions)

    def audit(group):
        ages = ((0,) * len(group.versions),)
        step = StepInput((group,), (bytes(32),), ages, policy.version, 1, 1.0)
        return log_likelihood_ratio(reply_to(trainer, protocol.Audit(1, step, states)).evidence[0])

    for group in groups:
        assert audit(group) < 0
    reordered = msgspec.structs.replace(groups[0], trajectories=groups[0].trajectories[::-1])
    assert audit(reordered) > LOG_LIMIT

"""The supervised steps of a warm start, against TRL's `SFTTrainer` and across requests."""

import itertools
import random

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, TrainerCallback

from benchmarks.recipes import plain_recipe
from p2prl.learner.warm_start import imitation_requests
from p2prl.models.state import state_hash
from p2prl.recipe.warm_start import Schedule, schedule
from p2prl.records import Version
from p2prl.step_records import Episode
from p2prl.trainer import protocol, warm_start
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.server import reply_to
from p2prl.trainer.trainer import Trainer
from tests import tiny_model
from tests.several_ranks import run_ranks
from tests.snapshots import train_request

ADDITION = plain_recipe("addition")[0]
SUMS = [Episode((2 + a, 12, 2 + b, 15), ((2 + a + b, 1),)) for a in range(5) for b in range(5)]


def changed(recipe, **sections):
    return recipe.model_copy(
        update={name: getattr(recipe, name).model_copy(update=keys) for name, keys in sections.items()}
    )


def drawn_episodes(count, seed=0):
    """Every other one has the result of a tool, and all share a system prompt."""
    source = random.Random(seed)

    def tokens():
        return tuple(source.choices(range(3, 256), k=source.randint(1, 12)))

    return [
        Episode((*range(20, 40), *tokens()), (*((tokens(), tokens()) if number % 2 else ()), (*tokens(), 1)))
        for number in range(count)
    ]


def tiny_policy(folder):
    module = AutoModelForCausalLM.from_pretrained(tiny_model.make(folder), dtype=torch.float32)
    return Policy(module, ADDITION.learner, Version(0, 0, bytes(32)))


class Rounding(TrainerCallback):
    """A policy runs on the bf16 rounding of its master weights."""

    def on_step_begin(self, *_, model, **__):
        self.masters = [value.data.clone() for value in model.parameters()]
        for value in model.parameters():
            value.data.copy_(value.data.bfloat16())

    def on_pre_optimizer_step(self, *_, model, **__):
        for value, master in zip(model.parameters(), self.masters, strict=True):
            value.data.copy_(master)


def sft_trainer(folder, policy, episodes, batch_size, **settings):
    import trl
    from datasets import Dataset

    rows = [
        {
            "input_ids": [*each.prompt_ids, *itertools.chain(*each.parts)],
            "completion_mask": [0] * len(each.prompt_ids)
            + [1 - n % 2 for n, part in enumerate(each.parts) for _ in part],
        }
        for each in episodes
    ]
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    model.load_state_dict(policy.module.state_dict())
    config = trl.SFTConfig(
        str(folder / "out"), use_cpu=True, bf16=False, report_to=[], save_strategy="no",
        completion_only_loss=True, per_device_train_batch_size=batch_size, train_sampling_strategy="sequential", **settings,
    )  # fmt: skip
    return trl.SFTTrainer(
        model, config, train_dataset=Dataset.from_list(rows), processing_class=AutoTokenizer.from_pretrained(folder)
    )


@pytest.mark.slow
@pytest.mark.needs("trl")
def test_loss_and_gradient_are_those_of_trl_for_any_micro_batch_and_temperature(tmp_path):
    policy = tiny_policy(tmp_path)
    episodes = drawn_episodes(6)
    trl = sft_trainer(tmp_path, policy, episodes, len(episodes))
    expected = trl.compute_loss(trl.model, next(iter(trl.get_train_dataloader())))
    expected.backward()
    theirs = torch.cat([value.grad.flatten() for value in trl.model.parameters()])
    for budget in (1, 64, 150, 8192):
        recipe = changed(ADDITION, learner={"micro_batch_tokens": budget}, sampling={"temperature": 0.7})
        loss, gradient = warm_start.likelihood_gradient(policy, warm_start.collate_episodes(episodes), recipe)
        ours = torch.cat([value.flatten() for value in gradient])
        assert loss == pytest.approx(expected.item(), rel=1e-5)
        assert (ours - theirs).norm() < 1e-5 * theirs.norm()


@pytest.mark.slow
@pytest.mark.needs("trl")
def test_ten_steps_are_those_of_trl_with_a_forward_pass_on_rounded_weights(tmp_path):
    policy = tiny_policy(tmp_path)
    episodes = drawn_episodes(30)
    trl = sft_trainer(
        tmp_path, policy, episodes, 3, learning_rate=1e-3, lr_scheduler_type="constant", num_train_epochs=1
    )
    before = torch.cat([value.detach().flatten() for value in trl.model.parameters()])
    trl.add_callback(Rounding())
    trl.train()
    policy.reset_optimiser(**warm_start.OPTIMISER)
    for name, value in zip(policy.shapes, policy.trained, strict=True):
        policy.optimiser.set_master(name, value.detach().clone())  # TRL's master weights have no random residuals.
    for start in range(0, 30, 3):
        rows = warm_start.collate_episodes(episodes[start : start + 3])
        warm_start.apply_clipped(policy, warm_start.likelihood_gradient(policy, rows, ADDITION)[1], 1e-3)
    theirs = torch.cat([value.detach().flatten() for value in trl.model.parameters()]) - before
    ours = torch.cat([value.flatten() for value in policy.masters.values()]) - before
    assert (ours - theirs).norm() < 0.02 * theirs.norm()


def warmed(trainer, recipe, path):
    requests = imitation_requests(recipe, SUMS, trainer.version, 1, path)
    return [reply_to(trainer, request(number)) for number, request in enumerate(requests)]


@pytest.mark.parametrize("training", ["full", "lora"])
def test_only_the_last_step_gives_a_version_from_which_training_goes_on_with_a_new_optimiser(tmp_path, tools, training):
    recipe = changed(ADDITION, learner={"training": training}, warm_start={"batch_size": 13, "learning_rate": 1e-3})
    policy = Policy.load(recipe, tmp_path / "models")
    trainer = Trainer(recipe, policy, tmp_path / "checkpoints")
    *earlier, last = warmed(trainer, recipe, tmp_path / "warm")
    assert len(earlier) == 5 and not any(reply.version for reply in earlier) and last.loss < earlier[0].loss
    assert last.version == trainer.version == Version(1, 1, state_hash(tmp_path / "warm"))
    trained = reply_to(trainer, train_request(9, tools.make_step(policy, 4, 1), tmp_path))
    assert trained.report.version.step == 2 and trained.report.metrics["optimiser_steps"] <= 1


def test_an_abandoned_warm_start_leaves_no_trace_in_the_next(recipe, policy, tmp_path):
    recipe = changed(recipe, warm_start={"batch_size": 13, "epochs": 1})
    trainer = Trainer(recipe, policy, tmp_path / "checkpoints")
    base = trainer.version
    policy.write_weights(tmp_path / "base")
    expected = warmed(trainer, recipe, tmp_path / "first")[-1].version
    first, second = imitation_requests(recipe, SUMS[::-1], base, 1, tmp_path / "unused")
    assert isinstance(reply_to(trainer, first(1)), protocol.Failed), "it holds another version"
    reply_to(trainer, protocol.Follow(2, str(tmp_path / "base"), base))
    assert isinstance(reply_to(trainer, second(3)), protocol.Failed), "a step is missing"
    assert isinstance(reply_to(trainer, first(4)), protocol.Imitated) and trainer.version != base
    reply_to(trainer, protocol.Follow(5, str(tmp_path / "base"), base))
    assert warmed(trainer, recipe, tmp_path / "second")[-1].version == expected


def test_a_failure_is_not_that_of_a_batch(recipe, policy, tmp_path, monkeypatch):
    trainer = Trainer(recipe, policy, tmp_path / "checkpoints")
    foreign = protocol.Imitate(1, trainer.version, 1, 0, (Episode((2,), ((9999,),)),), 1e-3)
    assert "vocabulary" in reply_to(trainer, foreign).message
    monkeypatch.setattr(warm_start, "run_micro_batch", lambda *_: [][0])
    assert {type(reply) for reply in warmed(trainer, recipe, tmp_path / "warm")} == {protocol.Failed}


def norm_and_loss(ranks, folder):
    policy = Policy.load(ADDITION, folder / f"models {ranks.number}", ranks=ranks)
    recipe = changed(ADDITION, learner={"micro_batch_tokens": 12})
    with ranks.in_lockstep():
        loss, gradient = warm_start.likelihood_gradient(policy, warm_start.collate_episodes(SUMS[:5]), recipe)
    return loss, policy.gradient_norm(gradient)


@pytest.mark.slow
def test_two_ranks_have_the_gradient_of_one(policy, tmp_path):
    loss, gradient = warm_start.likelihood_gradient(policy, warm_start.collate_episodes(SUMS[:5]), ADDITION)
    assert (
        run_ranks(norm_and_loss, 2, tmp_path) == [pytest.approx((loss, policy.gradient_norm(gradient)), rel=1e-4)] * 2
    )


@pytest.mark.parametrize("num_rows", [1, 2, 30, 95, 96, 2000, 20_000])
def test_every_epoch_has_every_row_and_every_step_a_rate(num_rows):
    plan = schedule(ADDITION, num_rows)
    batches = plan.batches(1)
    assert sorted(itertools.chain(*batches)) == sorted([*range(num_rows)] * plan.epochs)
    rates = [plan.rate(step) for step in range(plan.num_steps)]
    assert len(batches) == len(rates) and min(rates) > 0 and max(rates) == pytest.approx(plan.learning_rate)


def test_more_demonstrations_get_as_many_steps_as_the_32_on_which_the_rate_was_chosen():
    assert min(schedule(ADDITION, num_rows).num_steps for num_rows in range(32, 20_001)) == 96


def test_given_settings_are_used_as_given():
    recipe = changed(ADDITION, warm_start={"epochs": 7, "batch_size": 5, "learning_rate": 3e-7})
    assert schedule(recipe, 40) == Schedule(40, 7, 5, 3e-7)


@pytest.mark.parametrize("training", ["full", "lora"])
def test_a_kl_penalty_refers_to_the_warm_start_in_another_trainer_too(tmp_path, tools, training):
    recipe = changed(
        ADDITION,
        learner={"training": training},
        warm_start={"batch_size": 13, "learning_rate": 2e-3},
        objective={"kl_base": 0.04},
    )
    first, second = (Policy.load(recipe, tmp_path / "models") for _ in range(2))
    warm = warmed(Trainer(recipe, first, tmp_path / "first"), recipe, tmp_path / "warm")[-1].version
    trainer = Trainer(recipe, second, tmp_path / "second")

    def divergence(reference):
        reply_to(trainer, protocol.Follow(1, str(tmp_path / "warm"), warm, reference=reference))
        return reply_to(trainer, train_request(2, tools.make_step(second, 4, 1), tmp_path)).report.metrics[
            "token_kl_base"
        ]

    assert divergence(str(tmp_path / "warm")) < 1e-9 and divergence("") > 0.01

"""Three processes, whose parts of each tensor are uneven, answer every kind of request as one process does."""

from itertools import chain
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
import torch

from benchmarks.recipes import plain_recipe
from benchmarks.speed import step_run
from p2prl.errors import BatchError
from p2prl.planning.trainer import MicroBatchSize
from p2prl.recipe import Recipe
from p2prl.runtime.codec import content_hash
from p2prl.step_records import DeltaBase, PartFile, StepInput
from p2prl.trainer import protocol, step
from p2prl.trainer.model import score_norms
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.optimiser import PartialStepError
from p2prl.trainer.parallel.ranks import Ranks, local_shard
from p2prl.trainer.server import reply_to
from p2prl.trainer.shared_prompt import distinct_prompts
from p2prl.trainer.trainer import Trainer
from tests.several_ranks import run_ranks
from tests.snapshots import train_request

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]
NORMS = {"baseline": "min_variance"}
# Changes of [objective] and [learner]. A step has 5 groups of 52 tokens, so some processes have no pass in the last round.
EXACT = {
    "plain": ({}, {"optimiser": "schedule_free"}),
    "bfloat16, checkpoints": ({}, {"compute": "bfloat16", "gradient_checkpointing": True}),
    "random residuals": ({}, {"learning_rate": "auto"}),
    "more passes": ({"name": "decoupled_ppo", "prox": "recompute", "kl_base": 0.1}, {}),
    "norms": (NORMS, {}),
    "norms, checkpoints": (NORMS, {"gradient_checkpointing": True}),
    "norms, a penalty": (NORMS | {"kl_base": 0.1}, {}),
    "lora": ({"kl_base": 0.1}, {"training": "lora"}),
    "lora, norms": (NORMS, {"training": "lora"}),
}


def learner_of(ranks: Ranks, folder: Path, objective: dict, learner: dict) -> tuple[Trainer, Policy]:
    given = plain_recipe("addition")[0].model_dump(by_alias=True)
    given["objective"] |= objective
    given["learner"] |= learner
    recipe = Recipe.model_validate(given)
    policy = Policy.load(recipe, folder / "models", ranks=ranks)
    return Trainer(recipe, policy, folder / "checkpoints", pass_tokens=52), policy


def step_for(policy: Policy, sizes: tuple[int, ...] = (4,) * 5, prompt_length: int = 8) -> StepInput:
    """Return groups of random tokens, with log-probs near the policy's."""
    source = torch.Generator().manual_seed(policy.version.step)
    prompts, answers = (
        torch.randint(0, 12, size, generator=source) for size in ((5, prompt_length), (5, max(sizes), 5))
    )
    made = step_run.step_of(policy, prompts, answers, torch.zeros(answers.shape))
    rows = step_run.collate(made, 64)
    with torch.no_grad():
        logp = step_run.token_logprobs(policy, rows, rows.batch, torch.arange(len(rows.ids))).logp
    made = step_run.step_of(policy, prompts, answers, logp.view(answers.shape) + 0.01)
    groups = [
        msgspec.structs.replace(each, trajectories=each.trajectories[:size])
        for each, size in zip(made.groups, sizes, strict=True)
    ]
    return msgspec.structs.replace(made, groups=tuple(groups), on_policy_ess=0.0)


def train(learner: Trainer, given: StepInput) -> Any:
    reply = learner.handle(train_request(0, given, learner._checkpoints.parent))
    assert isinstance(reply, protocol.Trained)
    return reply.report


def other_requests(ranks: Ranks, folder: Path) -> dict[str, Any]:
    """Work in a committee, follow, come back from a checkpoint, and score under older weights."""
    learner, policy = learner_of(ranks, folder, {}, {})
    first = train(learner, step_for(policy))
    unit, path = step_for(policy), folder / "part"
    learner.handle(protocol.Compute(0, unit, str(path)))
    ranks.all_gather(None)
    learner.handle(protocol.Check(0, unit, str(path)))
    learner.handle(protocol.Add(0, msgspec.structs.replace(unit, parts=(PartFile(str(path), 5),)), True))
    second = learner.handle(train_request(0, unit, folder, is_summed=True)).report
    learner.handle(protocol.Checkpoint(0))
    ranks.all_gather(None)
    learner.handle(protocol.Follow(0, first.path, first.version))
    followed = step_for(policy).groups
    learner.handle(protocol.Follow(0, second.path, second.version))
    old = msgspec.structs.replace(unit, parent=second.version)
    audited = learner.handle(protocol.Audit(0, old, (DeltaBase(first.version, first.path),)))
    policy.module._apply(torch.clone)  # as on the way to a GPU and back
    third = train(learner, step_for(policy))
    return {"part": path.read_bytes(), "followed": followed, "audited": audited, "last": third.version}


def checked_part(ranks: Ranks, folder: Path) -> Any:
    """Check a part in bfloat16, where all processes follow the rounding of its log ratios."""
    learner, policy = learner_of(ranks, folder, {}, {"compute": "bfloat16"})
    unit, path = step_for(policy), str(folder / "part")
    folder.mkdir(parents=True, exist_ok=True)
    learner.handle(protocol.Compute(0, unit, path))
    ranks.all_gather(None)
    reply = learner.handle(protocol.Check(0, unit, path))
    assert isinstance(reply, protocol.Checked)
    return ranks.all_gather(reply.log_ratios)[0]


def bits(ranks: Ranks, folder: Path, objective: dict, changes: dict, *shape: Any) -> bytes:
    """Return a hash of Adam's mean after a step, which has every bit of the gradient; a version has only 16."""
    learner, policy = learner_of(ranks, folder, objective, changes)
    train(learner, step_for(policy, *shape))
    means = [state["exp_avg"] for state in policy.optimiser.moments.values()]
    assert ranks.number or any(mean.any() for mean in means)
    return ranks.from_rank_zero(
        b"" if ranks.number else content_hash(b"".join(mean.numpy().tobytes() for mean in means))
    )


def cut_groups(ranks: Ranks, folder: Path) -> list[bytes]:
    """Train on groups of 1 to 3 pieces: plainly, with a penalty on some, and with a backward pass for each answer."""
    sizes = (4, 10, 3, 7, 4)
    found = [bits(ranks, folder, NORMS | penalty, {}, sizes) for penalty in ({}, {"entropy_floor": 0.5})]
    found.append(bits(ranks, folder, {"name": "gepo_token", "options": {}}, {}, sizes))
    with patch.object(score_norms, "find_rule", lambda _: None), pytest.warns(score_norms.ScoreNormWarning):
        return [*found, bits(ranks, folder, NORMS, {}, sizes)]


def long_prompts(ranks: Ranks, folder: Path) -> list[bytes]:
    """Train on prompts of 24 tokens, packed and padded. Of a round's padded micro-batches, only some share prompts."""
    shared: list[bool] = []

    def noted(*given: Any) -> Any:
        shared.append((found := distinct_prompts(*given)) is not None)
        return found

    kinds = {}, {"compute": "bfloat16"}, {"training": "lora"}, {"training": "lora", "compute": "bfloat16"}
    with patch("p2prl.trainer.micro_batches.MIN_PROMPT", 25):  # else a single process adds up in another order
        packed = [bits(ranks, folder, {}, changes, (4, 2, 5, 3, 4), 24) for changes in kinds]
    with patch.multiple("p2prl.trainer.model.policy", distinct_prompts=noted, may_pack=lambda module: False):
        padded = [bits(ranks, folder, {}, changes, (4, 2, 5, 3, 4), 24) for changes in kinds]
    assert {*chain(*ranks.all_gather(shared))} == {False, True}
    return packed + padded


def automatic_steps(ranks: Ranks, folder: Path) -> Any:
    """Train with the default loss, at a rate that is measured and reaches no bound."""
    learner, policy = learner_of(ranks, folder, {"name": "gepo_token", "options": {}}, {"learning_rate": "auto"})
    with patch("p2prl.trainer.automatic_rate.NOISE_SHARE", 1e-2):
        *_, last = (train(learner, step_for(policy)) for _ in range(2))
    assert last.metrics["automatic_lr"] < 1e-4
    return last.version, f"{last.metrics['automatic_lr']:.9g}"


def failures(ranks: Ranks, folder: Path) -> list[Any]:
    """The last process's loss fails, twice; afterwards the learner works."""
    (learner, policy), usual, found = learner_of(ranks, folder, {}, {}), step._summed_loss, []
    for error in (ValueError("no loss"), BatchError("not finite"), None):
        fails = error is not None and ranks.number == ranks.count - 1
        with patch.object(step, "_summed_loss", side_effect=error if fails else usual):
            reply = reply_to(learner, train_request(0, step_for(policy), folder))
        found.append((reply.report.version, reply.notes) if isinstance(reply, protocol.Trained) else type(reply))
    return found


def everything(ranks: Ranks, folder: Path) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, changes in EXACT.items():
        learner, policy = learner_of(ranks, folder / name, *changes)
        reports = [train(learner, step_for(policy)) for _ in range(2)]
        assert reports[0].version.hash != reports[1].version.hash and reports[1].metrics["grad_norm"] > 0
        found[name] = [(each.version, each.log_ratios, each.metrics["loss"]) for each in reports]
    for work in (other_requests, checked_part, cut_groups, long_prompts, automatic_steps, failures):
        found[work.__name__] = work(ranks, folder / work.__name__)
    learner, policy = learner_of(ranks, folder / "memory", {}, {})
    found["held"] = sum(local_shard(value).numel() for value in policy.trained)
    if ranks.count > 1:
        given, learner.micro_batch_size.tokens = step_for(policy), 256
        with patch.object(step, "run_micro_batch", side_effect=MemoryError), pytest.raises(PartialStepError):
            train(learner, given)
    return found


def test_three_processes_answer_as_one_does(tmp_path: Path) -> None:
    torch.set_num_threads(1)
    expected = everything(Ranks(), tmp_path / "one")
    size = expected.pop("held")
    assert expected["failures"][0] is protocol.UntrainableBatch and "not finite" in expected["failures"][1][1][0].text
    for found in run_ranks(everything, 3, tmp_path):
        assert found.pop("held") < 0.35 * size
        assert [name for name in expected if found[name] != expected[name]] == []
    assert MicroBatchSize(tmp_path / "memory" / "checkpoints", "cpu", 256).tokens == 128

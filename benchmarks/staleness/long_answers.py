"""`bin/bench long-answers`: which effective sample size means the same at every length of answer.

In: a recipe's model. Out: each token's log ratio at each age, as JSON lines; a table of measures by length.

An engine in bfloat16 writes long answers under version 0, past their end tokens. The learner scores them at once, and again
after some steps on the recipe's task. The shorter answers are the beginnings of the long ones.
"""

import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from benchmarks.harness.report import Report, add_line, benchmark, read_lines
from benchmarks.recipes import plain_recipe
from benchmarks.staleness.staleness import TASKS
from p2prl.recipe import Recipe

if TYPE_CHECKING:
    from p2prl.trainer.collate import Rows

AGES, LENGTHS = (0, 4, 16), (16, 64, 256, 1024)
PROMPT = "Write a long story about a teacher who explains arithmetic to a class, with many worked examples."


class Scored(msgspec.Struct, frozen=True):
    age: int
    log_ratios: list[list[float]]  # by answer and token


@benchmark
@click.option("--recipe", default="smollm2-chain-sum", show_default=True)
@click.option("--answers", default=8, show_default=True)
@click.option("--raw", type=click.Path(path_type=Path), required=True, help="Log ratios; measured unless it exists.")
def long_answers(report: Report, recipe: str, answers: int, raw: Path) -> None:
    """The effective sample size of fresh and stale answers of 16 to 1,024 tokens, by four measures."""
    if not raw.exists():
        with tempfile.TemporaryDirectory() as scratch:
            for scored in _measure(
                plain_recipe(recipe, (TASKS,))[0], report.home.models, answers, Path(scratch) / "weights"
            ):
                add_line(raw, scored)
                report.say(f"scored at age {scored.age}")
    table = {each.age: [measures(each.log_ratios, length) for length in LENGTHS] for each in read_lines(raw, Scored)}
    if report.as_json:
        report.print_json({"lengths": LENGTHS, "by_age": table})
        return
    click.echo(f"| measure | age | {' | '.join(map(str, LENGTHS))} |")
    for name in table[0][0]:
        for age, row in table.items():
            click.echo(f"| {name} | {age} | {' | '.join(f'{each[name]:.3f}' for each in row)} |")


def measures(log_ratios: list[list[float]], length: int) -> dict[str, float]:
    """Return each measure's rho for the first `length` tokens of the answers."""
    import torch

    from p2prl.objectives.batch import Batch, log_ratio, segment_log_ratio
    from p2prl.objectives.ess import EssState

    logp = torch.tensor(log_ratios)[:, :length]
    zeros = torch.zeros_like(logp)
    batch = Batch(zeros[:, 0].long(), zeros == 0, zeros, zeros[:, 0], zeros.long())
    weights = {
        "sequence": log_ratio(batch, logp),
        "mean of an answer": logp.mean(1),
        "token": logp.flatten(),
        "segments": segment_log_ratio(batch, logp),
    }
    return {name: EssState.of(values).rho for name, values in weights.items()}


def _measure(recipe: Recipe, cache: Path, num_answers: int, weights: Path) -> Iterator[Scored]:
    from benchmarks.harness.learner import Learner
    from benchmarks.harness.sampler import Sampler
    from p2prl.step_records import StepInput
    from p2prl.trainer.logprobs import all_logprobs
    from p2prl.trainer.model.policy import Policy

    rows, size = _write(recipe, cache, num_answers), recipe.learner.groups_per_step
    learner, sampler = Learner(Policy.load(recipe, cache), recipe), Sampler(recipe, cache)
    for age in range(AGES[-1] + 1):
        if age:
            learner.policy.write_weights(weights)
            sampler.load(weights, learner.version)
            groups = tuple(group for group, _ in sampler.draw(range(age * size, (age + 1) * size), age))
            learner.train(StepInput(groups, (), ((0,),) * size, learner.version, 1, 1.0))
        if age in AGES:
            ratios = all_logprobs(learner.policy, rows, LENGTHS[-1]) - rows.batch.behavior_logp
            yield Scored(age, ratios.double().round(decimals=4).tolist())


def _write(recipe: Recipe, cache: Path, num_answers: int) -> Rows:
    import torch

    from p2prl.models.load import load_module, load_tokenizer
    from p2prl.records import Sampling, Trajectory
    from p2prl.rollout.module_weights import ModuleWeights
    from p2prl.rollout.transformers_engine import TransformersEngine
    from p2prl.step_records import StepInput
    from p2prl.trainer.collate import collate
    from tests import factories

    source, sampling = recipe.model.source, Sampling(1.0, 1.0, 0, LENGTHS[-1])
    tokenizer = load_tokenizer(source, cache)
    engine = TransformersEngine(ModuleWeights(load_module(source, cache, torch.bfloat16)), (), tokenizer.pad_id)
    engine.version, prompt = factories.BASE, tuple(tokenizer.encode_prompt(PROMPT))
    (answers,) = engine.generate([prompt], num_answers, sampling, 0).completions
    trajectories = tuple(Trajectory(each, 0.0) for each in answers)
    group = factories.group(prompt_ids=prompt, trajectories=trajectories, sampling=sampling)
    return collate(StepInput((group,), (), ((0,),), factories.BASE, 1, 1.0), 1)

"""`p2prl recipe try`: measure how many groups have nonzero advantages at the start, and propose settings."""

import shlex

import click
import msgspec

from p2prl.cli.advice import names_the_run
from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.recipe.generate import printer
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.evaluation.results import Score
from p2prl.operations.checks.trial import (
    NUM_TASKS,
    Trial,
    TrialRequest,
    WarmStartTrial,
    changes,
    score_text,
    try_recipe,
)
from p2prl.recipe import Recipe
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.runtime.text import counted


@click.command("try")
@click.argument("name", callback=names_the_run)
@click.option(
    "--prompts", default=NUM_TASKS, show_default=True, type=click.IntRange(4, 1000), help="How many prompts to try."
)
@click.option("--write", is_flag=True, help="Write the proposed settings into the recipe, which must be a file.")
@consent_option
@json_command
def try_(ctx: click.Context, name: str, prompts: int, write: bool, trust_code: bool | None, as_json: bool) -> None:
    """Sample the model on some prompts, and say whether it can learn from them.

    With demonstrations, the warm start is trained and scored first, and a run on this machine then takes that one.
    A model learns from prompts whose completions differ in reward. Ctrl-C ends the trial early.
    """
    request = TrialRequest(recipe=name, num_prompts=prompts, writes=write, trust_code=trust_code)
    trial = try_recipe(home_of(ctx), request, Terminal())
    recipe = trial.recipe
    if wants_json(ctx, as_json):
        summary = {
            "teaching": trial.shares,
            "verdict": trial.verdict,
            **_score_json(trial.score),
            "warnings": trial.warnings,
            "proposals": [proposal._asdict() for proposal in trial.proposals],
            "warm_start": trial.warm_start and _warm_start_json(trial.warm_start),
        }
        print_json({"schema": 1, "recipe": recipe.name, "prompts": trial.num_tasks, **summary})
        return
    show_trial(ctx, trial)
    if changes(recipe, trial.proposals) and not write:
        echo(f"\nWrite these into the recipe: {command_for(ctx, 'recipe try', name, recipe)} --write")
    echo(next_steps(ctx, name, recipe, can_learn=trial.can_learn))


def _warm_start_json(warm_start: WarmStartTrial) -> dict[str, object]:
    facts = warm_start._asdict()
    del facts["score"]
    return facts | _score_json(warm_start.score) | {"examples": msgspec.to_builtins(warm_start.examples)}


def _score_json(score: Score) -> dict[str, object]:
    return {
        "reward": score.reward,
        "standard_error": score.error,
        "functions": score.functions,
        "function_errors": score.function_errors,
    }


def command_for(ctx: click.Context, words: str, name: str, recipe: Recipe) -> str:
    """Return a command that runs the recipe's reward code, with the consent that this needs."""
    trust_flag = " --trust-code" if recipe.has_reward_code else ""
    return f"{home_of(ctx).command} {words} {shlex.quote(name)}{trust_flag}"


def next_steps(ctx: click.Context, name: str, recipe: Recipe, *, can_learn: bool = True) -> str:
    if not can_learn:
        return (
            f"\nRead the completions and their rewards before you start: {command_for(ctx, 'generate', name, recipe)}"
        )
    return (
        f"\nStart the swarm:             {command_for(ctx, 'run', name, recipe)}\n"
        f"Then, in another terminal:   {home_of(ctx).command} invite\n"
        f"and send your friends:       {FRIENDS_PROGRAM} run 'WHAT THAT PRINTED'"
    )


def show_trial(ctx: click.Context, trial: Trial) -> None:
    if warm_start := trial.warm_start:
        for group in warm_start.examples:
            printer(ctx.color)(group, "a test prompt")
        echo(
            f"\nAfter {counted(warm_start.epochs, 'epoch')} on {counted(warm_start.num_demonstrations, 'demonstration')}, "
            f"the held-out reward is {score_text(warm_start.score)}, on {warm_start.num_prompts} test prompts.\n"
            f"{warm_start.advice}"
        )
    echo(trial_text(trial))


def trial_text(trial: Trial) -> str:
    new = {proposal.key for proposal in changes(trial.recipe, trial.proposals)}
    lines = [f"  {key} = {value}{'' if key in new else ' (as it is)'}: {why}" for key, value, why in trial.proposals]
    lines += [f"! {warning}" for warning in trial.warnings]
    if trial.cut > 0.5:
        lines.append("Most completions were truncated, so this says little. Try again with the higher limit.")
    return "\n".join([f"\n{trial.verdict}\n", *lines])

"""`p2prl generate`: show completions of a recipe's model and their rewards, without a swarm."""

import asyncio
import os
import shlex
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import click
import msgspec

from p2prl import engines
from p2prl.cli.advice import names_the_run
from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import choose_recipe, home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError, P2prlError
from p2prl.runtime.text import counted, escape

if TYPE_CHECKING:
    from p2prl.environments.display import DecodedGroup
    from p2prl.operations.standalone_rollouts import StandaloneRollouts
    from p2prl.recipe import Recipe

WIDTH = 100  # when stdout isn't a terminal
Show = Callable[["DecodedGroup", int], None]


@click.command()
@click.argument("recipe", callback=names_the_run)
@click.option("--count", default=4, show_default=True, type=click.IntRange(1, 20_000), help="The number of prompts.")
@click.option(
    "--engine", type=click.Choice(engines.names()), help="The engine to use. Default: the one in config.toml."
)
@click.option(
    "--seed", default=0, show_default=True, type=click.IntRange(0, 2**53), help="Seed of the prompts and the sampling."
)
@click.option("--weights", type=click.Path(path_type=Path), metavar="DIR", help="A folder that p2prl export wrote.")
@click.option("--greedy", "is_greedy", is_flag=True, help="Answer without randomness: one completion per prompt.")
@click.option(
    "--demonstrations-out",
    "out",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE",
    help="Write each prompt's best completion into this new file, for `recipe new --demonstrations`.",
)
@click.option(
    "--pass-at",
    "threshold",
    type=float,
    help="The reward that such a completion must reach. Default: full marks from each function that checks the answer.",
)
@consent_option
@json_command
def generate(
    ctx: click.Context,
    as_json: bool,
    recipe: str,
    count: int,
    engine: str | None,
    seed: int,
    weights: Path | None,
    is_greedy: bool,
    out: Path | None,
    threshold: float | None,
    trust_code: bool | None,
) -> None:
    """Sample completions of some of RECIPE's training prompts here, and show their rewards.

    This joins no swarm and trains nothing. The exit code is 1 if no completion got a reward.
    """
    from p2prl import config as configs
    from p2prl.environments.display import readable
    from p2prl.operations.consent import require_consent
    from p2prl.operations.standalone_rollouts import greedy, require_rewards, sample_groups, standalone_rollouts
    from p2prl.operations.upgrade import upgraded
    from p2prl.runtime.children import open_log

    if threshold is not None and out is None:
        raise click.UsageError("--pass-at belongs to --demonstrations-out FILE. Write both", ctx)
    home = home_of(ctx)
    started = time.monotonic()
    chosen, _ = upgraded(home, *choose_recipe(home, recipe), Terminal())
    settings, _ = configs.load(home.config_file, os.environ, [f"rollout.engine={engine}"] if engine else [])
    if settings.rollout.engine not in engines.installed():
        raise ConfigError(engines.not_installed(engines.find(settings.rollout.engine)))
    require_consent(home, chosen, recipe, trust_code, Terminal())  # consent to run the recipe's reward code
    home.create()

    def say(text: str) -> None:
        echo(f"[{time.monotonic() - started:4.0f} s] {text}", err=True)

    in_json = wants_json(ctx, as_json)
    writer = None

    def count_prompts(group: DecodedGroup, number: int) -> None:
        say(f"prompt {number} of {count}" + (f", {len(writer.kept)} kept" if writer else ""))
        if writer:
            writer.check(is_finished=False)

    show = count_prompts if in_json or out else numbered_printer(ctx.color, count)
    with open_log(home) as child_log, _new_file(out) if out else nullcontext() as file:
        rollouts = standalone_rollouts(greedy(chosen) if is_greedy else chosen, home, settings, say, child_log, chosen)
        writer = file and rollouts.write_demonstrations(file, threshold)
        groups = asyncio.run(
            sample_groups(rollouts, count, seed, weights, lambda group, number: show(readable(group, chosen), number))
        )
    report = summary(chosen, rollouts, groups, seed)
    if writer:
        report |= {"num_demonstrations": len(writer.kept), "demonstration_scores": writer.scores}
    if in_json:
        print_json(report)
    else:
        echo(f"\n{summary_text(report)}")
    if not report["num_answered"]:
        raise P2prlError("no prompt got a completion; the reasons are above")
    require_rewards(groups)
    if writer:
        writer.check(is_finished=True)
    if writer and not in_json:
        means = ", ".join(f"{name} {mean:.3g}" for name, mean in writer.scores.items())
        echo(f"Wrote {counted(len(writer.kept), 'demonstration')}, for which a completion had to reach {writer.rule}.")
        echo(f"{f'Their mean scores are {means}. ' if means else ''}To train on them, give `recipe new` this option:")
        echo(f"  --demonstrations {shlex.quote(str(out))}")


@contextmanager
def _new_file(path: Path) -> Iterator[TextIO]:
    """Never overwrite hours of a teacher's work, and leave no empty file behind."""
    if path.suffix != ".jsonl":
        raise ConfigError(f"demonstrations are written as JSON Lines, so name the file like {path.stem}.jsonl")
    try:
        file = path.open("x", encoding="utf-8", errors="replace")
    except OSError as error:
        raise ConfigError(f"can't write {path}: {error.strerror}. Choose another file") from None
    try:
        with file:
            yield file
    finally:
        if path.exists() and not path.stat().st_size:
            path.unlink()


def summary(recipe: Recipe, rollouts: StandaloneRollouts, groups: list[DecodedGroup], seed: int) -> dict[str, Any]:
    from p2prl.evaluation import statistics
    from p2prl.evaluation.summary import rewards_by_prompt

    engine = rollouts.engine
    completions = [completion for group in groups for completion in group.answers]
    rewards = rewards_by_prompt(groups)
    score = statistics.summary(rewards, [group.prompt for group in groups]) if rewards else {}
    shown = msgspec.to_builtins(groups)
    for completion in (completion for group in shown for completion in group["answers"]):
        if not completion.get("is_scored", True):
            completion["reward"] = None
    num_tokens = sum(completion.num_tokens for completion in completions)
    return {
        "schema": 1,
        "recipe": recipe.name,
        "swarm": recipe.swarm_id.hex(),
        "engine": engine.ready.name,
        "plan": str(engine.plan),
        "seed": seed,
        "groups": shown,
        "num_answered": sum(bool(group.answers) for group in groups),
        "num_answers": len(completions),
        "num_unscored": sum(not completion.is_scored for completion in completions),
        "reward_mean": score.get("reward"),
        "reward_error": score.get("standard_error"),
        "num_tokens": num_tokens,
        "tokens_per_s": num_tokens / engine.busy_s if engine.busy_s else 0.0,
        "warnings": rollouts.warnings,
    }


def summary_text(report: dict[str, Any]) -> str:
    mean = report["reward_mean"]
    num_prompts = len(report["groups"])
    reward = "none" if mean is None else f"{mean:.3f} +- {report['reward_error']:.3f}"
    num_unscored = report["num_unscored"]
    answered = (
        f"{report['num_answers'] - num_unscored} completions for {report['num_answered']} of {num_prompts} prompts"
    )
    answered += f"; {num_unscored} completions got no reward and are left out" if num_unscored else ""
    return (
        f"mean reward  {reward} over {answered}\n"
        f"tokens       {report['num_tokens']}, {report['tokens_per_s']:.0f} a second\n"
        f"engine       {escape(report['engine'])}"
    ) + "".join(f"\n! {escape(warning)}" for warning in report["warnings"])


def numbered_printer(color: bool | None, count: int) -> Show:
    show = printer(color)
    return lambda group, number: show(group, f"prompt {group.index} ({number} of {count})")


def printer(color: bool | None) -> Callable[[DecodedGroup, str], None]:
    """Return a function that prints a group: a title, the prompt, then each completion under its reward."""
    from rich.console import Console  # some 50 ms
    from rich.padding import Padding
    from rich.text import Text

    width = None if sys.stdout.isatty() else WIDTH
    console = Console(highlight=False, markup=False, emoji=False, no_color=color is False, width=width)

    def indented(text: str, style: str = "") -> None:
        console.print(Padding(Text(escape(text, keep="\n"), style), (0, 0, 0, 8), expand=False))

    def show(group: DecodedGroup, title: str) -> None:
        rewards = group.rewards
        mean_text = f"  mean reward {sum(rewards) / len(rewards):.3f}" if rewards else ""
        console.print(f"\n--- {escape(title)}{mean_text}", style="bold")
        if group.prompt:
            indented(group.prompt)
            console.print()
        if group.error:
            console.print(f"! {escape(group.error)}", style="red")
        distinct = {repr(completion): completion for completion in group.answers}
        for key, times in Counter(map(repr, group.answers)).items():
            completion = distinct[key]
            style = "green" if completion.reward >= 1 else "red" if completion.reward <= 0 else "yellow"
            note = "" if completion.finish_reason == "stop" else ", truncated at the length limit"
            note += f", ended by {escape(completion.ended_by)}" if completion.ended_by else ""
            # A turn has `pieces` if the weights changed while the completion was sampled.
            if not completion.readable_text and any(turn.pieces for turn in completion.turns):
                note += "; [N] ends what version N wrote"
            size = f"{completion.num_tokens} tokens{note}" + (f", {times} times" if times > 1 else "")
            reward = f"{completion.reward:.3f}" if completion.is_scored else "-"
            console.print(
                f"{reward:>6}  {escape(completion.readable_detail or completion.detail)}  ({size})",
                style=style,
            )
            if completion.readable_text:  # set for the built-in addition task, whose model writes digits in reverse
                indented(completion.readable_text)
                continue
            for turn in completion.turns:
                text = "".join(f"{piece.text}[{piece.step}]" for piece in turn.pieces) or turn.text or "(nothing)"
                if turn.drawn:  # sampled by the policy
                    indented(text)
                else:
                    indented(f"environment: {text}", "dim")

    return show

"""`p2prl eval`: score a model on a recipe's whole test set, or compare two."""

import asyncio
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TextIO

import click
import msgspec

from p2prl import engines
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.cli.trust import require_trust, trust_option
from p2prl.errors import ConfigError, P2prlError
from p2prl.runtime.text import escape

if TYPE_CHECKING:
    from p2prl.environments.display import DecodedGroup
    from p2prl.node.standalone_rollouts import StandaloneRollouts
    from p2prl.records import Version
    from p2prl.runtime.paths import Home

BASE = "base"
GENERATED_PROMPTS = 256  # test prompts for an environment that generates unlimited ones
UNSCORED = "not scored"  # how a completion's `detail` begins when reward code gave it no reward


class Model(NamedTuple):
    """The base model, an exported `folder`, or a `version` of the swarm with its weights file, `state`."""

    name: str
    folder: Path | None = None
    version: "Version | None" = None
    state: Path | None = None


@click.command("eval")
@click.argument("recipe")
@click.option("--weights", type=click.Path(path_type=Path), metavar="DIR", help="A folder that p2prl export wrote.")
@click.option("--version", "step", type=click.IntRange(min=0), metavar="N", help="A version of the swarm in this home.")
@click.option("--against", metavar="MODEL", help="Compare with base, a version's number, or an exported folder.")
@click.option("--test", metavar="DATA", help="Another test set than the recipe's: a file, a folder or hf:OWNER/NAME.")
@click.option("--reward", metavar="FILE[:F,G]", help="Other reward functions, for --test.")
@click.option("--param", "params", multiple=True, metavar="KEY=VALUE", help="How to read --test, as in `recipe new`.")
@click.option("--greedy", "is_greedy", is_flag=True, help="Take the likeliest token each time.")
@click.option("--samples", default=1, type=click.IntRange(1, 256), help="Completions a prompt; above 1 gives pass@k.")
@click.option("--pass-at", "threshold", default=1.0, show_default=True, help="The reward that counts as a pass.")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Only the first N test prompts.")
@click.option("--max-new-tokens", type=click.IntRange(1, 65536), help="Default: the recipe's.")
@click.option("--engine", type=click.Choice(engines.names()), help="What generates; default: as config.toml says.")
@click.option("--seed", default=0, show_default=True, type=click.IntRange(0, 2**53))
@click.option("--out", type=click.File("w", encoding="utf-8"), help="Write prompts, completions and rewards as JSONL.")
@trust_option
@json_command
def evaluate(
    ctx: click.Context, as_json: bool, recipe: str, weights: Path | None, step: int | None, against: str | None,
    is_greedy: bool, samples: int, threshold: float, limit: int | None, max_new_tokens: int | None, engine: str | None,
    seed: int, out: TextIO | None, trust_code: bool | None, test: str | None, reward: str | None,
    params: tuple[str, ...],
) -> None:  # fmt: skip
    """Score a model on RECIPE's whole test set: the base model, unless --weights or --version names another.

    No swarm is joined. With --against, both models get the same prompts, and the difference has its paired error.
    """
    from p2prl import config as configs
    from p2prl import recipe as recipes
    from p2prl.cli.model.other_test_set import with_test_set
    from p2prl.cli.recipe.env import checked_params, parse_params
    from p2prl.evaluation import statistics
    from p2prl.node.standalone_rollouts import standalone_rollouts, with_sampling
    from p2prl.runtime.children import open_log

    if weights is not None and step is not None:
        raise click.UsageError("--weights and --version both name the model; compare two with --against", ctx)
    if is_greedy and samples > 1:
        raise click.UsageError("greedy completions are all the same: leave out --samples or --greedy", ctx)
    if (reward or params) and not test:
        raise click.UsageError("--reward and --param belong to --test DATA. Write both", ctx)
    home = home_of(ctx)
    chosen, text = recipes.find(recipe, (home.recipes,))
    if test:
        chosen = with_test_set(ctx, (chosen, text), test, reward, checked_params(parse_params(params)))
    settings, _ = configs.load(home.config_file, os.environ, [f"rollout.engine={engine}"] if engine else [])
    require_trust(home, chosen, "" if reward else recipe, trust_code)  # consent to run the reward code
    home.create()
    length = max_new_tokens or chosen.sampling.max_new_tokens
    # Every prompt gets `samples` completions; `top_k` is 1 for greedy decoding, else 0 (off).
    local = with_sampling(chosen, group_size=samples, hard_group_size=0, top_k=int(is_greedy), max_new_tokens=length)
    first = str(weights.absolute()) if weights else str(step or BASE)
    reports = []
    rewards = []
    with tempfile.TemporaryDirectory(dir=home.scratch) as folder, open_log(home) as log:
        for model in [_find_model(home, recipe, name, Path(folder)) for name in (first, against) if name]:
            rollouts = standalone_rollouts(local, home, settings, lambda text: echo(text, err=True), log)
            groups = asyncio.run(_score(rollouts, model, limit, samples, seed))
            if out is not None:
                _write(out, model, groups)
            rewards.append(_rewards(groups))
            passes = {str(k): statistics.pass_at(rewards[-1], k, threshold) for k in _pass_at_ks(samples)}
            reports.append(
                {"model": model.name, **statistics.summary(rewards[-1]), "pass_at": passes, **_counts(groups)}
            )
    report = {"schema": 1, "recipe": chosen.name, "greedy": is_greedy, "samples": samples, **reports[0]}
    if against:
        report |= {"against": reports[1], "difference": statistics.paired(*rewards)}
    if wants_json(ctx, as_json):
        print_json(report)
    else:
        echo(_text(reports, report.get("difference")))


def _find_model(home: "Home", recipe: str, name: str, scratch: Path) -> Model:
    from p2prl.cli.model.export import prepare_base_weights
    from p2prl.node.stored_versions import read_versions

    if name in (BASE, "0"):
        return Model(BASE)
    if not name.isdecimal():
        if not (Path(name) / "config.json").is_file():
            raise ConfigError(
                f"{name} is no model folder; name one that `p2prl export` wrote, a version's number, or base"
            )
        return Model(name, folder=Path(name))
    versions = read_versions(home, recipe)
    version = versions.version(int(name))
    state = versions.weights_file(version, Path(tempfile.mkdtemp(dir=scratch)), lambda: prepare_base_weights(versions))
    return Model(f"version {name}", version=version, state=state)


async def _score(
    rollouts: "StandaloneRollouts", model: Model, limit: int | None, samples: int, seed: int
) -> "list[DecodedGroup]":
    from rich.console import Console
    from rich.progress import Progress

    groups: list[DecodedGroup] = []
    try:
        await rollouts.start(model.folder)
        if model.version is not None and model.state is not None:
            await rollouts.engine.load(model.state, model.version)
        size = rollouts.num_held_out or limit or GENERATED_PROMPTS
        count = min(size, limit or size)
        with Progress(console=Console(stderr=True), disable=not sys.stderr.isatty()) as progress:
            bar = progress.add_task("test prompts", total=count)
            async for batch in rollouts.held_out(count, samples, seed):
                groups += batch
                progress.update(bar, completed=len(groups))
                if progress.disable:
                    echo(f"{len(groups)} of {count} prompts", err=True)
    finally:
        await rollouts.stop()
    return sorted(groups, key=lambda group: group.index)


def _rewards(groups: "Sequence[DecodedGroup]") -> dict[int, list[float]]:
    """Return the rewards by prompt, without completions that reward code gave none. Raises P2prlError if none is left."""
    scored = {
        group.index: [completion.reward for completion in group.answers if not completion.detail.startswith(UNSCORED)]
        for group in groups
    }
    if not any(scored.values()):
        why = next((group.error or group.answers[0].detail for group in groups), "there is no test prompt")
        raise P2prlError(f"no completion got a reward: {why}")
    return {index: rewards for index, rewards in scored.items() if rewards}


def _counts(groups: "Sequence[DecodedGroup]") -> dict[str, Any]:
    completions = [completion for group in groups for completion in group.answers]
    values = {name: [completion.rewards.get(name) for completion in completions] for name in completions[0].rewards}
    scored = {name: [value for value in column if value is not None] for name, column in values.items()}
    unscored = [completion.detail for completion in completions if completion.detail.startswith(UNSCORED)]
    skipped = [group.error for group in groups if group.error]
    return {
        "functions": {name: sum(column) / len(column) if column else None for name, column in scored.items()},
        "mean_tokens": sum(completion.num_tokens for completion in completions) / len(completions),
        "truncated": sum(completion.finish_reason == "length" for completion in completions) / len(completions),
        "num_skipped": len(skipped),
        "num_unscored": len(unscored),
        "problems": [*skipped[:1], *unscored[:1]],
    }


def _pass_at_ks(samples: int) -> list[int]:
    """Return the values of k to report: the powers of two up to `samples`, and `samples` itself."""
    return sorted({2**power for power in range(samples.bit_length())} | {samples}) if samples > 1 else []


def _write(out: TextIO, model: Model, groups: "Sequence[DecodedGroup]") -> None:
    from p2prl.environments.protocol import HELD_OUT_FROM

    for group in groups:
        for completion in group.answers:
            # The indices of test prompts start at HELD_OUT_FROM.
            row = {"model": model.name, "index": group.index - HELD_OUT_FROM, "prompt": group.prompt}
            row |= {"completion": "".join(turn.text for turn in completion.turns), "reward": completion.reward}
            row |= {
                "rewards": completion.rewards,
                "detail": completion.detail,
                "finish_reason": completion.finish_reason,
            }
            out.write(msgspec.json.encode(row).decode() + "\n")
    out.flush()


def _text(reports: Sequence[dict[str, Any]], difference: dict[str, Any] | None) -> str:
    lines = []
    for report in reports:
        lines.append(report["model"])
        lines.append(
            f"  reward       {report['reward']:.4g} +- {report['standard_error']:.2g} on {report['num_prompts']} prompts"
        )
        lines += [f"  {name:<12} {value:.4g}" for name, value in report["functions"].items() if value is not None]
        lines += [f"  pass@{k:<7} {value:.3f}" for k, value in report["pass_at"].items()]
        lines.append(f"  length       {report['mean_tokens']:.0f} tokens, {report['truncated']:.0%} cut off")
        if report["problems"]:
            left_out = f"{report['num_skipped']} prompts and {report['num_unscored']} completions are left out"
            lines.append(f"  ! {left_out}: {'; '.join(report['problems'])}")
    if difference is not None:
        lines.append(
            f"difference     {difference['reward']:+.4g} +- {difference['standard_error']:.2g} (paired); better on "
            f"{difference['better']} prompts, worse on {difference['worse']}"
        )
    return "\n".join(map(escape, lines))

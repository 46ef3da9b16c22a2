"""`p2prl eval`: score a model on a recipe's whole test set, or compare two."""

from pathlib import Path
from typing import Any, TextIO

import click
import msgspec

from p2prl import engines
from p2prl.cli.advice import names_the_run
from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.operations.results import Evaluation
from p2prl.runtime.text import counted, escape


@click.command("eval")
@click.argument("recipe", callback=names_the_run)
@click.option("--weights", type=click.Path(path_type=Path), metavar="DIR", help="A folder that p2prl export wrote.")
@click.option("--version", "step", type=click.IntRange(min=0), metavar="N", help="A version that this node has stored.")
@click.option(
    "--against",
    metavar="MODEL",
    help="Compare with base, a version's number, an exported folder, or another run: RUN, RUN:best or RUN:N.",
)
@click.option("--test", metavar="DATA", help="Another test set than the recipe's: a file, a folder or hf:OWNER/NAME.")
@click.option("--reward", metavar="FILE[:F,G]", help="Other reward functions, for --test.")
@click.option("--param", "params", multiple=True, metavar="KEY=VALUE", help="How to read --test, as in `recipe new`.")
@click.option("--greedy", "is_greedy", is_flag=True, help="Answer without randomness.")
@click.option(
    "--samples",
    default=1,
    type=click.IntRange(1, 256),
    help="Completions for each prompt; reward functions may get whole groups. More than 1 also gives pass@k.",
)
@click.option("--pass-at", "threshold", default=1.0, show_default=True, help="The reward that counts as a pass.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    metavar="N",
    help="Only a fixed random sample of N test prompts.",
)
@click.option(
    "--max-new-tokens", type=click.IntRange(1, 65536), help="The longest completion. Default: the recipe's limit."
)
@click.option(
    "--engine", type=click.Choice(engines.names()), help="The engine to use. Default: the one in config.toml."
)
@click.option("--seed", default=0, show_default=True, type=click.IntRange(0, 2**53))
@click.option("--out", type=click.File("w", encoding="utf-8"), help="Write prompts, completions and rewards as JSONL.")
@consent_option
@json_command
def evaluate(
    ctx: click.Context, as_json: bool, recipe: str, weights: Path | None, step: int | None, against: str | None,
    is_greedy: bool, samples: int, threshold: float, limit: int | None, max_new_tokens: int | None, engine: str | None,
    seed: int, out: TextIO | None, trust_code: bool | None, test: str | None, reward: str | None,
    params: tuple[str, ...],
) -> None:  # fmt: skip
    """Score a model on the whole test set of RECIPE, which may be a run's name or id.

    --weights or --version chooses the model. Without them, this scores the base model.

    No swarm is joined. With --against, both models get the same prompts, and the difference has its paired error.
    `--against` alone compares the newest version with that model.
    """
    from p2prl.cli.recipe.env import parse_params
    from p2prl.operations.runs import evaluate as operation

    if weights is not None and step is not None:
        raise click.UsageError("--weights and --version both name the model; compare two with --against", ctx)
    request = operation.EvaluationRequest(
        recipe=recipe,
        model=weights.absolute() if weights else step,
        against=operation.parse_model(against) if against else None,
        test=test,
        reward=reward,
        params=parse_params(params),
        is_greedy=is_greedy,
        samples=samples,
        threshold=threshold,
        limit=limit,
        max_new_tokens=max_new_tokens,
        engine=engine,
        seed=seed,
        out=out,
        trust_code=trust_code,
    )
    result = operation.evaluate(home_of(ctx), request, Terminal())
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "greedy": is_greedy, "samples": samples, **_as_json(result)})
    else:
        echo(_text(result))


def _as_json(result: Evaluation) -> dict[str, Any]:
    """Leave out the keys of a comparison where there is none."""
    values = msgspec.structs.asdict(result) | {"against": result.against and _as_json(result.against)}
    return {key: value for key, value in values.items() if value is not None}


def _text(result: Evaluation) -> str:
    lines = []
    for report in filter(None, (result, result.against)):
        lines.append(report.model)
        lines.append(
            f"  reward       {report.reward:.4g} +- {report.standard_error:.2g} on {report.num_prompts} prompts"
        )
        for name, error in report.function_errors.items():
            lines.append(f"  {name:<12} {report.functions[name]:.4g} +- {error:.2g}")
        for k, value in report.pass_at.items():
            by_function = ", ".join(f"{name} {each[k]:.3f}" for name, each in report.function_pass_at.items() if each)
            lines.append(f"  pass@{k:<7} {value:.3f}" + (f" ({by_function})" if by_function else ""))
        lines.append(f"  length       {counted(round(report.mean_tokens), 'token')}, {report.truncated:.0%} cut off")
        if report.ended_by:
            lines.append(
                f"  ended by     {', '.join(f'{ending} ({count})' for ending, count in report.ended_by.items())}"
            )
        lines += [f"  ! {warning}" for warning in report.warnings]
        if report.problems:
            left_out = f"{report.num_skipped} prompts and {report.num_unscored} completions are left out"
            lines.append(f"  ! {left_out}: {'; '.join(report.problems)}")
    if (difference := result.difference) is not None:
        lines.append(
            f"difference     {difference.reward:+.4g} +- {difference.standard_error:.2g} (paired); better on "
            f"{difference.better} prompts, worse on {difference.worse}"
        )
        for name, each in difference.functions.items():
            lines.append(f"  {name:<12} {each.reward:+.4g} +- {each.standard_error:.2g}")
    return "\n".join(map(escape, lines))

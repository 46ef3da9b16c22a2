"""`p2prl runs`: compare the runs of a home, or delete one."""

import click

from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.cli.swarm.consent import is_interactive
from p2prl.errors import ConfigError
from p2prl.runtime.paths import Home
from p2prl.runtime.text import escape
from p2prl.telemetry.status import RunRow


@click.group(invoke_without_command=True)
@json_command
def runs(ctx: click.Context, as_json: bool) -> None:
    """List this home's runs, the latest first, with their scores and the settings in which they differ.

    A run is a recipe and its successors. Other commands take its name, its id or its recipe file.
    """
    from p2prl.node.run_rows import run_rows

    if ctx.invoked_subcommand is not None:
        return
    home = home_of(ctx)
    rows = run_rows(home)
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "runs": rows})
    else:
        echo(
            "\n\n".join(_text(home, row) for row in rows) or f"Nothing has run here yet. Begin with: {home.command} run"
        )


@runs.command()
@click.argument("run")
@click.option("-y", "--yes", is_flag=True, help="Don't ask first.")
@click.pass_context
def delete(ctx: click.Context, run: str, yes: bool) -> None:
    """Delete RUN's versions, checkpoints, scores and data. The node must be stopped."""
    from p2prl.operations.runs.delete_run import delete_run

    def confirm(question: str) -> None:
        if not is_interactive():
            raise ConfigError(f"nothing was deleted. To delete {run} with all its training and its data, add --yes")
        click.confirm(question, abort=True, err=True)

    deleted = delete_run(home_of(ctx), run, (lambda _: None) if yes else confirm)
    echo(f"The run {deleted.label} is deleted. To repeat a run on your own data, write its recipe again.")
    for path, user in deleted.kept_data.items():
        echo(f"{path} stays, since {user} uses it.")
    echo(f"Downloaded models stay in the cache. To see whether you can delete that: {home_of(ctx).command} paths")


def _text(home: Home, row: RunRow) -> str:
    state = row.problem or f"{'finished ' if row.is_finished else ''}at version {row.step}"
    lines = [f"{row.name} ({row.id}): {state}"]
    for which, score, step in (("best", row.best_score, row.best_step), ("last", row.last_score, row.last_step)):
        if score is not None:
            lines.append(f"  {which} {row.measure}: {score:.3f} at version {step}")
    lines += [f"  {key} = {value}" for key, value in row.settings.items()]
    lines += [f"  ! {finding.message}" for finding in row.findings]
    if row.findings:
        lines.append(f"  See what helps: {home.command} report {row.id}")
    return "\n".join(map(escape, lines))

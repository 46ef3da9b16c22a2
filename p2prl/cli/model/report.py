"""`p2prl report`: say how a run has gone."""

from textwrap import indent

import click
import msgspec

from p2prl.cli.advice import in_this_invocation, names_the_run
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo, table
from p2prl.environments.display import cut_middle
from p2prl.runtime.text import escape
from p2prl.telemetry.report import Example, LabelRow, Report, ScoreChange

MAX_SHOWN_CHARACTERS = 600


@click.command()
@click.argument("run", default="", metavar="[RUN]", callback=names_the_run)
@json_command
def report(ctx: click.Context, run: str, as_json: bool) -> None:
    """Say whether a run has improved, which version is its best, and what went wrong.

    RUN is a name, an id or a recipe file, and by default the run that ran last. Its node need not be running.
    """
    from p2prl.operations.runs.reading import read_report

    found = read_report(home_of(ctx), run)
    if wants_json(ctx, as_json):
        print_json({"schema": 1, **msgspec.to_builtins(found)})
    else:
        echo(report_text(found), verbatim=True)  # The report has named its own commands.


def report_text(report: Report) -> str:
    state = f"{'finished ' if report.is_finished else ''}at version {report.step}"
    parts = [f"{report.name} ({report.id}): {state}\n{report.summary}"]
    if report.changes:
        parts.append(table(("MEASURE", "BEFORE", "AFTER", "CHANGE"), [*map(_change_cells, report.changes)]))
    if report.best_step is not None:
        best = f"The best version here is {report.best_step}, with a {report.measure} of {report.best_score:.3f}."
        parts.append("\n! ".join(map(escape, [best, *report.best_warnings])))
    parts += [
        f"! From step {each.first_step}: {escape(each.message)}\n  What helps: {escape(each.fix)}"
        for each in report.findings
    ] or ["No problem was found."]
    if report.labels:
        titles = ("LABEL", "PROMPTS", "RIGHT BEFORE", "RIGHT AFTER", "GIVEN")
        parts.append(table(titles, [*map(_label_cells, report.labels)]))
    parts += [*map(_example_text, report.examples)] or [
        "This node has not evaluated two versions, so it has no completions to compare. Read some with: "
        + in_this_invocation("p2prl answers")
    ]
    return "\n\n".join(parts)


def _change_cells(change: ScoreChange) -> tuple[str, ...]:
    error = "" if change.standard_error is None else f" +- {change.standard_error:.3f}"
    return (
        escape(change.measure),
        f"{change.before:.3f}",
        f"{change.after:.3f}",
        f"{change.after - change.before:+.3f}{error}",
    )


def _label_cells(row: LabelRow) -> tuple[str, ...]:
    shares = ("-" if share is None else f"{share:.0%}" for share in (row.before, row.after, row.given))
    return escape(row.label), str(row.num_prompts), *shares


def _example_text(example: Example) -> str:
    texts = [("Prompt", example.prompt)]
    texts += [(f"Version {each.step}, reward {each.reward:.3g}", each.text) for each in (example.before, example.after)]
    return "\n".join(f"{title}:\n{_quoted(text)}" for title, text in texts)


def _quoted(text: str) -> str:
    return indent(escape(cut_middle(text, MAX_SHOWN_CHARACTERS), keep="\n") or "(nothing)", "  | ")

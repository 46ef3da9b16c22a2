"""Make the commands that a command advises act on the home and the run that the user has named."""

import click

from p2prl.runtime.paths import Home
from p2prl.runtime.program import as_typed

NAMED_RUN = "p2prl.run"


def names_the_run(ctx: click.Context, _: click.Parameter | None, run: str | None) -> str | None:
    """As a parameter's callback, this makes the command's advice name the same run."""
    ctx.meta[NAMED_RUN] = run
    return run


def in_this_invocation(text: str) -> str:
    ctx = click.get_current_context(silent=True)
    if ctx is None or "p2prl" not in text:
        return as_typed(text)
    return as_typed(text, Home.locate(ctx.find_root().params.get("home")).options, ctx.meta.get(NAMED_RUN) or "")

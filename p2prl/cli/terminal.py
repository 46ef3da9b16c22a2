"""Shows an operation's messages on stderr, and puts its questions to a user in a terminal."""

import sys
import time
from typing import TYPE_CHECKING

import click

from p2prl.cli.code_consent import ask_consent
from p2prl.cli.render import echo, format_duration
from p2prl.operations.reporter import Reporter
from p2prl.runtime.text import escape

if TYPE_CHECKING:
    from p2prl.config import NodeConfig
    from p2prl.recipe import Recipe
    from p2prl.runtime.paths import Home


class Terminal(Reporter):
    """`patience_s` is how long a question waits for its answer; None is forever."""

    def __init__(self, patience_s: float | None = None) -> None:
        self._patience_s = patience_s
        self._counting_since = time.monotonic()

    def note(self, text: str) -> None:
        echo(escape(text), err=True)
        self._counting_since = time.monotonic()

    def count_prompts(self, done: int, total: int) -> None:
        if sys.stderr.isatty():
            left_s = (time.monotonic() - self._counting_since) / max(done, 1) * (total - done)
            estimate = f", about {format_duration(left_s)} left" if done < total else ""
            end = "" if done < total else "\n"
            print(f"\r{done} of {total} prompts{estimate:<28}", end=end, file=sys.stderr, flush=True)
        else:
            super().count_prompts(done, total)

    def confirm(self, question: str) -> bool:
        from p2prl.cli.swarm.consent import is_interactive

        return is_interactive() and click.confirm(question, default=False, err=True)

    def ask_consent(self, home: Home, recipe: Recipe, settings: NodeConfig) -> bool | None:
        is_attended = sys.stdin.isatty() and sys.stderr.isatty()
        return ask_consent(home, recipe, settings, self._patience_s) if is_attended else None

"""The `p2prl` command: a group whose commands are imported when they are used.

Commands that only read load neither torch, hivemind nor pydantic, so that they start at once.

There is no `auto_envvar_prefix`: it would claim variables that belong to the configuration.
"""

import importlib
import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NoReturn

import click

from p2prl import __version__
from p2prl.api.failure import explained_file_errors
from p2prl.errors import P2prlError
from p2prl.runtime.program import as_typed, program
from p2prl.runtime.text import truncate

SUMMARIES = {
    "Swarm": {
        "demo": "Watch a small swarm learn on this machine.",
        "swarms": "List public swarms, and see which ones are online.",
        "run": "Start a node: join a swarm, or begin one.",
        "invite": "Print the address that others join your swarm with.",
        "swarm": "Create a swarm for strangers; say who may change its model.",
        "relay": "Connect members whose routers keep them apart.",
        "plan": "Show what this machine can do for a recipe.",
    },
    "Your node": {
        "status": "Show what the node is doing.",
        "web": "Open the node's page in a browser.",
        "peers": "List the other nodes that your node knows.",
        "pause": "Pause it for a while.",
        "resume": "End the pause.",
        "limits": "Say when it may work, and what it may use.",
        "credit": "Show your share of the training data.",
        "track": "Show the training in W&B, trackio or TensorBoard.",
        "logs": "Show your node's newest log lines.",
        "service": "Start it with this machine from now on.",
        "stop": "Stop it; work in progress is finished first.",
        "doctor": "Find problems on this machine and say how to fix them.",
    },
    "Models and tasks": {
        "report": "Say whether a run has improved, and what went wrong.",
        "answers": "Read the completions that the model was trained on.",
        "generate": "Let a model attempt some tasks, without a swarm.",
        "eval": "Score a model on the whole test set, or compare two.",
        "runs": "Compare the runs of this home, or delete one.",
        "chat": "Talk to a version of the model.",
        "export": "Save the model as a Hugging Face folder.",
        "data": "Save the rollouts that this node trained on, for research.",
        "weights": "Show disk use; check or delete model versions.",
        "recipe": "Make, check and change recipes: what a swarm trains, and how.",
        "env": "Look at tasks, and at how answers are scored.",
    },
    "Settings": {
        "config": "Show all settings and where they come from.",
        "id": "Show the node's peer id and name.",
        "paths": "Show where the node keeps its files.",
        "version": "Show the versions of p2prl and its main packages.",
        "bench": "Run a benchmark; needs a clone of p2prl.",
    },
}
COMMANDS = {
    "bench": "p2prl.cli.bench:bench",
    "demo": "p2prl.cli.demo.command:demo",
    "swarms": "p2prl.cli.swarm.swarms:swarms",
    "run": "p2prl.cli.node.run:run",
    "report": "p2prl.cli.model.report:report",
    "runs": "p2prl.cli.model.runs:runs",
    "invite": "p2prl.cli.swarm.invite:invite",
    "swarm": "p2prl.cli.swarm.commands:swarm",
    "relay": "p2prl.cli.swarm.relay:relay",
    "plan": "p2prl.cli.recipe.plan:plan",
    "status": "p2prl.cli.node.status:status",
    "web": "p2prl.cli.node.status:web",
    "peers": "p2prl.cli.node.status:peers",
    "pause": "p2prl.cli.node.limits:pause",
    "resume": "p2prl.cli.node.limits:resume",
    "limits": "p2prl.cli.node.limits:limits",
    "credit": "p2prl.cli.node.credit:credit",
    "track": "p2prl.cli.model.track:track",
    "logs": "p2prl.cli.node.logs:logs",
    "service": "p2prl.cli.node.service:service",
    "stop": "p2prl.cli.node.stop:stop",
    "doctor": "p2prl.cli.node.doctor:doctor",
    "answers": "p2prl.cli.model.answers:answers",
    "generate": "p2prl.cli.recipe.generate:generate",
    "eval": "p2prl.cli.model.evaluate:evaluate",
    "chat": "p2prl.cli.model.chat:chat",
    "export": "p2prl.cli.model.export:export",
    "data": "p2prl.cli.model.data:data",
    "weights": "p2prl.cli.model.weights:weights",
    "recipe": "p2prl.cli.recipe.commands:recipe",
    "env": "p2prl.cli.recipe.env:env",
    "config": "p2prl.cli.node.config:config",
    "id": "p2prl.cli.node.about:show_id",
    "paths": "p2prl.cli.node.about:paths",
    "version": "p2prl.cli.node.about:version",
}
MAX_LINE_CHARS = 2000
INTERRUPTED = 130  # an exit code


@dataclass(frozen=True)
class Invocation:
    """The global options, as `ctx.obj`. `log_level` is "" without -v and -q."""

    home: str | None = None
    log_level: str = ""
    json: bool = False


class HelpFormatter(click.HelpFormatter):
    """Shows commands in help texts with the program name that the user typed."""

    def getvalue(self) -> str:
        return as_typed(super().getvalue())


click.Context.formatter_class = HelpFormatter


class LazyGroup(click.Group):
    """Imports a command when it is used; turns errors into a line of text and an exit code."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, _, function = COMMANDS[cmd_name].partition(":")
        return getattr(importlib.import_module(module), function)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, summaries in SUMMARIES.items():
            with formatter.section(title):
                formatter.write_dl([(f"{name:<8}", summary) for name, summary in summaries.items()])

    def invoke(self, ctx: click.Context) -> Any:
        """Print an error while its advice can still name the home and the run."""
        try:
            with explained_file_errors():
                return super().invoke(ctx)
        except P2prlError as error:
            _fail(str(error), error.exit_code)

    def main(  # pyright: ignore[reportIncompatibleMethodOverride]
        self, args: Sequence[str] | None = None, prog_name: str | None = None, **extra: Any
    ) -> NoReturn:
        try:
            extra["standalone_mode"] = False
            with explained_file_errors():
                code = super().main(args, prog_name or program(), **extra)
            sys.exit(code if isinstance(code, int) else 0)
        except click.Abort, KeyboardInterrupt:
            sys.exit(INTERRUPTED)
        except click.ClickException as error:
            self._explained(error).show()
            sys.exit(error.exit_code)
        except P2prlError as error:
            _fail(str(error), error.exit_code)
        except BrokenPipeError:  # `p2prl logs | head` is no failure; this keeps the interpreter's last flush quiet
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(1)

    def _explained(self, error: click.ClickException) -> click.ClickException:
        """Click calls a global option unknown if it follows the command."""
        if isinstance(error, click.NoSuchOption) and any(error.option_name in each.opts for each in self.params):
            return click.UsageError(f"{error.option_name} must stand before the command's name.", error.ctx)
        return error


def _fail(message: str, exit_code: int) -> NoReturn:
    """Print an error, which may quote a peer. Later lines are indented, so that none of them looks like one of ours."""
    from p2prl.cli.render import echo

    echo("error: " + "\n  ".join(truncate(line, MAX_LINE_CHARS) for line in message.split("\n")), err=True)
    sys.exit(exit_code)


def _install(ctx: click.Context, _: click.Parameter, extras: str | None) -> None:
    if extras is not None:
        from p2prl.runtime import installer

        ctx.exit(installer.main(extras))


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--home", envvar="P2PRL_HOME", metavar="DIR", help="Keep the node's files in this folder.")
@click.option("-v", "--verbose", count=True, help="Let the node log more.")
@click.option("-q", "--quiet", count=True, help="Let the node log less.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
@click.option("--no-color", is_flag=True, help="Print no colours.")
@click.option(
    "--install", metavar="[EXTRA]", is_flag=False, flag_value="", expose_value=False, callback=_install,
    help="Add optional packages, or list them.",
)  # fmt: skip
@click.version_option(__version__, prog_name="p2prl", hidden=True)
@click.pass_context
def group(ctx: click.Context, home: str | None, verbose: int, quiet: int, as_json: bool, no_color: bool) -> None:
    """Train language models together: a swarm of volunteers' machines. New here?
    Run `p2prl demo`. Details of a command: `p2prl COMMAND --help`.
    """
    levels = ("debug", "info", "warning", "error")
    log_level = levels[min(3, max(0, 1 + quiet - verbose))] if verbose or quiet else ""
    ctx.obj = Invocation(home, log_level, as_json)
    if no_color or os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb":
        ctx.color = False


def main() -> NoReturn:
    group.main()

"""`p2prl chat`: talk to a version of the model, with this machine's engine.

It samples as the recipe says, in an engine process. Nothing is saved or sent.
"""

import asyncio
import os
import tempfile
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from p2prl.cli.options import home_of
from p2prl.cli.render import echo
from p2prl.errors import P2prlError

if TYPE_CHECKING:
    from p2prl.config import NodeConfig
    from p2prl.models.tokenizer import Tokenizer
    from p2prl.node.stored_versions import StoredVersions
    from p2prl.records import Version
    from p2prl.rollout.engine_client import EngineClient


@click.command()
@click.argument("step", required=False, type=click.IntRange(min=0), metavar="[VERSION]")
@click.option("--greedy", "is_greedy", is_flag=True, help="Answer without randomness.")
@click.pass_context
def chat(ctx: click.Context, step: int | None, is_greedy: bool) -> None:
    """Talk to a version of the model, by default the newest. Version 0 is the model before any training.

    The model sees the conversation so far, and an empty line starts a new one. Ctrl-D ends the chat.
    """
    from p2prl import config as configs
    from p2prl.environments.spec import spec_of
    from p2prl.models.load import load_tokenizer
    from p2prl.node.stored_versions import read_versions
    from p2prl.operations.export import prepare_base_weights
    from p2prl.recipe import title_of
    from p2prl.runtime.children import open_log

    home = home_of(ctx)
    versions = read_versions(home)
    # The last good step is the newest one, unless learners have reported a regression.
    version = versions.version(versions.last_good_step() if step is None else step)
    settings, _ = configs.load(home.config_file, os.environ, [])
    base = prepare_base_weights(versions)  # the engine needs it for any version
    tokenizer = load_tokenizer(versions.recipe.model.source, home.models, versions.recipe.model.tokenizer_options)
    with (
        tempfile.TemporaryDirectory(dir=home.scratch) as folder,
        open_log(home) as child_log,
        asyncio.Runner() as runner,
    ):
        weights = versions.weights_file(version, Path(folder), lambda: base)
        engine = _engine(versions, settings, child_log, is_greedy)
        try:
            echo(f"loading version {version} of {versions.recipe.name}", err=True)
            if title := title_of(versions.recipe_text):
                echo(f"It learns: {title}", err=True)
            runner.run(engine.start(tokenizer.stop_ids, tokenizer.pad_id))
            runner.run(engine.load(weights, version))
            keeps_history = not versions.recipe.model.source.startswith("builtin:")
            _talk(runner, engine, tokenizer, version, keeps_history, spec_of(versions.recipe.environment, ()).preamble)
        finally:
            runner.run(engine.stop())


def _engine(
    versions: "StoredVersions", settings: "NodeConfig", child_log: IO[bytes], is_greedy: bool
) -> "EngineClient":
    from p2prl.operations.standalone_rollouts import greedy
    from p2prl.planning.resources import child_threads
    from p2prl.rollout.engine_client import EngineClient, engine_child

    threads = child_threads(settings)
    recipe = greedy(versions.recipe) if is_greedy else versions.recipe
    return EngineClient(engine_child(threads, child_log), versions.home, settings, recipe, threads, _Log())


class _Log:
    """Implements `engine_client.Log`: only problems matter here."""

    def info(self, event: str, **values: object) -> None:
        pass

    def warning(self, event: str, **values: object) -> None:
        echo(": ".join([event, *map(str, values.values())]), err=True)


def _talk(
    runner: asyncio.Runner,
    engine: "EngineClient",
    tokenizer: "Tokenizer",
    version: "Version",
    keeps_history: bool = True,
    preamble: tuple[dict[str, str], ...] = (),
) -> None:
    """Reply to each input line. `preamble` is the recipe's system prompt and few-shot turns.

    `keeps_history` is false for the built-in model, which handles only single sums.
    """
    from p2prl.rollout.messages import Outdated

    history: list[int] = []
    for seed in range(2**31):
        try:
            text = input("> ")
        except EOFError:
            echo("")
            return
        if not text:
            history = []
            echo("(a new chat)")
            continue
        try:
            first = [*preamble, {"role": "user", "content": text}]
            prompt = (
                [*history, *tokenizer.encode_turn(text, history[-1])] if history else tokenizer.encode_prompt(first)
            )
            sampled = runner.run(engine.generate(version, [tuple(prompt)], 1, seed))
        except P2prlError as error:  # text that the model can't read, or a chat over its length
            if not engine.alive:
                raise
            echo(f"{error}\n(a new chat)", err=True)
            history = []
            continue
        assert not isinstance(sampled, Outdated), "nobody else changes this engine's version"
        completion = sampled.completions[0][0]
        history = [*prompt, *completion.token_ids] if keeps_history else []
        echo(tokenizer.decode(completion.token_ids) + (" ..." if completion.finish_reason == "length" else ""))

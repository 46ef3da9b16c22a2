"""`p2prl chat`: talk to a version of the model, with this machine's engine.

It samples as the recipe says, in an engine process. Nothing is saved or sent.
"""

import asyncio
import itertools
import os
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING

import click

from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import home_of, run_option
from p2prl.cli.render import echo
from p2prl.cli.terminal import Terminal
from p2prl.errors import P2prlError

if TYPE_CHECKING:
    from p2prl.config import NodeConfig
    from p2prl.models.chat.tokenizer import Tokenizer
    from p2prl.operations.runs.tool_chat import ToolChat
    from p2prl.recipe import Recipe
    from p2prl.records import Pixels, Version
    from p2prl.rollout.engine_client import EngineClient
    from p2prl.runtime.paths import Home


@click.command()
@click.argument("step", required=False, type=click.IntRange(min=0), metavar="[VERSION]")
@click.option("--greedy", "is_greedy", is_flag=True, help="Answer without randomness.")
@click.option(
    "--image",
    "files",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Begin each chat with this image.",
)
@run_option
@consent_option
@click.pass_context
def chat(
    ctx: click.Context, run: str, step: int | None, is_greedy: bool, files: tuple[Path, ...], trust_code: bool | None
) -> None:
    """Talk to a version of the model, by default the newest. Version 0 is the model before any training.

    The model sees the conversation so far, and an empty line starts a new one. Ctrl-D ends the chat. It can call the
    recipe's tools if you agreed to run their code.
    """
    from p2prl import config as configs
    from p2prl.environments.display import readable_reply
    from p2prl.environments.spec import spec_of
    from p2prl.founder_code.environment import EnvironmentWithCode
    from p2prl.models.chat.tokenizer import FolderTokenizer
    from p2prl.models.load import load_tokenizer
    from p2prl.node.storage.stored_versions import read_versions
    from p2prl.operations.consent import settle_consent
    from p2prl.operations.inputs.images import read_pixels
    from p2prl.operations.runs.export import merging_recipe, prepare_base_weights, with_merging_of
    from p2prl.operations.runs.tool_chat import ToolChat
    from p2prl.operations.upgrade import upgraded
    from p2prl.recipe import title_of
    from p2prl.runtime.children import open_log

    home = home_of(ctx)
    versions = read_versions(home, run)
    home.create()
    # The last good step is the newest one, unless learners have reported a regression.
    version = versions.version(versions.last_good_step() if step is None else step)
    settings, _ = configs.load(home.config_file, os.environ, [])
    recipe = versions.recipe
    images = read_pixels(home, recipe, files)
    if recipe.tools.agent:
        echo(
            f"You talk to the model without its agent. To watch the agent, use p2prl generate {recipe.run_id}", err=True
        )
    has_tools = recipe.has_tools and not recipe.tools.agent
    offers_tools = has_tools and settle_consent(home, recipe, "", trust_code, settings, Terminal())
    if has_tools and not offers_tools:
        echo("The model gets no tools, since their code may not run here. To offer them, add --trust-code", err=True)
    if offers_tools:
        recipe, _ = upgraded(home, recipe, versions.recipe_text, Terminal())
    base = prepare_base_weights(versions)  # the engine needs it for any version
    tokenizer = load_tokenizer(recipe.model.source, home.models, recipe.model.tokenizer_options)
    with (
        tempfile.TemporaryDirectory(dir=home.scratch) as folder,
        open_log(home) as child_log,
        asyncio.Runner() as runner,
    ):
        weights = versions.weights_file(version, Path(folder), lambda: base)
        engine = _engine(
            home, with_merging_of(recipe, merging_recipe(versions, version)), settings, child_log, is_greedy
        )
        environment = EnvironmentWithCode(recipe, home, child_log, settings.reward)  # it starts at its first use
        tools = ToolChat(environment, tokenizer) if offers_tools and isinstance(tokenizer, FolderTokenizer) else None
        try:
            echo(f"loading version {version} of {recipe.name}", err=True)
            if title := title_of(versions.recipe_text):
                echo(f"It learns: {title}", err=True)
            runner.run(engine.start(tokenizer.stop_ids, tokenizer.pad_id))
            runner.run(engine.load(weights, version))
            keeps_history = not recipe.model.source.startswith("builtin:")
            preamble = spec_of(recipe.environment, ()).preamble
            max_turns = recipe.environment.max_turns
            readable = partial(readable_reply, recipe=recipe)
            _talk(runner, engine, tokenizer, version, keeps_history, preamble, tools, max_turns, readable, images)
        finally:
            runner.run(environment.stop())
            runner.run(engine.stop())


def _engine(home: Home, recipe: Recipe, settings: NodeConfig, child_log: IO[bytes], is_greedy: bool) -> EngineClient:
    from p2prl.operations.standalone_rollouts import greedy
    from p2prl.planning.resources import child_threads
    from p2prl.rollout.engine_client import EngineClient, engine_child

    threads = child_threads(settings)
    recipe = greedy(recipe) if is_greedy else recipe
    child = engine_child(threads, child_log)
    child.on_progress = lambda line: echo(line, err=True)
    return EngineClient(child, home, settings, recipe, threads, _Log())


class _Log:
    """Implements `engine_client.Log`: only problems matter here."""

    def info(self, event: str, **values: object) -> None:
        pass

    def warning(self, event: str, **values: object) -> None:
        echo(": ".join([event, *map(str, values.values())]), err=True)


def _talk(
    runner: asyncio.Runner,
    engine: EngineClient,
    tokenizer: Tokenizer,
    version: Version,
    keeps_history: bool = True,
    preamble: tuple[dict[str, str], ...] = (),
    tools: ToolChat | None = None,
    max_turns: int = 1,
    readable: Callable[[str], str] = str,
    images: tuple[Pixels, ...] = (),
) -> None:
    """Reply to each input line. `preamble` is the recipe's system prompt and few-shot turns.

    `keeps_history` is false for the built-in model, which handles only single sums.
    """
    from p2prl.models.images.marks import ImageMark
    from p2prl.rollout.messages import Outdated

    seeds = itertools.count()

    async def begin(text: str) -> list[int]:
        text = "".join(str(ImageMark(each.hash, each.width, each.height)) for each in images) + text
        if tools is None:
            return tokenizer.encode_prompt([*preamble, {"role": "user", "content": text}])
        opening = await tools.begin(text, next(seeds))
        _show_results(opening.texts)
        return opening.token_ids

    async def reply(chat: list[int]) -> list[int]:
        """Return the chat with the model's next turns, and the results of their calls; [] if the episode is over."""
        for turns_left in reversed(range(max_turns)):
            sampled = await engine.generate(version, [tuple(chat)], 1, next(seeds), images=[images] if images else ())
            assert not isinstance(sampled, Outdated), "nobody else changes this engine's version"
            turn = sampled.completions[0][0]
            is_cut = turn.finish_reason == "length"
            text = (tokenizer.decode_with_tags if tools else tokenizer.decode)(turn.token_ids)
            echo(readable(text) + (" ..." if is_cut else ""), verbatim=True)
            results = await tools.run_calls(turn.token_ids, chat) if tools and turns_left and not is_cut else None
            chat = [*chat, *turn.token_ids]
            if results is None:
                break
            _show_results(results.texts)
            if results.is_done:
                echo("(the environment has ended the episode: a new chat)")
                return []
            chat += results.token_ids
        return chat

    history: list[int] = []
    while True:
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
            prompt = [*history, *tokenizer.encode_turn(text, history[-1])] if history else runner.run(begin(text))
            chat = runner.run(reply(prompt))
            history = chat if keeps_history else []
        except P2prlError as error:  # text that the model can't read, a chat over its length, or lost tools
            if not engine.alive:
                raise
            echo(f"{error}\n(a new chat)", err=True)
            history = []


def _show_results(texts: list[str]) -> None:
    for text in texts:
        echo(f"environment: {text.strip()}", verbatim=True)

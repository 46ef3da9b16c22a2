"""Download and convert the recipe's base model (version 0), and check its hashes against the recipe.

A child process does the work, and validates the recipe's objective where that needs torch.
"""

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from p2prl.errors import ConfigError
from p2prl.recipe import Recipe
from p2prl.recipe.presets import OBJECTIVES
from p2prl.runtime import fork_server
from p2prl.runtime.failure import raise_failure
from p2prl.runtime.paths import Home

_PREPARE = "p2prl.node.startup.prepare_process"
_BUILTIN_OBJECTIVES = ("gepo_vcpo", "gepo")  # these work with default options, so that torch is not needed to try them


class PreparedModel(msgspec.Struct, frozen=True):
    """`source` names the commit of a Hub model. `files` is the hash of its file list; "" where it was not needed."""

    source: str
    weights: Path
    hash: str  # hex
    files: str
    vocab_size: int  # token ids are below it


async def prepare_base(
    recipe: Recipe, home: Home, progress: int | None = None, *, learns: bool = False, runs: bool = False
) -> PreparedModel:
    """Raise ConfigError when the model can't be prepared or is not the recipe's.

    `learns`: this node may train, so the recipe's objective is tried too. `runs`: a node will run, so the disk must have
    room for trained versions too, and a download is subject to the limits on traffic.
    `progress`: a file descriptor for the child's stderr.
    """
    objective = recipe.objective
    wanted = recipe.model
    presets = OBJECTIVES.values()
    is_default = any(all(getattr(objective, key) == value for key, value in preset.items()) for preset in presets)
    # `prox` names the proximal policy.
    is_known_to_work = (
        is_default or (objective.name in _BUILTIN_OBJECTIVES and not objective.options)
    ) and objective.prox == "none"
    recipe_to_check = "" if is_known_to_work or not learns else recipe.model_dump_json(by_alias=True)
    purpose = ("runs", str(home.config), str(home.state), str(home.cache)) if runs else ()
    model = await prepare_model(wanted.source, home, progress, recipe_to_check, *purpose)
    if model.source != wanted.source:
        raise ConfigError(f'the recipe {recipe.name} names no commit of its model: write source = "{model.source}"')
    if model.hash != wanted.hash:
        raise ConfigError(
            f"the model {wanted.source} here has hash {model.hash[:16]}, the recipe {recipe.name} wants "
            f"{wanted.hash[:16]}: it is a different model or version. Use the exact model that the recipe names"
        )
    is_converted = not wanted.source.startswith("hf:")  # another transformers may write other bytes for the same model
    if wanted.files and model.files != wanted.files and not is_converted:
        raise ConfigError(
            f"the config or tokenizer of {wanted.source} here is another than the recipe {recipe.name} wants "
            f"(files {model.files[:16]}, not {wanted.files[:16]}). Delete {model.weights.parent} and start again"
        )
    return model


async def prepare_model(source: str, home: Home, progress: int | None = None, *more: str) -> PreparedModel:
    """Prepare any model source. `more`: further arguments of the child process. Raises ConfigError."""
    reply = await ask_child(f"the model {source}", _PREPARE, source, str(home.models), *more, progress=progress)
    weights = Path(reply["weights"])
    return PreparedModel(
        source=reply["source"],
        weights=weights,
        hash=reply["hash"],
        files=reply["files"],
        vocab_size=reply["vocab_size"],
    )


async def try_objective(recipe: Recipe) -> list[str]:
    """Return the keys of [objective] that the objective ignores. Raises ConfigError when it can't be used for training."""
    encoded = recipe.model_dump_json(by_alias=True)
    return (await ask_child(f"the objective {recipe.objective.name}", _PREPARE, "", "", encoded))["ignored"]


async def ask_child(what: str, module: str, *arguments: str, progress: int | None = None) -> dict:
    """Run a module that prints one line of JSON, and return that. Raises the error that it names."""
    output = await _run_module(module, arguments, progress)
    line = output.strip().rpartition(b"\n")[2]
    raise_failure(line)
    try:
        return json.loads(line)
    except ValueError:
        raise ConfigError(f"{what} can't be prepared; see the log") from None


def _may_fork(module: str, arguments: Sequence[str]) -> bool:
    """Whether a child imports torch, and needs neither the Hub's settings nor a path, which the server read at its start."""
    is_quick = module == _PREPARE and arguments[0].startswith("builtin:") and not any(arguments[2:3])
    downloads = any(argument.startswith(("hf:", "gguf:")) for argument in arguments)
    return not (is_quick or downloads or "PYTHONPATH" in os.environ)


async def _run_module(module: str, arguments: Sequence[str], stderr: int | None) -> bytes:
    if fork_server.SOCKET in os.environ and _may_fork(module, arguments):
        with contextlib.suppress(OSError):  # the server may have ended
            return await fork_server.output_of(os.environ[fork_server.SOCKET], module, arguments, stderr)
    command = (sys.executable, "-P", "-m", module, *arguments)
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=stderr
    )
    try:
        output, _ = await process.communicate()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise
    return output

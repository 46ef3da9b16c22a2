"""Ask questions about an environment, which runs in a child process with a node's limits."""

import os
import subprocess
import sys

import msgspec

from p2prl.environments import inspection
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.inspection import CheckReply
from p2prl.environments.isolation.confinement import environ
from p2prl.environments.messages import Preview, Ready
from p2prl.environments.spec import recipe_spec
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.shape import find_shape
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.children import describe_exit_code, open_log
from p2prl.runtime.failure import raise_failure
from p2prl.runtime.paths import Home
from p2prl.runtime.text import quote

TIMEOUT_S = 600
NUM_READ = 4  # prompts that a check encodes for the model


def ask_inspector[T](home: Home, question: msgspec.Struct, kind: type[T]) -> T:
    """Query the inspection process. Raises ConfigError or P2prlError if it reports one, or does not reply."""
    try:
        encoded = msgspec.json.encode(question)
    except UnicodeEncodeError:
        raise ConfigError("the command line holds bytes that are not UTF-8 text; type it again") from None
    try:
        process = subprocess.run(
            [sys.executable, "-P", "-m", "p2prl.environments.inspection"], input=encoded,
            capture_output=True, timeout=TIMEOUT_S, check=False,
            env=os.environ | environ(home),
        )  # fmt: skip
    except subprocess.TimeoutExpired:
        raise P2prlError(f"the environment did not answer within {TIMEOUT_S} s; ask its author why") from None
    raise_failure(process.stdout)
    try:
        return msgspec.json.decode(process.stdout, type=kind)
    except msgspec.MsgspecError:
        last = process.stderr.decode("utf-8", "replace").strip().splitlines()[-1:]
        output_hint = f"; its last output: {quote(last[0])}" if last else ""
        raise P2prlError(
            f"the environment's process gave no reply ({describe_exit_code(process.returncode)}){output_hint}"
        ) from None


def check_environment(home: Home, recipe: Recipe) -> CheckReply:
    spec = recipe_spec(recipe, data_folders(home.data_folders(recipe.swarm_id)))
    # Only the training environment is checked, not the extra evaluation `sets`.
    question = inspection.CheckQuestion(msgspec.structs.replace(spec, sets=()), recipe.sampling.max_new_tokens)
    return ask_inspector(home, question, inspection.CheckReply)


async def check_prompts(recipe: Recipe, home: Home) -> tuple[Ready, Preview]:
    """Encode some prompts for the model, as a node does. Raises ConfigError when the model can't read them.

    Returns the environment process's start-up message, and the first prompt as the model sees it.
    """
    home.create()
    with open_log(home) as log:
        environment = EnvironmentClient(recipe, home, log)
        try:
            return await read_preview(environment, recipe, home)
        finally:
            await environment.stop()


async def read_preview(environment: EnvironmentClient, recipe: Recipe, home: Home) -> tuple[Ready, Preview]:
    """Do what `check_prompts` does, and leave the environment running."""
    try:
        ready = await environment.start()
        await environment.prompts(range(min(NUM_READ, ready.num_prompts or NUM_READ)))
        context = find_shape(recipe.model.source, home.models).max_positions
        return ready, await environment.preview(context, recipe.max_completion_tokens)
    except P2prlError as error:
        raise ConfigError(f"the model can't read the prompts of this environment: {error}") from error

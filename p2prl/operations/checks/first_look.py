"""Show a recipe's first prompt as its model will see it, and call its reward code once, so that errors appear at once."""

import asyncio
import os
from dataclasses import dataclass
from pathlib import Path
from textwrap import indent
from typing import IO

from msgspec.structs import replace

from p2prl import config
from p2prl.engines import TRANSFORMERS
from p2prl.environments.client import EnvironmentClient
from p2prl.environments.display import cut_middle, fold_repeats, too_long_text
from p2prl.environments.messages import Preview, ScoringItem
from p2prl.errors import ConfigError, P2prlError
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.totals import ABSTAINED, detail
from p2prl.models.shape import find_shape
from p2prl.node.startup.base_model import prepare_base
from p2prl.operations.checks.agent_check import check_agent
from p2prl.operations.checks.demonstration_check import check_demonstrations
from p2prl.operations.consent import require_consent
from p2prl.operations.inputs.data_source import recall
from p2prl.operations.inputs.images import write_pictures
from p2prl.operations.inspector import read_preview
from p2prl.operations.reporter import Reporter
from p2prl.operations.standalone_rollouts import StandaloneRollouts, with_sampling
from p2prl.operations.upgrade import upgraded
from p2prl.planning.resources import child_threads
from p2prl.recipe import Recipe, find
from p2prl.records import Pixels, Prompt
from p2prl.rollout.engine_client import engine_child
from p2prl.rollout.messages import Generated
from p2prl.runtime.children import open_log
from p2prl.runtime.paths import Home
from p2prl.runtime.text import counted, escape

MAX_SHOWN_CHARACTERS = 2000
MAX_TOKENS = 32  # of a completion, so that a large model on a CPU takes seconds


@dataclass(frozen=True)
class FirstLook:
    """`completion` is None where no reward code was called, and `reward` where it gave none."""

    preview: Preview
    completion: str | None = None
    reward: float | None = None
    detail: str = ""  # the value of each function, or the error
    lacks_tools: bool = False  # the prompt is shown without what only the code can add

    def __str__(self) -> str:
        """Return it as the commands and the Python API show it, with control characters escaped."""
        form = (
            "without its tools and the text of reset, since the code was not run"
            if self.lacks_tools
            else "as the model sees it"
        )
        parts = {
            f"The first prompt, {form}": fold_repeats(self.preview.prompt),
            "Its reference": self.preview.reference,
            "A completion": "(empty)" if self.completion == "" else self.completion,
            "Its reward": "" if self.reward is None else f"{self.reward:g} ({self.detail})",
        }
        shown = [
            f"{title}:\n{indent(cut_middle(text, MAX_SHOWN_CHARACTERS), '    ')}"
            for title, text in parts.items()
            if text
        ]
        return escape("\n".join([*shown, *(f"! {warning}" for warning in self.preview.too_long)]), keep="\n")


def look_at_recipe(home: Home, name: str, trust_code: bool | None, reporter: Reporter) -> FirstLook:
    """Look at an existing recipe, and repeat what the conversion of its data found."""
    recipe, _ = upgraded(home, *find(name, (home.recipes,)), reporter)
    calls_reward = recipe.has_reward_code and trust_code is not False
    if calls_reward:
        require_consent(home, recipe, name, trust_code, reporter)
    source = recall(home, recipe.environment.name)
    for note in source.notes if source else ():
        reporter.warn(note)
    asyncio.run(prepare_base(recipe, home))
    if recipe.awaits_warm_start(recipe.start.step):
        check_demonstrations(home, recipe, reporter, runs_code=calls_reward)
    return first_look(home, recipe, reporter, calls_reward=calls_reward)


def write_images(home: Home, name: str, count: int, folder: Path, reporter: Reporter) -> None:
    """Write the images of a recipe's first `count` training prompts."""
    recipe, _ = find(name, (home.recipes,))
    if not recipe.image_files:
        raise ConfigError(f"the prompts of {name} have no images. Leave out --images")

    async def write(environment: EnvironmentClient) -> None:
        try:
            ready = await environment.start()
            for prompt in await environment.prompts(range(min(count, ready.num_prompts or count))):
                paths = await write_pictures(environment, prompt.images, folder)
                reporter.note(f"Prompt {prompt.index}: {', '.join(map(str, paths)) or 'no image'}")
        finally:
            await environment.stop()

    with open_log(home) as log:
        asyncio.run(write(EnvironmentClient(recipe, home, log)))


def first_look(home: Home, recipe: Recipe, reporter: Reporter, *, calls_reward: bool) -> FirstLook:
    """With `calls_reward`, the caller vouches for the owner's consent. A failing reward is reported as a warning.

    Raises ConfigError if the model can't read the prompts.
    """
    home.create()
    with open_log(home) as log:
        return asyncio.run(_look(home, recipe, reporter, calls_reward, log))


async def _look(home: Home, recipe: Recipe, reporter: Reporter, calls_reward: bool, log: IO[bytes]) -> FirstLook:
    settings, _ = config.load(home.config_file, os.environ, [f"rollout.engine={TRANSFORMERS.name}"])  # it starts sooner
    environment = EnvironmentWithCode(recipe, home, log, settings.reward, has_consent=calls_reward)
    try:
        _, preview = await read_preview(environment, recipe, home)
        if recipe.tools.agent:  # it writes its own prompts
            preview = replace(preview, prompt="", too_long=())
        if not calls_reward:
            return FirstLook(preview, lacks_tools=recipe.has_tools)
        (prompt,) = await environment.prompts([0])
        if recipe.tools.agent:
            await check_agent(environment, recipe.environment.max_turns, reporter)
        if recipe.has_tools:
            episodes = await environment.open_episodes(index=0, size=2, seed=0, step=0)
            episodes.close()
            prompt = episodes.transcript.prompt
            preview = replace(preview, prompt=await environment.verbatim(prompt.token_ids))
            _check_opening(home, recipe, prompt, reporter)
        short = with_sampling(recipe, max_new_tokens=min(MAX_TOKENS, recipe.sampling.max_new_tokens))
        length = counted(short.sampling.max_new_tokens, "token")
        reporter.note(f"Trying the reward functions on completions of up to {length}.")
        engine = engine_child(child_threads(settings), log)
        rollouts = StandaloneRollouts(short, home, settings, engine, environment, lambda text: None)
        images = await environment.pixels(prompt.images)
        completions = await _complete(rollouts, prompt.token_ids, images, recipe.sampling.group_size, reporter)
        return await _score(environment, recipe, preview, ScoringItem(0, prompt.token_ids, completions), reporter)
    finally:
        await environment.stop()


def _check_opening(home: Home, recipe: Recipe, prompt: Prompt, reporter: Reporter) -> None:
    if not prompt.text.strip():
        reporter.warn("The prompt is empty. Let reset return the task, or name prompts with --data")
    context = find_shape(recipe.model.source, home.models).max_positions
    if len(prompt.token_ids) + recipe.max_completion_tokens > context:
        too_long = too_long_text(prompt, recipe.max_completion_tokens, context)
        reporter.warn(f"With its tools, {too_long}, so no worker can sample it. Lower the limits of an episode")


async def _complete(
    rollouts: StandaloneRollouts, prompt: tuple[int, ...], images: tuple[Pixels, ...], count: int, reporter: Reporter
) -> tuple[tuple[int, ...], ...]:
    engine = rollouts.engine
    try:
        await rollouts.start()
        assert engine.version is not None
        sampled = await engine.generate(engine.version, [prompt], count, 0, images=[images] if images else ())
        assert isinstance(sampled, Generated), "nobody else changes this engine's version"
        return tuple(completion.token_ids for completion in sampled.completions[0])
    except P2prlError as error:
        reporter.note(f"The model can't generate here, so the end of the prompt stands in for a completion: {error}")
        return (prompt[-MAX_TOKENS:],) * count
    finally:
        await engine.stop()  # a reward model may need its memory


async def _score(
    environment: EnvironmentWithCode, recipe: Recipe, preview: Preview, item: ScoringItem, reporter: Reporter
) -> FirstLook:
    (text,) = await environment.texts(item.completions[:1])
    try:
        scores = await environment.run_reward_code(item)
    except P2prlError as error:
        reporter.warn(f"The reward code can't start: {error}")
        return FirstLook(preview=preview, completion=text, detail=str(error))
    if scores.failure or scores.is_unscored:
        num_failed = sum(map(bool, scores.errors))
        reporter.warn(f"{num_failed} of {len(scores.errors)} completions got no reward: {scores.failure or ABSTAINED}")
    if scores.warning:
        reporter.warn(scores.warning)
    return FirstLook(
        preview=preview,
        completion=text,
        reward=None if scores.errors[0] else scores.totals[0],
        detail=detail(recipe.reward.functions, scores.values[0], scores.errors[0]),
    )

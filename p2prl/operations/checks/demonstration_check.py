"""Show what a warm start will train on, and score some demonstrations with the recipe's rewards, before anyone trains."""

import asyncio
import itertools
import os
from collections.abc import Sequence
from contextlib import suppress

from p2prl import config
from p2prl.environments.display import cut_middle
from p2prl.environments.messages import EncodedDemonstration
from p2prl.errors import ConfigError
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.learner.demonstrations import count_rows, encode_demonstrations, left_out
from p2prl.operations.checks.demonstration_scores import score_sample, tell_of_scores
from p2prl.operations.inputs.data import store_data
from p2prl.operations.inputs.demonstrations import COLUMN_PREFIX, column_of_replies
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import schedule, template_of
from p2prl.runtime.children import open_log
from p2prl.runtime.paths import Home
from p2prl.runtime.text import counted, escape
from p2prl.step_records import Episode

MAX_SHOWN_CHARACTERS = 1200
MARKS = "\u27e6", "\u27e7"


def check_demonstrations(
    home: Home, recipe: Recipe, reporter: Reporter, *, runs_code: bool, source: str | None = None
) -> None:
    """With `runs_code`, the caller vouches for the owner's consent. Raises ConfigError if no row can be used.

    `source` is their file, whose own columns can score the rows that the task lacks.
    """
    if recipe.has_tools and not runs_code:
        command = f"{home.command} env show RECIPE --trust-code"
        reporter.note(f"Only the code knows its tools, so the demonstrations were not checked. To do that: {command}")
        return
    home.create()
    asyncio.run(_check(home, recipe, reporter, runs_code, source))


async def _check(home: Home, recipe: Recipe, reporter: Reporter, runs_code: bool, source: str | None) -> None:
    settings, _ = config.load(home.config_file, os.environ)
    with open_log(home) as log:
        environment = EnvironmentWithCode(recipe, home, log, settings.reward, has_consent=runs_code)
        try:
            encoded = await encode_demonstrations(recipe, home, environment)
            episodes = [each.episode for each in encoded if each.episode]
            reporter.note(_plan_text(recipe, episodes))
            for reason in left_out(encoded):
                reporter.warn(f"Left out of the demonstrations: {reason}.")
            for doubt in count_rows([each.doubt for each in encoded]):
                reporter.warn(f"Of the demonstrations, {doubt}.")
            shown = escape(cut_middle(await _marked(environment, episodes[0]), MAX_SHOWN_CHARACTERS), keep="\n")
            reporter.note(f"The first demonstration, with its trained tokens in {' '.join(MARKS)}:")
            for line in shown.split("\n"):
                reporter.note(f"    {line}")
            if recipe.has_reward_code and not runs_code:
                return
            indices = {row: each.index for row, each in enumerate(encoded) if each.index is not None}
            scored = await score_sample(environment, encoded, indices, reporter)
            if len(indices) < len(episodes) and (own := _with_own_rows(home, recipe, source)):
                await environment.stop()
                environment = EnvironmentWithCode(own, home, log, settings.reward, has_consent=runs_code)
                others = {row: row for row in await _own_rows(environment, encoded) if row not in indices}
                scored += await score_sample(environment, encoded, others, reporter)
                indices |= others
            tell_of_scores(recipe, scored, reporter)
            if num_unscored := len(episodes) - len(indices):
                reporter.note(
                    f"The rewards can't score {num_unscored:,} of the {len(episodes):,} demonstrations, for which no row of "
                    "the task and no reference was found. Compare their format with the task's."
                )
        finally:
            await environment.stop()


def _plan_text(recipe: Recipe, episodes: Sequence[Episode]) -> str:
    plan = schedule(recipe, len(episodes))
    num_tokens = sum(len(part) for episode in episodes for part in episode.parts[::2])
    return (
        f"Training begins with a warm start on {counted(len(episodes), 'demonstration')} with {num_tokens:,} trained "
        f"tokens: {counted(plan.epochs, 'epoch')} in {counted(plan.num_steps, 'step')}, at a rate of up to "
        f"{plan.learning_rate:g}."
    )


async def _marked(environment: EnvironmentWithCode, episode: Episode) -> str:
    """Each part is decoded with all before it, since a token's text can depend on those."""
    lengths = itertools.accumulate(map(len, episode.parts), initial=len(episode.prompt_ids))
    token_ids = tuple(itertools.chain(episode.prompt_ids, *episode.parts))
    prefixes = [await environment.verbatim(token_ids[:length]) for length in lengths]
    parts = [longer[len(shorter) :] for shorter, longer in itertools.pairwise(prefixes)]
    return prefixes[0] + "".join(part if number % 2 else part.join(MARKS) for number, part in enumerate(parts))


def _with_own_rows(home: Home, recipe: Recipe, source: str | None) -> Recipe | None:
    """Return the recipe with the demonstrations' file as its data, if that has the columns of the task."""
    if not source or source.startswith(COLUMN_PREFIX) or not template_of(recipe):
        return None
    params = {key: value for key, value in recipe.environment.params.items() if key not in ("hash", "revision")}
    with suppress(ConfigError):
        stored = store_data(
            home,
            "",
            params,
            Reporter(),
            source,
            has_reward=recipe.has_reward_code,
            has_reset=recipe.tools.rows_are_tasks,
        )
        replies = column_of_replies(source, template_of(recipe))
        if stored.converted.answer.lower() == replies.lower() and not recipe.has_reward_code:
            return None  # Each completion would be its own reference.
        environment = recipe.environment.model_copy(update={"name": stored.name, "params": stored.params})
        own = recipe.model_copy(
            update={"environment": environment, "eval": recipe.eval.model_copy(update={"sets": ()})}
        )
        vars(own)["swarm_id"] = recipe.swarm_id  # Code from peers is kept by swarm.
        return own
    return None


async def _own_rows(environment: EnvironmentWithCode, encoded: Sequence[EncodedDemonstration]) -> list[int]:
    ready = await environment.start()
    rows = range(len(encoded)) if ready.num_held_out == len(encoded) else ()
    return [row for row in rows if encoded[row].episode]

"""Show what a warm start will train on, and score some demonstrations with the recipe's rewards, before anyone trains."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from p2prl import config
from p2prl.data.demonstrations import count_rows
from p2prl.environments.display import cut_middle, fold_repeats
from p2prl.environments.messages import EncodedDemonstration
from p2prl.errors import ConfigError
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.learner.demonstrations import encode_demonstrations, left_out
from p2prl.node.startup.base_model import prepare_base
from p2prl.operations.checks.demonstration_scores import score_sample, tell_of_scores
from p2prl.operations.consent import require_consent
from p2prl.operations.inputs.data import store_data
from p2prl.operations.inputs.data_source import DataSource, absolute, file_states, remember
from p2prl.operations.inputs.demonstrations import COLUMN_PREFIX, column_of_replies
from p2prl.operations.inputs.images import rules_of_run
from p2prl.operations.reporter import Reporter
from p2prl.operations.upgrade import upgraded
from p2prl.recipe import Recipe, find
from p2prl.recipe.warm_start import schedule, template_of
from p2prl.runtime.children import open_log
from p2prl.runtime.paths import Home
from p2prl.runtime.text import counted, escape
from p2prl.step_records import Episode

MAX_SHOWN_CHARACTERS = 1200
MARKS = "\u27e6", "\u27e7"


class Span(msgspec.Struct, frozen=True):
    text: str
    is_trained: bool
    token_ids: tuple[int, ...]


class ShownDemonstration(msgspec.Struct, frozen=True):
    """`row` counts from 1 in the founder's file. A row that is not trained has no spans, and `left_out` says why."""

    row: int
    spans: tuple[Span, ...]
    left_out: str
    warnings: tuple[str, ...]

    @property
    def marked_text(self) -> str:
        return "".join(span.text.join(MARKS) if span.is_trained else span.text for span in self.spans)


def show_demonstrations(home: Home, name: str, trust_code: bool | None, reporter: Reporter) -> list[ShownDemonstration]:
    """Return every demonstration of a recipe as the leader will train on it. Raises P2prlError."""
    recipe, _ = upgraded(home, *find(name, (home.recipes,)), reporter)
    if not recipe.warm_start.hash:
        raise ConfigError(f"{recipe.name} has no demonstrations. Write it with --demonstrations FILE")
    if recipe.has_tools:  # Only the code knows its tools.
        require_consent(home, recipe, name, trust_code, reporter)
    home.create()
    return [*map(_shown, asyncio.run(_encode_alone(home, recipe, reporter)))]


async def _encode_alone(home: Home, recipe: Recipe, reporter: Reporter) -> list[EncodedDemonstration]:
    await prepare_base(recipe, home)
    settings, _ = config.load(home.config_file, os.environ)
    with open_log(home) as log:
        environment = EnvironmentWithCode(recipe, home, log, settings.reward, has_consent=recipe.has_tools)
        try:
            return await _encode(home, environment, reporter)
        finally:
            await environment.stop()


async def _encode(home: Home, environment: EnvironmentWithCode, reporter: Reporter) -> list[EncodedDemonstration]:
    """Encode all rows, and count those that are left out or changed."""
    encoded = await encode_demonstrations(
        environment.recipe,
        home,
        environment,
        with_texts=True,
        progress=lambda done, total: reporter.note(f"{done:,} of {total:,} demonstrations checked"),
    )
    for reason in left_out(encoded):
        reporter.warn(f"Left out of the demonstrations: {reason}.")
    for doubt in count_rows(((f"row {each.row}", doubt) for each in encoded for doubt in each.doubts), len(encoded)):
        reporter.warn(f"Of the demonstrations, {doubt}.")
    return encoded


def _shown(encoded: EncodedDemonstration) -> ShownDemonstration:
    pieces = (encoded.episode.prompt_ids, *encoded.episode.parts) if encoded.episode else ()
    spans = (
        Span(text=text, is_trained=number % 2 == 1, token_ids=token_ids)
        for number, (text, token_ids) in enumerate(zip(encoded.texts, pieces, strict=True))
    )
    return ShownDemonstration(row=encoded.row, spans=tuple(spans), left_out=encoded.fault, warnings=encoded.doubts)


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
            encoded = await _encode(home, environment, reporter)
            episodes = [each.episode for each in encoded if each.episode]
            reporter.note(_plan_text(recipe, episodes))
            first = _shown(next(each for each in encoded if each.episode))
            shown = escape(cut_middle(fold_repeats(first.marked_text), MAX_SHOWN_CHARACTERS), keep="\n")
            reporter.note(f"The first demonstration, with its trained tokens in {' '.join(MARKS)}:")
            for line in shown.split("\n"):
                reporter.note(f"    {line}")
            reporter.note(f"To see all of them: {home.command} recipe demonstrations RECIPE")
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
                    f"The rewards can't score {num_unscored:,} of the {len(episodes):,} demonstrations, since they match no "
                    "row of the task, and have no reference besides their reply. They are trained all the same."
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
            images=rules_of_run(home, recipe),
        )
        # By this record, the copy is deleted together with the demonstrations.
        remember(home, stored.name, DataSource(train=absolute(source), files=file_states(absolute(source))))
        replies = column_of_replies(home, recipe, source)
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

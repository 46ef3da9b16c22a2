"""Keep what a model was trained on out of its test set. Such a test row moves to the training side."""

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from tomlkit import TOMLDocument

from p2prl.core.lineage import Lineage
from p2prl.core.runs import stored_recipes
from p2prl.data.canonical import CHAT, OWN_COLUMNS, SPLIT, TOOLS, encode_row
from p2prl.data.columns import read_stored
from p2prl.data.demonstrations import task_of
from p2prl.data.files import TEST, TRAIN
from p2prl.environments.sources.canonical_rows import row_messages
from p2prl.errors import ConfigError
from p2prl.models.load import is_pinned_folder, original_files
from p2prl.operations.document import recipe_of, set_values
from p2prl.operations.inputs.data import keep_file, staged_file, stem_of
from p2prl.operations.inputs.data_source import recall, remember
from p2prl.operations.inputs.stored_rows import demonstrated_tasks, whole_file
from p2prl.operations.reporter import Reporter
from p2prl.recipe import EnvironmentSection, Recipe
from p2prl.runtime.paths import Home
from p2prl.runtime.text import counted


def stages_of(home: Home, recipe: Recipe) -> list[Recipe]:
    """Return a recipe and those that it continues, with the runs of this home that have trained its base model."""
    earlier = [link.parent for link in Lineage(recipe, home).path_to(recipe.swarm_id)]
    return [recipe, *earlier, *stages_of_base(home, recipe)]


def stages_of_base(home: Home, recipe: Recipe) -> list[Recipe]:
    record = (
        original_files(recipe.model.source, home.models).get("p2prl.json")
        if is_pinned_folder(recipe.model.source)
        else None
    )
    return stages_of_export(home, record.parent, after=recipe) if record else []


def stages_of_export(home: Home, folder: Path, after: Recipe | None = None) -> list[Recipe]:
    """Return the recipes that trained a model, if it was exported from a run of this home."""
    try:
        training = json.loads((folder / "p2prl.json").read_bytes())["training"]
        swarm = training["swarm"] if training["step"] else ""
    except OSError, ValueError, LookupError, TypeError, RecursionError:
        return []
    # The folder of a base model may since have been replaced by an export of a later run.
    earlier = (each for each, _ in stored_recipes(home) if after is None or each.model.hash != after.model.hash)
    trained = next((each for each in earlier if each.swarm_id.hex() == swarm), None)
    if trained is None:
        return []
    parents = [link.parent for link in Lineage(trained, home).path_to(trained.swarm_id)]
    return [trained, *parents] if after else stages_of(home, trained)


def keep_trained_out(
    home: Home, document: TOMLDocument, origin: Recipe, stages: Iterable[Recipe], reporter: Reporter
) -> None:
    """Do as `without_trained` for a document, which is a copy of `origin`."""
    recipe = recipe_of(document, "the recipe")
    vars(recipe)["swarm_id"] = origin.swarm_id  # Files from peers are kept by swarm.
    if (environment := without_trained(home, recipe, stages, reporter)) != recipe.environment:
        set_values(
            document, {"environment.name": environment.name, "environment.params.hash": environment.params["hash"]}
        )


def without_trained(home: Home, recipe: Recipe, stages: Iterable[Recipe], reporter: Reporter) -> EnvironmentSection:
    """Return the recipe's task with a test set that none of the `stages` has trained on. Raises ConfigError."""
    environment = recipe.environment
    others = [each for each in stages if each.environment.name != environment.name]
    path = whole_file(home, recipe, environment.name)
    if not others or path is None:
        return environment
    template = None if recipe.tools.rows_are_tasks else environment.params.get("template", "{question}")
    tests = [task for row in read_stored(path) if row[SPLIT] == TEST for task in _tasks(row, template)]
    trained = {task for stage in others for task in _trained_tasks(home, stage, template)}.intersection(tests)
    if not trained:
        return environment
    if trained.issuperset(tests):
        raise ConfigError("every test row is among the run's training rows or demonstrations; name others with --test")
    with staged_file(home) as staged:
        with staged.open("wb") as file:
            for row in read_stored(path):
                split = TRAIN if row.pop(SPLIT) == TRAIN or not trained.isdisjoint(_tasks(row, template)) else TEST
                file.write(encode_row(split, row, keeps_order=True))
        name, digest = keep_file(home, staged, stem_of(environment.name))
    if source := recall(home, environment.name):
        remember(home, name, source)
    count = sum(task in trained for task in tests)
    reporter.note(
        f"The test set leaves out {counted(count, 'row')} that the run trains on; {len(tests) - count:,} stay."
    )
    return environment.model_copy(update={"name": name, "params": environment.params | {"hash": digest}})


def _trained_tasks(home: Home, stage: Recipe, template: str | None) -> Iterator[str]:
    """Yield a stage's tasks in its own template and in the new one. Those that it also tests on are games."""
    for member in stage.environment.members:
        if path := whole_file(home, stage, member.name):
            templates = {template, template and member.params.get("template", template)}
            sides = {TRAIN: set[str](), TEST: set[str]()}
            for row in read_stored(path):
                sides[row[SPLIT]].update(task for each in templates for task in _tasks(row, each))
            yield from sides[TRAIN] - sides[TEST] if sides[TRAIN] else sides[TEST]
    if template:
        yield from demonstrated_tasks(home, stage)
        yield from (task_of([{"role": "user", "content": each.user}]) for each in stage.environment.examples)


def _tasks(row: dict[str, Any], template: str | None) -> list[str]:
    """Return a row's task, or none if it lacks the template's columns. Without a template, the whole row is the task."""
    if template is None:
        ours = ("split", *OWN_COLUMNS, CHAT, TOOLS)
        return [json.dumps({name: value for name, value in row.items() if name not in ours}, sort_keys=True)]
    with suppress(ConfigError):
        return [task_of(row_messages(row, "", template))]
    return []

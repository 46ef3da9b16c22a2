"""Bring a founder's changes into a copy of a recipe: new reward functions, and changed data or demonstrations."""

import json
import os
import shlex
from pathlib import Path

from tomlkit import TOMLDocument

from p2prl.data import canonical
from p2prl.data.demonstrations import file_name
from p2prl.data.gallery import ImageRules
from p2prl.errors import ConfigError
from p2prl.founder_code import consent
from p2prl.founder_code.gather import gather
from p2prl.founder_code.source import outline
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.operations.document import Settings, recipe_of, set_values
from p2prl.operations.inputs.data_source import DataSource, absolute, file_states, held_out_copy, recall, remember
from p2prl.operations.inputs.demonstrations import COLUMN_PREFIX, set_demonstrations
from p2prl.operations.inputs.model_checks import cached_model
from p2prl.operations.inputs.prompt_format import set_format, strings_of
from p2prl.operations.inputs.reward_file import RewardFile, renew_reward
from p2prl.operations.inputs.stored_rows import whole_file
from p2prl.operations.inputs.task import kept_keys, make_task, names_data
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

LABEL = "the edited recipe"


def renew_reward_code(
    home: Home,
    document: TOMLDocument,
    before: Recipe,
    folder: Path,
    reporter: Reporter,
    *,
    is_dry: bool = False,
    best_by: str = "",
) -> None:
    """Update [reward] from the reward file in `folder`, as it is now.

    Functions that were added or removed since the recipe `before` come and go, unless the user has edited their list.
    If that list lacks the function `best_by`, it joins the others with the weight 0, since it is only meant to judge.
    """
    reward = recipe_of(document, LABEL).reward
    path = folder / reward.file
    if not path.is_file():
        return
    gathered = gather(path, [])
    now = outline(gathered.bundle.files[gathered.bundle.entry], path.name, gathered.modules)
    stored = consent.stored_bundle(before, home) if before.has_reward_code else None
    known = outline(stored.files[stored.entry], path.name).names if stored else frozenset[str]()
    unlisted = [name for name in now.functions if name not in reward.functions]
    weights = dict(zip(reward.functions, reward.all_weights, strict=True))
    present = now.names | {before.tools.environment_name}
    new = [name for name in unlisted if name not in known]
    has_others = any(name in present and name != best_by for name in (*weights, *new))
    measure = {best_by: 0.0} if best_by in unlisted and has_others else {}
    added = [name for name in new if name not in measure]
    renewed = {name: weight for name, weight in weights.items() if name in present} | dict.fromkeys(added, 1.0)
    is_as_before = (reward.hash, reward.functions) == (before.reward.hash, before.reward.functions)
    if stored and is_as_before and renewed and renewed != weights:
        for name in added:
            reporter.note(f"{name} is new in {path.name}, and counts with the weight 1. To change that, edit [reward].")
        for name in sorted(weights.keys() - renewed.keys()):
            reporter.warn(f"{name} is no longer in {path.name}, and no longer counts.")
    else:
        renewed = weights
        if added:
            reporter.warn(f"Not taken as rewards, since reward.functions does not list them: {', '.join(added)}")
    if measure:
        reporter.note(f"{best_by} gets the weight 0, so it judges versions and does not change the training.")
    if (chosen := renewed | measure) != weights:
        set_values(document, {"reward.functions": list(chosen), "reward.weights": list(chosen.values())})
    renew_reward(home, recipe_of(document, LABEL), folder, document, reporter, is_dry=is_dry)


def reward_file_of(home: Home, recipe: Recipe, folder: Path | None) -> RewardFile:
    """Read a recipe's reward code from the file in `folder`, or else from this node's copy."""
    reward = recipe.reward
    if folder is not None and (folder / reward.file).is_file():
        path = folder / reward.file
    elif unpacked := consent.unpack(recipe, home):
        path = unpacked[1] / unpacked[0].entry
    else:
        raise ConfigError(f"the reward file {reward.file} of {recipe.name} is not here. Put it beside that recipe")
    return RewardFile(
        f"{path}:{','.join(reward.functions)}",
        files=[path.parent / name for name in reward.files],
        tool_names=[recipe.tools.environment_name],
        agent=recipe.tools.agent,
    )


def renew_data(
    home: Home,
    document: TOMLDocument,
    folder: Path | None,
    given: DataSource,
    reporter: Reporter,
    demonstrated: frozenset[str] = frozenset(),
    images: ImageRules = ImageRules(),
) -> None:
    """Convert the data that the user has `given`, or else the recipe's own if its files have changed.

    `folder` is that of the edited recipe. Without such a file, the user asked for no change that they didn't name.
    """
    if given.params.keys() == {"columns"} and not (given.train or given.test):  # The converted rows have them all.
        set_values(document, {"environment.params.columns": given.params["columns"]})
        given = DataSource(train="")
    recipe = recipe_of(document, LABEL)
    known = recall(home, recipe.environment.name)
    if not (given.train or given.test or given.params):
        if known is None or not known.was_edited:
            return
        if folder is None:
            reporter.warn(
                f"The data has changed, and is not read again. To train on it, add --data {shlex.quote(known.train)}"
            )
            return
        reporter.note(
            f"The data has changed, so {' and '.join(filter(None, (known.train, known.test)))} is read again."
        )
    source = known or DataSource(train="")
    name = given.train or source.train
    if not name:
        raise ConfigError("this machine does not know where the recipe's data came from. Name it with --data DATA")
    params: Settings = {}
    if not (names_data(name) and names_data(recipe.environment.name)):
        source = DataSource(train=name)
    else:
        params = source.chosen_params(recipe.environment)
        if not given.train and "encoding" in source.params:  # It belongs to that file.
            params["encoding"] = source.params["encoding"]
        if known is None and not given.test:
            reporter.warn("If the run has a test set of its own, name it again with --test.")
    reward = reward_file_of(home, recipe, folder) if recipe.has_reward_code else None
    params = {key: value for key, value in params.items() if key != "grader" or reward is None} | given.params
    task = make_task(
        home,
        name,
        params,
        reporter,
        test=given.test or _earlier_test(home, recipe, source.test),
        reward=reward,
        num_shots=source.num_shots,
        tools=recipe.tools,
        earlier=_data_file(home, recipe),
        demonstrated=demonstrated,
        images=images,
    )
    kept = {key: value for key, value in document.unwrap()["environment"].items() if key in kept_keys(recipe)}
    document["environment"] = {key: value for key, value in task.environment.items() if key != "examples"} | kept
    strings = strings_of(home, document, task)
    model = cached_model(home, recipe.model.source) if strings else None
    if model and (template := FolderTokenizer(model, recipe.model.tokenizer_options).template):
        for note in set_format(document, recipe, template, strings):
            reporter.note(note)


def read_demonstrations(
    home: Home, document: TOMLDocument, source: str | None, params: Settings, reporter: Reporter, images: ImageRules
) -> None:
    """Do as `set_demonstrations` does, and remember where they came from."""
    set_demonstrations(home, document, source, params, reporter, images)
    if source:
        name = absolute(source)
        known = DataSource(train=name, params=dict(params), files=file_states(name))
        remember(home, file_name(document.unwrap()["warm_start"]["hash"]), known)


def renew_demonstrations(
    home: Home, document: TOMLDocument, before: Recipe, reporter: Reporter, images: ImageRules
) -> None:
    """Read the demonstrations of the recipe `before` again, if their file or the data has changed."""
    recipe = recipe_of(document, LABEL)
    if not before.warm_start.hash or recipe.warm_start.hash != before.warm_start.hash:
        return
    if (known := recall(home, file_name(before.warm_start.hash))) is None:
        reporter.note(
            "The demonstrations are those that were stored. To read a corrected file, add --demonstrations FILE"
        )
    elif known.was_edited or (known.train.startswith(COLUMN_PREFIX) and recipe.environment != before.environment):
        reporter.note(f"The demonstrations have changed, so {known.train} is read again.")
        read_demonstrations(home, document, known.train, known.params, reporter, images)


def warn_of_edited_demonstrations(home: Home, recipe: Recipe, reporter: Reporter) -> None:
    known = recall(home, file_name(recipe.warm_start.hash)) if recipe.warm_start.hash else None
    if known and known.was_edited:
        reporter.warn(
            f"{known.train} has changed, and the recipe has the demonstrations as they were. To make the warm start from the "
            f"new ones, write the recipe again, or let its run go on with `recipe continue --version "
            f"{recipe.warm_start_step - 1}`."
        )


def _earlier_test(home: Home, recipe: Recipe, name: str) -> str:
    """Return the run's test set. If its file is gone, as that of a script's rows is, the converted data still has them."""
    data = _data_file(home, recipe)
    if not os.path.isabs(name) or os.path.exists(name) or data is None or not canonical.is_canonical(data):
        return name
    added = (*canonical.OWN_COLUMNS, canonical.CHAT, canonical.TOOLS)
    with data.open("rb") as lines:
        rows = (row for row in map(json.loads, lines) if row[canonical.SPLIT] == "test")
        text = "\n".join(json.dumps({key: value for key, value in row.items() if key not in added}) for row in rows)
    copy = held_out_copy(home, recipe.environment.name)
    replace_file(copy, text.encode())
    return str(copy)


def _data_file(home: Home, recipe: Recipe) -> Path | None:
    """Return where the recipe's converted data lies if it is on this machine; None if it trains on no data set."""
    names = [member.name for member in recipe.environment.members if member.name.startswith("dataset:")]
    if not names:
        return None
    return whole_file(home, recipe, names[0]) or home.datasets / Path(names[0].removeprefix("dataset:")).name

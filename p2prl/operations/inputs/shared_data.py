"""Send members only the columns that a recipe reads, and tell the founder all that members get.

The whole converted file stays in the founder's home, so that edited code can have a column back, with every row on its side.
"""

import asyncio
import json
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from tomlkit import TOMLDocument

from p2prl import config
from p2prl.data.canonical import WITHHELD, CanonicalFile
from p2prl.data.columns import column_names
from p2prl.environments.messages import RewardInput
from p2prl.environments.sources.canonical_rows import row_columns, row_messages
from p2prl.errors import ConfigError, P2prlError
from p2prl.founder_code import consent
from p2prl.founder_code.client import RewardClient
from p2prl.founder_code.lookups import looked_up_columns
from p2prl.founder_code.tool_session import ToolSession
from p2prl.founder_code.withheld import label
from p2prl.models.images.marks import marks_in
from p2prl.operations.document import recipe_of
from p2prl.operations.inputs.data import listed_columns, share_file, stem_of
from p2prl.operations.inputs.data_source import recall, remember
from p2prl.operations.inputs.stored_rows import data_file, whole_file
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.records import Pixels
from p2prl.runtime.children import open_log
from p2prl.runtime.paths import Home
from p2prl.runtime.text import counted

MAX_LISTED = 50


def share_columns(
    home: Home,
    document: TOMLDocument,
    origin: Recipe,
    may_run: Callable[[Recipe], bool] = lambda recipe: False,
    converted: str = "",
) -> None:
    """Let the document's data sets have just the columns that it reads. `origin` is the recipe that it is a copy of.

    `may_run` says whether the recipe's code may be called, to find the columns whose lookup its text does not show.
    `converted` names a data set that has just been converted for this reward, and so has those columns already.
    """
    recipe = recipe_of(document, "the recipe")
    vars(recipe)["swarm_id"] = origin.swarm_id  # Files from peers are kept by swarm.
    values: Any = document
    members = values["environment"].get("mix") or [values["environment"]]
    for table in (*members, *values.get("eval", {}).get("sets", ())):
        has_code = recipe.has_reward_code and any(table is member for member in members)
        bundle = consent.stored_bundle(recipe, home) if has_code else None
        if data_file(home, recipe, table["name"]) is None or (has_code and bundle is None):
            continue
        words = bundle and looked_up_columns(bundle.files, recipe.reward.functions, recipe.tools)
        withheld = _share(home, recipe, table, words, is_done=table is members[0] and table["name"] == converted)
        is_tried = (table["name"], recipe.reward.hash) == (origin.environment.name, origin.reward.hash)
        if has_code and withheld and not is_tried and may_run(recipe):
            read = asyncio.run(_read_in_trial(home, recipe, table["name"], table["params"], withheld))
            if read:
                table["params"]["columns"] = sorted({*listed_columns(table["params"]), *read})
                _share(home, recipe, table, words)


def _share(
    home: Home, recipe: Recipe, table: Any, words: Collection[str] | None, *, is_done: bool = False
) -> list[str]:
    """Name the file with the right columns in `table`, unless that `is_done`, and return those that it withholds."""
    name = str(table["name"])
    path, whole = data_file(home, recipe, name), whole_file(home, recipe, name)
    assert path is not None and whole is not None
    known = recall(home, name)
    params = {**(known.params if known else {}), "columns": [], **table["params"].unwrap()}
    wanted = {word.casefold() for word in (*(words or ()), *listed_columns(params))}
    absent = column_names(whole)[1] if wanted else []
    if lacking := [column for column in absent if column.casefold() in wanted]:
        raise ConfigError(f"this machine lacks {label(lacking[0])} of {name}. Name the original data with --data DATA")
    if is_done:
        return column_names(path)[1]
    shared = share_file(home, whole, stem_of(name), params, words)
    if shared.hash != params.get("hash") and "hash" in params:
        table["name"] = shared.name
        table["params"]["hash"] = shared.hash
        if known:
            remember(home, shared.name, known)
    return shared.withheld


async def _read_in_trial(
    home: Home, recipe: Recipe, name: str, params: Mapping[str, Any], withheld: Collection[str]
) -> list[str]:
    """Call the code on the first row, and again with each withheld column that it asks for."""
    shared, whole = data_file(home, recipe, name), whole_file(home, recipe, name)
    assert shared is not None and whole is not None
    row, where = CanonicalFile(shared).row(0)
    values = row_columns(CanonicalFile(whole).row(0)[0])
    columns = row_columns(row)
    messages = tuple(row_messages(row, where, params["template"]))
    marks = marks_in(json.dumps(row)) if recipe.image_files else ()
    blanks = tuple(Pixels(*mark, bytes(3 * mark.width * mark.height)) for mark in marks)  # Only columns matter here.
    size = recipe.sampling.group_size
    read: list[str] = []
    home.create()
    with open_log(home) as log:
        client = RewardClient(recipe, home, config.load(home.config_file, os.environ)[0].reward, log, has_consent=True)
        try:
            while True:
                group = RewardInput(messages, json.dumps(columns), ("0",) * size, ((0,),) * size, images=blanks)
                errors = await _errors(client, recipe, group, key=len(read))
                unread = (column for column in withheld if column in values and column not in read)
                asked = next((column for column in unread if any(label(column) in error for error in errors)), None)
                if asked is None:
                    return read
                read.append(asked)
                columns[asked] = values[asked]
                columns[WITHHELD] = [column for column in columns[WITHHELD] if column != asked]
        finally:
            await client.stop()


async def _errors(client: RewardClient, recipe: Recipe, group: RewardInput, key: int) -> Iterable[str]:
    session = ToolSession(client, key)
    try:
        if not recipe.has_tools:
            return (await client.score(group)).errors
        await session.reset(group, len(group.completions), 0)
        return (await session.score(group)).errors
    except P2prlError as error:
        return [str(error)]
    finally:
        session.close()


def tell_what_members_get(home: Home, recipe: Recipe, reporter: Reporter) -> None:
    sent = set[str]()
    withheld = set[str]()
    for member in (*recipe.environment.members, *recipe.eval.sets):
        if path := data_file(home, recipe, member.name):
            present, absent = column_names(path)
            sent.update(f"parts of {name}" if name in absent else name for name in present)
            withheld.update(name for name in absent if name not in (*present, "reference"))
    bundle = consent.stored_bundle(recipe, home) if recipe.has_reward_code else None
    parts = [
        sent and f"the columns {_listing(sent)}",
        recipe.image_files and "the images, without their metadata",
        recipe.warm_start.hash and "the demonstrations",
        bundle and f"the files {bundle.listing}, with their comments",
        recipe.environment.system and "the system prompt",
        recipe.environment.examples and counted(len(recipe.environment.examples), "few-shot row"),
    ]
    if listed := "; ".join(part for part in parts if part):
        reporter.note(f"Every member gets, and can read: the recipe; {listed}.")
    if withheld:
        reporter.note(f"Nothing reads these columns, so members get only their names: {_listing(withheld)}.")


def _listing(names: Collection[str]) -> str:
    more = f" and {len(names) - MAX_LISTED:,} more" if len(names) > MAX_LISTED else ""
    return ", ".join(sorted(names)[:MAX_LISTED]) + more

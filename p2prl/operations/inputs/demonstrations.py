"""Read the value of `--demonstrations`, store its rows by their hash, and name them in a recipe's [warm_start]."""

import itertools
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import msgspec
from blake3 import blake3
from tomlkit import TOMLDocument

from p2prl.core.lineage import Lineage
from p2prl.data import demonstrations, image_file
from p2prl.data.chats import THOUGHT, Turn
from p2prl.data.demonstration_rows import CHATS, REPLIES, THOUGHTS, DemonstrationRow, TaskColumns, rows_within
from p2prl.data.demonstrations import MAX_BYTES, MAX_ROWS, Demonstration, count_rows
from p2prl.data.files import TRAIN, split_of
from p2prl.data.gallery import Gallery, ImageRules
from p2prl.data.layout import known_columns
from p2prl.data.prompt_template import is_empty, lookup
from p2prl.data.readers import read_rows
from p2prl.data.tables import Reading, folded
from p2prl.environments.sources.dataset import IMAGE_PARAMS
from p2prl.errors import ConfigError
from p2prl.models.chat.thoughts import THINK_CLOSE, THINK_OPEN
from p2prl.models.chat.tool_messages import split_tools
from p2prl.operations.document import recipe_of, set_values
from p2prl.operations.inputs.data import source_files
from p2prl.operations.inputs.data_source import recall
from p2prl.operations.inputs.images import keep_images, open_gallery
from p2prl.operations.inputs.stored_rows import open_rows
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import template_of
from p2prl.runtime.paths import Home, link, replace_file

COLUMN_PREFIX = "column:"
MAX_FROM_COLUMN = 2000
MAX_NAMED = 50
PROGRESS_ROWS = 5000
TOO_MANY = "Take fewer, or train on all of them with TRL's SFTTrainer and name its result with --model"


def set_demonstrations(
    home: Home,
    document: TOMLDocument,
    source: str | None,
    params: Mapping[str, Any],
    reporter: Reporter,
    images: ImageRules = ImageRules(),
) -> None:
    """Store the rows of `source` for the document's task. None keeps the document's, and "" removes them."""
    if source == "":
        document.pop("warm_start", None)
    if not source:
        return
    with open_gallery(home, images) as gallery:
        content = _read(home, document, source, params, reporter, gallery)
        is_own = not source.startswith(COLUMN_PREFIX)  # Otherwise their images are the task's.
        named = keep_images(home, gallery, content.splitlines() if is_own else (), reporter)
    for key in IMAGE_PARAMS:
        document.get("warm_start", {}).pop(key, None)
    set_values(
        document, {f"warm_start.{key}": value for key, value in ({"hash": _store(home, content)} | named).items()}
    )


def _read(
    home: Home, document: TOMLDocument, source: str, params: Mapping[str, Any], reporter: Reporter, gallery: Gallery
) -> bytes:
    """Return the file of demonstrations."""
    recipe = recipe_of(document, "the recipe")
    task = _task_columns(home, recipe, params)
    tally = _Tally()
    if source.startswith(COLUMN_PREFIX):
        rows = _from_column(home, recipe, source.removeprefix(COLUMN_PREFIX), task, tally, reporter)
    else:
        rows = _from_files(source, task, params, tally, reporter, gallery)
    content = bytearray()
    wording = demonstrations.wording_of(task.template)
    for number, row in enumerate(rows, 1):
        place = 0 if tally.num_rows == number else tally.num_rows
        content += demonstrations.encode_file([msgspec.structs.replace(row, wording=wording, row=place)])
        if number > MAX_ROWS or len(content) > MAX_BYTES:
            limit = f"{MAX_ROWS:,} rows" if number > MAX_ROWS else f"{MAX_BYTES // 2**20} MiB"
            raise ConfigError(f"{source} has more than {limit} of demonstrations. {TOO_MANY}")
        if number % PROGRESS_ROWS == 0:
            reporter.note(f"{number:,} demonstrations read")
    if not content:
        causes = ". ".join(count_rows(tally.faults, tally.num_rows)) or "name other demonstrations"
        raise ConfigError(f"{source} has no rows to train on: {causes}")
    tally.tell(reporter)
    return bytes(content)


class _Tally:
    """What became of the rows that were read. `faults` and `remarks` have the name of a row, and what is said of it."""

    def __init__(self) -> None:
        self.num_rows = 0
        self.faults: list[tuple[str, str]] = []
        self.remarks: list[tuple[str, str]] = []
        self.taken: dict[str, None] = {}
        self.unused: dict[str, None] = {}

    def read(self, row: DemonstrationRow, where: str, read: Callable[[], Demonstration]) -> Demonstration | None:
        """Count a row, and return None if it is left out."""
        self.num_rows += 1
        try:
            demonstration = read()
        except ConfigError as error:
            self.faults.append((where, f"can't be trained: {error}"))
            return None
        self.remarks += ((where, remark) for remark in dict.fromkeys(row.remarks))
        return demonstration

    def leave_out_if_bad(self, row: DemonstrationRow, where: str, *, reads_label: bool = True) -> bool:
        if why := row.rejection(reads_label=reads_label):
            self.num_rows += 1
            self.faults.append((where, why))
        return bool(why)

    def tell(self, reporter: Reporter) -> None:
        if self.taken:
            reporter.note(f"The demonstrations take {', and '.join(self.taken)}.")
        if self.unused:
            names = ", ".join(itertools.islice(self.unused, MAX_NAMED))
            reporter.warn(f"These columns of the demonstrations are not used: {names}.")
        for fault in count_rows(self.faults, self.num_rows):
            reporter.warn(f"Left out of the demonstrations: {fault}.")
        for remark in count_rows(self.remarks, self.num_rows):
            reporter.warn(f"Of the demonstrations, {remark}.")


def _task_columns(home: Home, recipe: Recipe, params: Mapping[str, Any]) -> TaskColumns:
    source = recall(home, recipe.environment.name)
    return TaskColumns(
        template=template_of(recipe),
        answer=str(params.get("answer") or (source.params.get("answer", "") if source else "")),
        grader="" if recipe.has_reward_code else str(recipe.environment.params.get("grader", "")),
        has_turns=recipe.has_tools,
    )


def show_thoughts(home: Home, recipe: Recipe) -> bool:
    """Whether at least half of the recipe's demonstrations end with a thought, as far as this home has them."""
    folders = home.data_folders(recipe.swarm_id)
    if not recipe.warm_start.hash or not demonstrations.find_file(recipe.warm_start.hash, folders):
        return False
    rows = demonstrations.read_file(recipe.warm_start.hash, folders)
    return 2 * sum(_has_thought(row.completion[-1]) for row in rows) >= len(rows)


def _has_thought(turn: Turn) -> bool:
    inline, mark, _ = turn["content"].partition(THINK_CLOSE)
    return bool(turn.get(THOUGHT, "").strip() or (mark and inline.replace(THINK_OPEN, "").strip()))


def keep_demonstrations(home: Home, origin: Recipe) -> None:
    """Make those of a recipe available to its copies, although they may have come from peers, in any stage of its run."""
    if not origin.warm_start.hash:
        return
    swarms = (origin.swarm_id, origin.root_id, *Lineage(origin, home).links)
    folders = [home.of(swarm).data for swarm in swarms]
    if path := demonstrations.find_file(origin.warm_start.hash, folders):
        _store(home, path.read_bytes())
    name = image_file.file_name(origin.warm_start.image_file)
    for path in (folder / name for folder in folders):
        if path.is_file() and not (home.datasets / name).exists():
            link(path, home.datasets / name)


def has_warm_start(parent: Recipe, successor: Recipe, step: int) -> bool:
    """Whether the parent's version at `step` has learned the successor's demonstrations already."""
    return successor.warm_start.hash == parent.warm_start.hash and 0 < parent.warm_start_step <= step


def settle_warm_start(
    home: Home, document: TOMLDocument, parent: Recipe, step: int, reporter: Reporter, *, is_asked_for: bool
) -> bool:
    """Return whether a successor from `step` begins with a warm start.

    One that is in the weights stays in the recipe, so that no later stage repeats it, and results can still separate it.
    A second one must be asked for, since a script's demonstrations get another hash with one more row or another template.
    """
    is_in_weights = 0 < parent.warm_start_step <= step
    has_others = document.get("warm_start", {}).get("hash") not in (None, parent.warm_start.hash)
    if is_in_weights and has_others and not is_asked_for:
        reporter.warn(
            f"Version {parent.warm_start_step} is a warm start already, so the changed demonstrations are not used. To train "
            f"on them as well: {home.command} recipe continue --demonstrations FILE"
        )
        del document["warm_start"]
    if is_in_weights and "warm_start" not in document:
        document["warm_start"] = parent.warm_start.model_dump(exclude_defaults=True)
    draft = recipe_of(document, "the edited recipe")
    if not has_warm_start(parent, draft, step):
        return bool(draft.warm_start.hash)
    if draft.warm_start != parent.warm_start:
        reporter.warn(
            f"Version {parent.warm_start_step} is the warm start, and it is not repeated, so [warm_start] has no effect. To "
            f"make it anew, add --version {parent.warm_start_step - 1}"
        )
    return False


def column_of_replies(home: Home, recipe: Recipe, source: str) -> str:
    """Return the column from which the first row of a file takes its completion."""
    task = _task_columns(home, recipe, {})
    columns, _ = next(_training_rows(source, task, {"images": "drop"}, Reporter()), ({}, ""))
    return DemonstrationRow(columns, task).reply_column


def _store(home: Home, content: bytes) -> str:
    digest = blake3(content).hexdigest()
    home.datasets.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(home.datasets / demonstrations.file_name(digest), content)
    return digest


def _training_rows(
    source: str, task: TaskColumns, params: Mapping[str, Any], reporter: Reporter, gallery: Gallery | None = None
) -> Iterator[tuple[Mapping[str, Any], str]]:
    known = {*known_columns(task.template, ""), *map(folded, (*task.reply_columns, *CHATS, *THOUGHTS))}
    reading = Reading(known, str(params.get("encoding", "")), images=str(params.get("images", "")), gallery=gallery)
    num_skipped = 0
    for file in source_files(source, reporter):
        for row in read_rows(file.path, reading) if file.split in ("", TRAIN) else ():
            declared = row.columns.get("split") or row.part
            if isinstance(declared, str) and split_of(declared) not in ("", TRAIN):
                num_skipped += 1
                continue
            for columns in rows_within(row.columns, task):
                yield columns, row.where
    if num_skipped:
        reporter.note(f"{num_skipped:,} rows of {source} are marked for validation or tests, and are left out.")
    for guess in reading.guesses:
        reporter.warn(guess.text)


def _from_files(
    source: str, task: TaskColumns, params: Mapping[str, Any], tally: _Tally, reporter: Reporter, gallery: Gallery
) -> Iterator[Demonstration]:
    for columns, where in _training_rows(source, task, params, reporter, gallery):
        row = DemonstrationRow(columns, task)
        if not tally.leave_out_if_bad(row, where) and (demonstration := tally.read(row, where, row.read)):
            taken = {"replies": row.reply_column or row.chat_column, "thoughts": row.thought_column}
            tally.taken |= {f"their {what} from the column {name}": None for what, name in taken.items() if name}
            tally.unused |= dict.fromkeys(row.unused_columns)
            yield demonstration


def _from_column(
    home: Home, recipe: Recipe, name: str, task: TaskColumns, tally: _Tally, reporter: Reporter
) -> Iterator[Demonstration]:
    """Rows with an empty cell are skipped, so a founder may write solutions for only a few."""
    if (rows := open_rows(home, recipe)) is None:
        raise ConfigError(f"{COLUMN_PREFIX}{name} needs a task from one data set. Add --data FILE, or name a file")
    indices = range(len(rows.file.split.training))
    stored = (rows.file.row(index)[0] for index in indices)
    filled = [
        index
        for index, columns in zip(indices, stored, strict=True)
        if lookup(columns, name) in ([], {}) or not is_empty(lookup(columns, name))
    ]
    if not filled:
        known = (column for column in rows.file.row(0)[0] if not column.startswith("_"))
        raise ConfigError(f"no training row has a value in the column {name!r}. The columns are {', '.join(known)}")
    if len(filled) > MAX_FROM_COLUMN:
        reporter.note(f"{MAX_FROM_COLUMN:,} of the {len(filled):,} training rows become demonstrations.")
        filled = [filled[number * len(filled) // MAX_FROM_COLUMN] for number in range(MAX_FROM_COLUMN)]
    for index in filled:
        columns, where = rows.file.row(index)
        prompt, tools = split_tools(rows.messages(index))
        row = DemonstrationRow(columns, task)
        if tally.leave_out_if_bad(row, where, reads_label=name.lower() in REPLIES):
            continue
        if demonstration := tally.read(row, where, partial(row.read_reply, name, prompt, [*map(dict, tools)])):
            yield demonstration

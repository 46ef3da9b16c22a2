"""Decide whether the strings of a new recipe's data set go through the chat template."""

from collections.abc import Sequence

from tomlkit import TOMLDocument

from p2prl.environments.mixture import num_held_out_of
from p2prl.environments.protocol import HELD_OUT_FROM, ChatEnvironment
from p2prl.environments.spec import open_environment, recipe_spec
from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import ChatTemplate, Message
from p2prl.operations.document import recipe_of, set_values
from p2prl.operations.inputs.task import Task
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.paths import Home
from p2prl.runtime.text import quote

KEY = "model.text_prompts"
MAX_READ = 1000  # prompts of each split
NOTES = {
    "exact": f"The prompts already have the chat template, so the model gets them as they are ({KEY} = exact).",
    "message": (
        "Each prompt is a string, which becomes a user message in the model's chat template. TRL would pass it on as it is; "
        f"for that, add --set {KEY}=exact"
    ),
}


def _read_prompts(home: Home, recipe: Recipe) -> list[Sequence[Message]]:
    """Return prompts from all over a converted data set."""
    rows = open_environment(recipe_spec(recipe, data_folders((home.datasets,))))
    if not isinstance(rows, ChatEnvironment):
        return []
    sizes = {0: rows.num_prompts or 0, HELD_OUT_FROM: num_held_out_of(rows) or 0}
    return [rows.messages(first + row) for first, size in sizes.items() for row in range(0, size, size // MAX_READ + 1)]


def strings_of(home: Home, document: TOMLDocument, task: Task | None) -> list[Sequence[Message]]:
    """Return the prompts of a document's new task if they are the strings of a data set, and else none."""
    recipe = recipe_of(document, "the recipe")
    if task is not None and task.is_chat and recipe.model.text_prompts == "exact":
        raise ConfigError(f"the prompts are lists of messages, which need the chat template. Set {KEY}=message")
    if task is None or not task.is_data or task.is_chat:
        return []
    return _read_prompts(home, recipe)


def set_format(
    document: TOMLDocument, recipe: Recipe, template: ChatTemplate, prompts: Sequence[Sequence[Message]]
) -> list[str]:
    """Write `model.text_prompts` into the document of `recipe` if the prompts need it, and return what to tell the user."""
    written = recipe.model.text_prompts if "text_prompts" in recipe.model.model_fields_set else None
    chosen = _choose_format(template, prompts, written)
    if written is None and chosen == "exact":
        set_values(document, {KEY: chosen})
    if written == "exact" and not template.is_applied_to(prompts[0][-1]["content"]):
        return [f"The model gets the prompts without its chat template. To apply that, add --set {KEY}=message"]
    return [] if written else [NOTES[chosen]]


def _choose_format(template: ChatTemplate, prompts: Sequence[Sequence[Message]], chosen: str | None) -> str:
    """Return the value of `model.text_prompts` for data whose prompts are strings. `chosen` is the user's own. Pure."""
    texts = [messages[-1]["content"] for messages in prompts]
    formatted = [text for text in texts if template.is_applied_to(text)]
    if chosen is None and 0 < len(formatted) < len(texts):
        plain = next(text for text in texts if not template.is_applied_to(text))
        raise ConfigError(
            f"some prompts already have the chat template, like {quote(formatted[0][:80])}, and others don't, like "
            f"{quote(plain[:80])}. Make them alike, or choose for all with --set {KEY}=exact or {KEY}=message"
        )
    chosen = chosen or ("exact" if formatted else "message")
    if chosen == "exact" and any(len(messages) > 1 for messages in prompts):
        raise ConfigError(
            "the prompts are given to the model as they are, so the data's column of system prompts can't be added. Write it "
            "into the prompts and remove the column"
        )
    return chosen

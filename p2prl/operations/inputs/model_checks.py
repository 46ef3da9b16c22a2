"""Fit a new recipe to its model: chat template options, thinking, and the layers that LoRA adapts.

A model that can't be trained at all is refused earlier, by `models.load`, before its weights are downloaded.
"""

import asyncio
import json
import shlex
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import tomlkit
from tomlkit import TOMLDocument

from p2prl.data.encoding import read_small
from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import ChatTemplate, Message, as_messages
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.load import model_folder
from p2prl.models.shape import Shape, find_shape, prepared_shape
from p2prl.node.startup.base_model import prepare_model
from p2prl.operations.document import recipe_of, set_values
from p2prl.operations.inputs.demonstrations import show_thoughts
from p2prl.operations.inputs.images import set_images
from p2prl.operations.inputs.prompt_format import set_format
from p2prl.recipe import Recipe
from p2prl.recipe.sections import ALL_LINEAR, LINEAR_LAYERS
from p2prl.runtime.paths import Home

PROMPT_KEYS = ("model.template_options", "model.chat_template", "sampling.stop")
THINKING_TOKENS = 4096  # a length within which most reasoning on a short task ends
MIN_THINKING_TOKENS = 2048  # a recipe with this length is taken to want thinking


def check_source(source: str) -> None:
    if not source.isprintable():  # a child process could not even be given a null character
        raise ConfigError(f"the model source {source!r} holds control characters. Correct it")


def set_model(
    document: TOMLDocument,
    source: str | None,
    home: Home,
    options: Mapping[str, Any],
    user_keys: Collection[str],
    strings: Sequence[Sequence[Message]] = (),
) -> list[str]:
    """Prepare a model, write it into a recipe's document, and fit the recipe to it. Returns what to tell the user.

    `source`: None keeps the document's model. `options`: variables of its chat template. `user_keys`: the keys that the
    user set. `strings`: the prompts of new data, if they are strings.
    """
    section: Any = document.get("model", {})
    suit = partial(suit_model, shows_thoughts=show_thoughts(home, recipe_of(document, "the new recipe")))
    if source is None:
        _fit_images(document, home, user_keys)
        if not options and not any(key.startswith(PROMPT_KEYS) for key in user_keys):
            folder = cached_model(home, str(section["source"])) if strings else None
            return suit(document, folder, options, user_keys, strings) if folder else []
        prepared = asyncio.run(prepare_model(str(section["source"]), home))
    else:
        # Arguments of `prepare_process`: check no objective, and hash the model's files so that peers can serve them.
        prepared = asyncio.run(prepare_model(source, home, None, "", "pins"))
        kept = dict(section)
        is_named = any(key.startswith("model.template_options") for key in user_keys)
        if prepared.source != section.get("source") and not is_named:  # they belong to the other model's template
            kept.pop("template_options", None)
        kept |= {"source": prepared.source, "hash": prepared.hash, "files": prepared.files}
        document["model"] = {key: value for key, value in kept.items() if value}
        set_images(home, document, user_keys, is_new_model=prepared.source != section.get("source"))
    folder = None if prepared.source.startswith("builtin:") else prepared.weights.parent
    return suit(document, folder, options, user_keys, strings)


def _fit_images(document: TOMLDocument, home: Home, user_keys: Collection[str]) -> None:
    """A recipe that keeps its model may get its first images."""
    recipe = recipe_of(document, "the new recipe")
    if recipe.image_files and cached_model(home, recipe.model.source) is None:
        asyncio.run(prepare_model(recipe.model.source, home))
    set_images(home, document, user_keys, is_new_model=False)


def cached_model(home: Home, source: str) -> Path | None:
    """Return the folder of a model that is on this machine already."""
    try:
        folder = model_folder(source, home.models)
    except ConfigError:  # a recipe that leaves the model to its user
        return None
    return folder if folder.is_dir() else None


def require_room(home: Home, recipe: Recipe) -> None:
    """Raise ConfigError if a completion alone could fill the context of the model, as far as that is on this machine."""
    if recipe.model.source.startswith("builtin:") or cached_model(home, recipe.model.source) is None:
        return
    try:
        context = find_shape(recipe.model.source, home.models).max_positions
    except ConfigError:  # a model of an unusual shape
        return
    if recipe.max_completion_tokens < context:
        return
    limits = recipe.environment
    parts = f"sampling.max_new_tokens = {recipe.sampling.max_new_tokens}"
    if limits.max_turns > 1:
        parts += f" for each of environment.max_turns = {limits.max_turns}"
        parts += f", and environment.max_given_tokens = {limits.max_given_tokens}"
    raise ConfigError(
        f"no worker could run this recipe: a completion may have {recipe.max_completion_tokens} tokens ({parts}), and the "
        f"model's context has {context} together with the prompt. Lower that with --set"
    )


def suit_model(
    document: TOMLDocument,
    folder: Path | None,
    options: Mapping[str, Any],
    user_keys: Collection[str],
    strings: Sequence[Sequence[Message]] = (),
    *,
    shows_thoughts: bool = False,
) -> list[str]:
    """Change a recipe's document to suit the prepared model in `folder`, and return what to tell the user.

    `folder` is None for the built-in policy. `shows_thoughts`: the recipe's demonstrations have thoughts.
    """
    _set_options(document, options)
    recipe = recipe_of(document, "the new recipe")
    if folder is None:
        _check_options(None, recipe.model.template_options)
        if recipe.model.chat_template:
            raise ConfigError("the built-in model takes no chat template. Leave it out, or name a model with --model")
        return []
    tokenizer = FolderTokenizer(folder, recipe.model.tokenizer_options)
    template = tokenizer.template
    ends = tokenizer.special_ids(recipe.sampling.stop)
    if not set(ends.values()) <= set(tokenizer.stop_ids):
        set_values(document, {"model.end_tokens": sorted({*recipe.model.end_tokens, *ends})})
    shape = prepared_shape(folder, "the model")
    notes = _choose_targets(document, recipe, shape)
    if template is None:
        _check_options(None, recipe.model.template_options)
        return [*notes, "The model has no chat template, so it gets prompts as plain text and continues them."]
    if recipe.model.chat_template:
        _check_own_template(template)
    if not tokenizer.stops_at_end_of_turn and "model.end_tokens" not in user_keys:
        notes += _stop_at_end_of_turn(document, tokenizer)
    _check_options(template, recipe.model.template_options)
    if strings:
        notes += set_format(document, recipe, template, strings)
    if recipe_of(document, "the new recipe").model.text_prompts == "exact":
        return notes
    if not template.has_system_role:
        notes.append("The chat template has no system role: a system prompt goes before the first user message.")
    if template.thinks or template.asks_for_thought(tokenizer.thought_marks):
        switch = "" if shows_thoughts else template.thinking_switch
        notes.append(_fit_thinking(document, recipe, switch, shape, "sampling.max_new_tokens" in user_keys))
    return notes


def read_chat_template(file_or_text: str) -> str:
    """Return a Jinja template, given as itself, as its file, or as a JSON file with the key chat_template."""
    if "{{" in file_or_text or "{%" in file_or_text:
        return file_or_text
    try:
        text = read_small(Path(file_or_text).expanduser())
        template = json.loads(text)["chat_template"] if file_or_text.endswith(".json") else text
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        why = getattr(error, "strerror", repr(error))
        raise ConfigError(
            f"can't read a chat template from {file_or_text}: {why}. Name a Jinja file in UTF-8"
        ) from None
    if not isinstance(template, str) or not template.strip():
        raise ConfigError(f"{file_or_text} is empty or has several chat templates. Name a Jinja file with one")
    return template


def _check_own_template(template: ChatTemplate) -> None:
    if template.render(as_messages("a")) == template.render(as_messages("b")):
        raise ConfigError(
            "model.chat_template leaves the prompt out. It must be Jinja that writes `messages`; to read it from a file, "
            "use --chat-template FILE"
        )


def _stop_at_end_of_turn(document: TOMLDocument, tokenizer: FolderTokenizer) -> list[str]:
    """A fine-tuned base model ends its turn as the template does, but often keeps the end token of its pretraining."""
    recipe = recipe_of(document, "the new recipe")
    texts = (tokenizer.decode_verbatim([token]).strip() for token in tokenizer.encode_turn("?", -1))
    mark = next(filter(None, texts), "")
    if tokenizer.special_ids([mark]):
        set_values(document, {"model.end_tokens": sorted({*recipe.model.end_tokens, mark})})
        return [f"The chat template ends a reply with {mark}, so completions end there too (model.end_tokens)."]
    if recipe.sampling.stop:
        return []
    return [
        "The chat template does not end a reply with the model's end token. To stop at its own mark, set sampling.stop."
    ]


def _set_options(document: TOMLDocument, options: Mapping[str, Any]) -> None:
    if options:
        document.setdefault("model", {}).setdefault("template_options", tomlkit.inline_table())
        document.setdefault("model", {})["template_options"].update(options)


def _check_options(template: ChatTemplate | None, options: Mapping[str, Any]) -> None:
    if options and template is None:
        raise ConfigError("the model has no chat template, so it takes no template options. Leave them out")
    if template is not None and (unknown := sorted(options.keys() - template.variables)):
        known = ", ".join(sorted(template.variables)) or "none"
        raise ConfigError(f"the model's chat template has no variable {unknown[0]!r}. Its variables: {known}")


def _fit_thinking(document: TOMLDocument, recipe: Recipe, switch: str, shape: Shape, length_is_given: bool) -> str:
    """If a reasoning model has too few tokens, turn its `switch` off or else raise the limit. Returns a note."""
    length = recipe.sampling.max_new_tokens
    enough = min(THINKING_TOKENS, shape.max_positions // 2)
    if length >= min(MIN_THINKING_TOKENS, enough):
        return f"The model thinks before it answers, within sampling.max_new_tokens = {length}."
    if switch and switch not in recipe.model.template_options:
        _set_options(document, {switch: False})
        return (
            f"The model thinks before it answers, which {length} tokens are too few for: thinking is turned off "
            f"({switch} = false). To train with thinking: --template-option {shlex.quote(f'{switch}=true')}"
        )
    if length_is_given:
        return (
            f"The model thinks before it answers, and will rarely finish within sampling.max_new_tokens = {length}. "
            f"About {enough} would fit."
        )
    document.setdefault("sampling", {})["max_new_tokens"] = enough
    return f"The model thinks before it answers, so sampling.max_new_tokens is raised from {length} to {enough}."


def _choose_targets(document: TOMLDocument, recipe: Recipe, shape: Shape) -> list[str]:
    """Have LoRA adapt all linear layers where the default names other ones; refuse a target that the model lacks."""
    if recipe.learner.training != "lora":
        return []
    targets = set(recipe.learner.lora.targets)
    available = set(shape.all_linear)
    if targets != set(LINEAR_LAYERS):
        _check_targets(recipe, shape)
        return []
    if targets == available:
        return []
    document.setdefault("learner", {}).setdefault("lora", {})
    document.setdefault("learner", {})["lora"]["targets"] = [ALL_LINEAR]
    return [f"LoRA adapts the linear layers {', '.join(sorted(available))}."]


def _check_targets(recipe: Recipe, shape: Shape) -> None:
    targets = set(recipe.learner.lora.targets)
    if missing := sorted(targets - {ALL_LINEAR, "lm_head", *(layer.name for layer in shape.linear_layers)}):
        raise ConfigError(
            f"the model has no linear layer named {missing[0]!r}. Choose learner.lora.targets from "
            f'{", ".join(sorted(shape.all_linear))}, or write ["{ALL_LINEAR}"]'
        )
    if "lm_head" in targets and shape.is_tied:
        raise ConfigError(
            "lm_head shares its weight with the embeddings in this model, so LoRA can't adapt it. Take it out of "
            "learner.lora.targets, or set learner.training=full"
        )


def spell_out_targets(document: TOMLDocument, home: Home) -> list[str]:
    """Replace "all-linear" by its layers where other names stand beside it, since nodes would ignore those."""
    recipe = recipe_of(document, "the new recipe")
    targets = set(recipe.learner.lora.targets)
    if recipe.learner.training != "lora" or not targets > {ALL_LINEAR}:
        return []
    shape = find_shape(recipe.model.source, home.models)
    _check_targets(recipe, shape)
    names = sorted({*shape.all_linear, *targets} - {ALL_LINEAR})
    set_values(document, {"learner.lora.targets": names})
    return [f"LoRA adapts the linear layers {', '.join(names)}."]

"""Begin a fresh recipe: an empty document, with a starter's model, task and sizes."""

import tomlkit
from tomlkit import TOMLDocument

from p2prl import recipe as recipes
from p2prl.models.load import model_folder
from p2prl.models.shape import SMOLLM2, Shape, find_shape
from p2prl.recipe.presets import FOR_HUB
from p2prl.runtime.paths import Home

# These suit a starter's task. The rules of `resolve.py` choose all else.
SIZES = {
    "sampling": "group_size max_new_tokens",
    "objective": "",
    "learner": "groups_per_step longest_wait_s max_in_flight micro_batch_tokens compute gradient_checkpointing",
    "eval": "prompts every",
}


def fresh_document(starter: str) -> TOMLDocument:
    """`starter` is the name of a shipped recipe."""
    written = tomlkit.parse(recipes.find(starter)[1]).unwrap()
    document = tomlkit.document()
    document.update(
        schema=recipes.SCHEMA, name=starter, revision=recipes.REVISION, needs=recipes.NEEDS, invite_only=True
    )
    document.update(model=written["model"], environment=written["environment"])
    for section, keys in SIZES.items():
        document[section] = {key: written[section][key] for key in keys.split() if key in written[section]}
    return document


def shape_of(source: str, home: Home) -> Shape:
    """Like `find_shape`, but a starter can be copied without a connection to the Hub."""
    is_starters = source == recipes.find(FOR_HUB)[0].model.source
    return (
        SMOLLM2 if is_starters and not model_folder(source, home.models).is_dir() else find_shape(source, home.models)
    )

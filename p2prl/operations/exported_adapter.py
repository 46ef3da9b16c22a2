"""Turn an adapter that `p2prl export --adapter` wrote back into the weights of its version. It needs no torch."""

import json
import re
from pathlib import Path

from p2prl.errors import ConfigError
from p2prl.models.hub import ADAPTER_CONFIG, ADAPTER_WEIGHTS, twins
from p2prl.models.state import Payload, copy_of, open_state, write_payloads
from p2prl.recipe import Recipe
from p2prl.records import Version

_PEFT_NAME = re.compile(r"base_model\.model\.(.+)\.lora_([AB])\.weight")  # see `models.peft_folder`


def read_adapter(folder: Path, recipe: Recipe, state: Path) -> Version:
    """Write the file `state`, and return a name for an engine to load it under. Raises ConfigError."""
    lora = recipe.learner.lora
    try:
        config = json.loads((folder / ADAPTER_CONFIG).read_bytes())
        fits = recipe.learner.training == "lora" and (config["r"], config["lora_alpha"]) == (lora.rank, lora.alpha)
        facts = {"base_hash": recipe.model.hash} | json.loads((folder / "p2prl.json").read_bytes())  # 0.4.0 wrote none
    except OSError, ValueError, LookupError, TypeError:
        fits = False
        facts = {}
    if not fits:
        raise ConfigError(
            f"{folder} is an adapter, but none that `p2prl export` wrote for the LoRA settings of {recipe.name}. Name its "
            "own recipe, or a folder in which it is merged into its base model"
        )
    if facts["base_hash"] != recipe.model.hash:
        raise ConfigError(
            f"{folder} is an adapter for another base model than that of {recipe.name}. Name its own recipe"
        )
    with open_state(folder / ADAPTER_WEIGHTS) as (entries, data):
        repeated = twins({entry.name for entry in entries})
        copies = [copy_of(entry, data) for entry in entries if entry.name not in repeated]
        payloads = [Payload(_own_name(each.name), each.shape, each.read) for each in copies]
        return Version(term=1, step=1, hash=write_payloads(state, payloads))


def _own_name(name: str) -> str:
    return _PEFT_NAME.sub(lambda match: f"{match[1]}.weight.lora_{match[2].lower()}", name)

"""Probe a recipe's model on this machine, for `p2prl recipe check`: its engine and its trainer against plain transformers.

The engine runs in a node's own engine process. The trainer runs in a child, on the CPU:

    python -m p2prl.operations.checks.model_probe RECIPE_JSON CACHE
"""

import json
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec

from p2prl.config import NodeConfig
from p2prl.errors import ConfigError, P2prlError
from p2prl.models.shape import find_shape
from p2prl.node.startup.base_model import PreparedModel, ask_child
from p2prl.operations.reporter import Reporter
from p2prl.planning.hardware import free_memory
from p2prl.planning.machine import plan_node
from p2prl.planning.resources import child_threads
from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.rollout.engine_client import EngineClient, engine_child
from p2prl.runtime.children import open_log
from p2prl.runtime.failure import Failure
from p2prl.runtime.heap import skip_final_collection
from p2prl.runtime.paths import Home
from p2prl.runtime.text import escape_output

TRAINER_BYTES = 4  # for each parameter: the weights, and the layers that the probe upcasts


class ModelProbe(msgspec.Struct, kw_only=True):
    """The mean differences from the log-probs of plain transformers; None for a part that was not probed.

    `notes`: optimisations that were switched off, an engine that was replaced, why a part was not probed.
    """

    engine: str = ""
    engine_gap: float | None = None
    trainer_gap: float | None = None
    notes: list[str] = []

    def info(self, event: str, **values: object) -> None:
        """Implements `engine_client.Log`, as `warning` does."""

    def warning(self, event: str, **values: object) -> None:
        self.notes.append(f"{event} ({', '.join(f'{key}: {value}' for key, value in values.items())})")


async def probe_model(
    recipe: Recipe,
    home: Home,
    config: NodeConfig,
    model: PreparedModel,
    stop_ids: Sequence[int],
    pad_id: int,
    reporter: Reporter,
) -> ModelProbe:
    """Raise ConfigError with the reason if no engine, or the trainer, gives the log-probs of plain transformers."""
    result = ModelProbe()
    if recipe.model.source.startswith("builtin:"):
        return result
    shape = find_shape(recipe.model.source, home.models)
    reporter.note("comparing the engine and the trainer with plain transformers")
    if no_engine := plan_node(config, recipe, shape).no_engine:
        result.notes.append(f"the engine was not probed: {no_engine}")
    else:
        threads = child_threads(config)
        with open_log(home) as log:
            child = engine_child(threads, log)
            child.on_progress = reporter.note
            engine = EngineClient(child, home, config, recipe, threads, result)
            try:
                await engine.start(stop_ids, pad_id)
                await engine.load(model.weights, Version(0, 0, bytes.fromhex(model.hash)))
            except P2prlError as error:
                raise ConfigError(str(error)) from error
            finally:
                await engine.stop()
        result.engine = engine.ready.name
        result.engine_gap = engine.probe.gap if engine.probe else None
    # Experts count twice, since the trainer holds them in float32.
    if TRAINER_BYTES * (shape.size + shape.num_in_experts) > free_memory():
        result.notes.append("the trainer was not probed: this machine has too little memory for it")
        return result
    reply = await ask_child("the trainer", __name__, recipe.model_dump_json(by_alias=True), str(home.models))
    result.trainer_gap = reply["gap"]
    result.notes += reply["notes"]
    return result


def main(recipe_json: str, cache: str) -> int:
    from p2prl.trainer.probe import probe_trainer

    try:
        gap, notes = probe_trainer(Recipe.model_validate_json(recipe_json), Path(cache))
    except P2prlError as error:
        print(Failure.of(error).line())
        return 1
    print(json.dumps({"gap": gap, "notes": notes}))
    return 0


if __name__ == "__main__":
    skip_final_collection()
    escape_output()
    sys.exit(main(*sys.argv[1:]))

"""Get a recipe's demonstrations as tokens. The leader trains on the result, and `recipe new` shows it to the founder."""

import asyncio
import json
from collections.abc import Callable, Sequence

import msgspec

from p2prl.core.ports import EnvironmentPort
from p2prl.data.demonstrations import count_rows, read_file, wording_of
from p2prl.environments.messages import DemonstrationRules, EncodedDemonstration
from p2prl.errors import ConfigError
from p2prl.evaluation import conditions
from p2prl.founder_code.episodes import LocalEpisodes
from p2prl.models.shape import find_shape
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import template_of
from p2prl.runtime.paths import Home

ROWS_AT_ONCE = 64
PROGRESS_ROWS = 64 * ROWS_AT_ONCE


async def encode_demonstrations(
    recipe: Recipe,
    home: Home,
    environment: EnvironmentPort,
    *,
    with_texts: bool = False,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> list[EncodedDemonstration]:
    """Return one result for each row. With tools, this runs the founder's code. Raises P2prlError."""
    rows = await asyncio.to_thread(read_file, recipe.warm_start.hash, home.data_folders(recipe.swarm_id))
    if any(row.wording != wording_of(template_of(recipe)) for row in rows):
        raise ConfigError(
            "the demonstrations were written for another template of prompts. Name them again with --demonstrations, "
            "or leave them out with --demonstrations ''"
        )
    rules = msgspec.structs.replace(await _rules(recipe, home, environment), with_texts=with_texts)
    encoded: list[EncodedDemonstration] = []
    for start in range(0, len(rows), ROWS_AT_ONCE):
        batch = rows[start : start + ROWS_AT_ONCE]
        results = await environment.encode_demonstrations([*map(msgspec.json.encode, batch)], rules)
        for row, result in zip(batch, results, strict=True):
            encoded.append(msgspec.structs.replace(result, row=row.row or len(encoded) + 1))
        if len(rows) > PROGRESS_ROWS and len(encoded) % PROGRESS_ROWS == 0:
            progress(len(encoded), len(rows))
    if not any(each.episode for each in encoded):
        raise ConfigError(f"no demonstration can be used: {'. '.join(left_out(encoded)) or 'there is none'}")
    return encoded


def left_out(encoded: Sequence[EncodedDemonstration]) -> list[str]:
    """Return a sentence for each reason why rows are not trained on."""
    return count_rows(((f"row {each.row}", each.fault) for each in encoded if each.fault), len(encoded))


async def _rules(recipe: Recipe, home: Home, environment: EnvironmentPort) -> DemonstrationRules:
    ready = environment.ready or await environment.start()
    count = recipe.eval.prompts
    evaluated = await conditions.held_out_sample(environment, recipe, count) if count and not ready.num_held_out else []
    for number, member in enumerate(recipe.eval.sets if count else ()):
        if not member.name.startswith("dataset:"):
            evaluated += await conditions.set_sample(environment, number, count)
    shape = await asyncio.to_thread(find_shape, recipe.model.source, home.models)
    rules = DemonstrationRules(
        max_new_tokens=recipe.sampling.max_new_tokens,
        context=shape.max_positions,
        stop=recipe.sampling.stop,
        evaluated=tuple(evaluated),
        has_tools=recipe.has_tools,
        rewrites_prompts=recipe.tools.rows_are_tasks,
    )
    if not recipe.has_tools:
        return rules
    episodes = await environment.open_episodes(index=0, size=1, seed=0, step=0)
    episodes.close()
    if not isinstance(episodes, LocalEpisodes):
        return rules
    opening = episodes.opening
    system = [message for message in json.loads(opening.messages_json or "[]")[:1] if message["role"] == "system"]
    return msgspec.structs.replace(
        rules, tools_json=opening.tools_json, agent_system_json=json.dumps(system) if opening.messages_json else ""
    )

"""Get a recipe's demonstrations as tokens. The leader trains on the result, and `recipe new` shows it to the founder."""

import asyncio
import json
from collections import Counter
from collections.abc import Sequence

import msgspec

from p2prl.core.ports import EnvironmentPort
from p2prl.data.demonstrations import read_file, wording_of
from p2prl.environments.messages import DemonstrationRules, EncodedDemonstration
from p2prl.errors import ConfigError
from p2prl.evaluation import conditions
from p2prl.founder_code.episodes import LocalEpisodes
from p2prl.models.shape import find_shape
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import template_of
from p2prl.runtime.paths import Home

ROWS_AT_ONCE = 64


async def encode_demonstrations(recipe: Recipe, home: Home, environment: EnvironmentPort) -> list[EncodedDemonstration]:
    """Return one result for each row. With tools, this runs the founder's code. Raises P2prlError."""
    rows = await asyncio.to_thread(read_file, recipe.warm_start.hash, home.data_folders(recipe.swarm_id))
    if any(row.wording != wording_of(template_of(recipe)) for row in rows):
        raise ConfigError(
            "the demonstrations were written for another template of prompts. Name them again with --demonstrations, "
            "or leave them out with --demonstrations ''"
        )
    rules = await _rules(recipe, home, environment)
    encoded: list[EncodedDemonstration] = []
    for start in range(0, len(rows), ROWS_AT_ONCE):
        lines = [msgspec.json.encode(row) for row in rows[start : start + ROWS_AT_ONCE]]
        encoded += await environment.encode_demonstrations(lines, rules)
    if not any(each.episode for each in encoded):
        raise ConfigError(f"no demonstration can be used: {'. '.join(left_out(encoded)) or 'there is none'}")
    return encoded


def left_out(encoded: Sequence[EncodedDemonstration]) -> list[str]:
    """Return a sentence for each reason why rows are not trained on."""
    return count_rows([each.fault for each in encoded])


def count_rows(remarks: Sequence[str]) -> list[str]:
    """Return a sentence for each of the most common remarks, of which each row has one or ""."""
    return [
        f"{count:,} of {len(remarks):,} (first in row {remarks.index(remark) + 1}) {remark}"
        for remark, count in Counter(filter(None, remarks)).most_common(5)
    ]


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

"""Collect the public interface from the code: commands, keys, routes, series, record fields, codes.

Run `python -m tests.architecture.surface` after a change on purpose: it writes the list that the test compares with.
"""

import importlib.util
import json
from pathlib import Path
from typing import Any

import click
import msgspec

from p2prl import config, errors, recipe, records
from p2prl.cli.main import COMMANDS, group
from p2prl.core import gate
from p2prl.evaluation import details
from p2prl.evaluation.curves import curves
from p2prl.evaluation.loops import best_exchange, cross_check, curve_exchange, evaluator, judge_check, last_score
from p2prl.founder_code import episodes
from p2prl.groups import exchange, reward_queue, samples, verdicts
from p2prl.groups import exchange as digests
from p2prl.groups.admission import REASONS
from p2prl.groups.episodes import records as rounds
from p2prl.leadership import duty
from p2prl.learner import audits, handover
from p2prl.network.libp2p.ipfs import visits
from p2prl.node.notices import losses
from p2prl.node.public import swarm_news
from p2prl.peers import cards, lineage_exchange, roster_exchange
from p2prl.peers import loop as peers_loop
from p2prl.runtime import codec
from p2prl.telemetry import metrics, status
from p2prl.telemetry.events import TYPES, EventBuffer
from p2prl.trainer.parallel import messages as lot_messages
from p2prl.versions.chain import credit
from p2prl.versions.sync import attestation, manifests, model_files
from p2prl.versions.transfer import messages
from p2prl.web.app import AccessSettings, Counted, make_app

LIST = Path(__file__).parents[1] / "vectors" / "surface.json"


def surface() -> dict[str, Any]:
    return {
        "commands": _commands(),
        "config": _keys(config.NodeConfig),
        "recipe": _keys(recipe.Recipe),
        "routes": sorted(_routes()),
        "metrics": sorted(family.name for family in metrics.Metrics().registry.collect()),
        "events": sorted(TYPES),
        "refusals": sorted(REASONS),
        "errors": {kind.__name__: kind.exit_code for kind in _subclasses(errors.P2prlError)},
        "peer_errors": sorted(kind.code for kind in [errors.PeerError, *_subclasses(errors.PeerError)]),
        "wire": {kind.__name__: list(kind.__struct_fields__) for kind in wire_records()},
        "api": {kind.__name__: list(kind.__struct_fields__) for kind in _subclasses(status.Record)},
    }


def wire_records() -> list[type[msgspec.Struct]]:
    """Everything that leaves the process, in the order of the modules."""
    modules = (
        records,
        gate,
        handover,
        duty,
        losses,
        cards,
        peers_loop,
        roster_exchange,
        swarm_news,
        samples,
        exchange,
        digests,
        verdicts,
        manifests,
        attestation,
        model_files,
        messages,
        credit,
        episodes,
        rounds,
        lot_messages,
        audits,
        cross_check,
        evaluator,
        judge_check,
        reward_queue,
        lineage_exchange,
        visits,
        last_score,
        details,
        curves,
        curve_exchange,
        best_exchange,
    )
    return list(dict.fromkeys([codec.Envelope, *(kind for module in modules for kind in _wire_of(module))]))


def _wire_of(module: Any) -> list[type[msgspec.Struct]]:
    kinds = [value for value in vars(module).values() if isinstance(value, type) and issubclass(value, records.Wire)]
    return sorted((kind for kind in kinds if kind is not records.Wire), key=lambda kind: kind.__name__)


def _subclasses(kind: type) -> list[Any]:
    """Return the subclasses in the same module. Others would depend on earlier imports."""
    below = [kind for child in kind.__subclasses__() for kind in (child, *_subclasses(child))]
    return sorted((one for one in below if one.__module__ == kind.__module__), key=lambda one: one.__name__)


def _commands() -> dict[str, list[str]]:
    found = {}
    for name, place in COMMANDS.items():
        if importlib.util.find_spec(place.partition(":")[0]) is None:
            continue
        command = group.get_command(click.Context(group), name)
        assert command is not None
        found[name] = _options(command)
        if isinstance(command, click.Group):
            for below in command.list_commands(click.Context(command)):
                child = command.get_command(click.Context(command), below)
                assert child is not None
                found[f"{name} {below}"] = _options(child)
    return found | {"": _options(group)}


def _options(command: click.Command) -> list[str]:
    return sorted(name for parameter in command.params for name in (*parameter.opts, *parameter.secondary_opts))


def _keys(model: Any, head: str = "") -> list[str]:
    keys = []
    for name, field in model.model_fields.items():
        key = f"{head}{field.alias or name}"
        nested = field.annotation
        keys += _keys(nested, f"{key}.") if hasattr(nested, "model_fields") else [key]
    return sorted(keys)


def _routes() -> frozenset[str]:
    commands: Any = None  # only asked when a request comes
    app = make_app(status.Status, commands, EventBuffer(), metrics.Metrics(), AccessSettings(token="x" * 32, port=1))
    assert isinstance(app, Counted)
    return app.routes


if __name__ == "__main__":
    LIST.write_text(json.dumps(surface(), indent=1, sort_keys=True) + "\n")

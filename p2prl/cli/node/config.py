"""`p2prl config show`: the configuration of the running daemon, else the one that the next run would have."""

import os

import click
import msgspec

from p2prl.cli.options import daemon_of, home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo, table
from p2prl.errors import NoDaemon
from p2prl.runtime.text import escape
from p2prl.telemetry.status import ConfigValue


@click.group()
def config() -> None:
    """Show all settings and where they come from."""


@config.command()
@click.option("--origin", is_flag=True, help="Show where each value comes from.")
@json_command
def show(ctx: click.Context, origin: bool, as_json: bool) -> None:
    """Show every setting with its value and meaning.

    To change one, write its line into config.toml, or use `p2prl run --set KEY=VALUE`.
    """
    from p2prl import config as node_config  # pydantic takes a while to load

    home = home_of(ctx)
    try:  # a running daemon knows its --set options and its environment
        values = daemon_of(ctx).read("/api/v1/config", list[ConfigValue])
    except NoDaemon:
        loaded, origins = node_config.load(home.config_file, os.environ)
        values = [
            ConfigValue(key=f"{section}.{key}", value=value, origin=origins[f"{section}.{key}"])
            for section, entries in loaded.model_dump(mode="json").items()
            for key, value in entries.items()
        ]
    if wants_json(ctx, as_json):
        print_json(values)
    elif origin:
        echo(
            table(
                ("KEY", "VALUE", "ORIGIN"), [(setting.key, _toml(setting.value), setting.origin) for setting in values]
            )
        )
    else:
        meanings = node_config.descriptions()
        echo(f"# To change a setting, write its line at the top of {home.config_file}")
        for setting in values:
            echo(f"{setting.key + ' = ' + escape(_toml(setting.value)):<32}  # {meanings.get(setting.key, '')}")


def _toml(value: object) -> str:
    return msgspec.json.encode(value).decode()

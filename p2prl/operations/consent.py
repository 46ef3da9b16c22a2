"""Decide whether a recipe's reward code may run on this machine."""

import os
import shlex
from pathlib import Path

from p2prl import config as configs
from p2prl.config import NodeConfig
from p2prl.errors import ConfigError
from p2prl.founder_code import consent
from p2prl.founder_code.gather import changed_files, gather
from p2prl.founder_code.source import read_source, source_hash
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home


def require_consent(home: Home, recipe: Recipe, name: str, flag: bool | None, reporter: Reporter) -> None:
    """Raise ConfigError unless this machine may compute the recipe's rewards.

    `name` is the recipe as it was typed. `flag` is --trust-code or --no-trust-code; None without either.
    """
    if not recipe.has_reward_code:
        return
    settings, _ = configs.load(home.config_file, os.environ)
    if not settle_consent(home, recipe, name, flag, settings, reporter, asks_again=True):
        raise ConfigError(
            f"the rewards come from the Python file {recipe.reward.file}; to let it run, add --trust-code"
        )


def settle_consent(
    home: Home,
    recipe: Recipe,
    name: str,
    flag: bool | None,
    settings: NodeConfig,
    reporter: Reporter,
    *,
    asks_again: bool = False,
) -> bool:
    """Return whether the reward file may run: by `flag`, by an earlier answer, or by asking.

    If nobody answers, no decision is saved. `asks_again`: ask even after an earlier refusal.
    """
    check_original(home, recipe, Path(name))
    earlier = consent.stored_consent(home, recipe.reward.hash)
    is_undecided = earlier is None or (asks_again and not earlier)
    if flag is None and is_undecided:
        flag = reporter.ask_consent(home, recipe, settings)
    has_consent = bool(earlier) if flag is None else flag
    if has_consent:
        consent.require_packages(recipe)
    if flag is not None:
        consent.decide(home, recipe.reward.hash, flag)
    return has_consent


def check_original(home: Home, recipe: Recipe, recipe_file: Path) -> None:
    """Refuse a reward file beside the recipe that was edited, since its owner expects the edit to count.

    One that is unchanged is stored, if this home lacks it.
    """
    original = recipe_file.parent / recipe.reward.file
    is_beside = (
        os.path.isfile(recipe_file) and not os.path.isabs(recipe.reward.file) and ".." not in original.parts[-2:]
    )
    if not is_beside or not original.is_file():
        return
    if (unpacked := consent.unpack(recipe, home)) is None:
        named = [original.parent / name for name in recipe.reward.files]
        blob = gather(original, named).bundle.encode() if recipe.reward.bundled else read_source(original)
        if source_hash(blob) == recipe.reward.hash:
            consent.store(home, blob)
            return
        restore = ""
    else:
        bundle, folder = unpacked
        if not (changed := changed_files(bundle, original)):
            return
        copy = os.path.normpath((folder / bundle.entry).parent / os.path.relpath(changed[0], original.parent))
        original = changed[0]
        restore = f", or go on with the code as it was: cp {shlex.join([copy, str(original)])}"
    raise ConfigError(
        f"{original} was changed after {recipe_file.name} was written: its hash is not the recipe's. To train on with the "
        f"new code: {home.command} recipe continue {shlex.quote(str(recipe_file))} --trust-code. To start anew with it, use "
        f"`p2prl recipe new`{restore}"
    )

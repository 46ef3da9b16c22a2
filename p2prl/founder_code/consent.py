"""Records which reward files the machine's owner has agreed to run. Consent is per hash, so an edit needs it again."""

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from p2prl.errors import ConfigError
from p2prl.founder_code import bundle
from p2prl.founder_code.source import source_hash, stored_name
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home

_YES = "yes"
_NO = "no"
# The PyPI name of packages that are imported under another name.
_DISTRIBUTIONS = {"sklearn": "scikit-learn", "yaml": "pyyaml", "PIL": "pillow", "bs4": "beautifulsoup4"}


def stored_consent(home: Home, digest: str) -> bool | None:
    """Return what the owner said about this hash; None if they were not asked."""
    try:
        return (home.trusted_code / digest).read_text().strip() == _YES
    except OSError:
        return None


def decide(home: Home, digest: str, has_consent: bool) -> None:
    home.trusted_code.mkdir(mode=0o700, parents=True, exist_ok=True)
    (home.trusted_code / digest).write_text(_YES if has_consent else _NO)


def may_score(recipe: Recipe, home: Home) -> bool:
    """Whether this machine may compute the recipe's rewards. Built-in graders need no consent."""
    return not recipe.has_reward_code or stored_consent(home, recipe.reward.hash) is True


def stored_file(recipe: Recipe, home: Home) -> Path | None:
    """Return this node's copy of the recipe's reward file, stored here by `store` or downloaded from peers."""
    for folder in (home.datasets, home.of(recipe.swarm_id).data):
        path = folder / stored_name(recipe.reward.hash)
        if path.is_file() and source_hash(path.read_bytes()) == recipe.reward.hash:
            return path
    return None


def store(home: Home, source: bytes) -> Path:
    """Keep an encoded bundle, which later edits of its originals leave alone."""
    home.datasets.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = home.datasets / stored_name(source_hash(source))
    path.write_bytes(source)
    return path


def stored_bundle(recipe: Recipe, home: Home) -> bundle.Bundle | None:
    path = stored_file(recipe, home)
    return None if path is None else bundle.decode(path.read_bytes(), Path(recipe.reward.file).name)


def unpack(recipe: Recipe, home: Home) -> tuple[bundle.Bundle, Path] | None:
    """Write the files of the recipe's bundle into a folder, to be read or run. Returns None if the bundle is not here."""
    if (code := stored_bundle(recipe, home)) is None:
        return None
    # By the whole hash, since this happens before consent: no other bundle may reach the folder of a trusted one.
    folder = home.reward_scratch / f"{recipe.reward.hash}.files"
    try:
        code.unpack(folder)
    except OSError as error:
        raise ConfigError(f"can't unpack the reward code into {folder}: {error.strerror}. Check that folder") from None
    return code, folder


def missing_packages(packages: Sequence[str]) -> list[str]:
    """Return those that are not installed, without importing any."""
    return [name for name in packages if find_spec(name) is None]


def missing_text(recipe: Recipe, missing: Sequence[str]) -> str:
    names = ", ".join(_DISTRIBUTIONS.get(name, name) for name in missing)
    return f"the reward file {recipe.reward.file} imports what is not installed here: {names}"


def require_packages(recipe: Recipe) -> None:
    if missing := missing_packages(recipe.reward.packages):
        raise ConfigError(
            f"{missing_text(recipe, missing)}. Install that into p2prl's Python environment if you trust it, or take "
            "part as a worker with --no-trust-code. Only the reward file itself travels, not modules beside it"
        )


def reads_trainer_state(recipe: Recipe, home: Home) -> bool:
    """Whether the recipe's rewards may depend on the step, as far as the text of its code shows."""
    bundle = stored_bundle(recipe, home) if recipe.has_reward_code else None
    return bundle is not None and any(b"trainer_state" in content for content in bundle.files.values())

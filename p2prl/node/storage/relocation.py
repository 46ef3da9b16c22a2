"""Get what can't be downloaded again out of the cache: the versions of releases before 0.7, and a founder's own models.

The originals stay in use until all files have arrived, so a crash or a full disk loses nothing.
"""

import os
import shutil

from p2prl.core.runs import stored_recipes
from p2prl.models.load import is_pinned_folder, model_folder
from p2prl.runtime.folders import link_folder, link_new_folder
from p2prl.runtime.paths import Home

MOVED = ("states", "blobs", "starts", "dropped", "data")


def relocate(home: Home) -> str:
    """Return why the cache still has the only copy of something, or "". The caller holds the home's lock."""
    try:
        if home.weights == home.cache:
            _move_versions(home)
        for name in own_models(home):
            link_new_folder(home.models / name, home.own_models / name)
    except OSError as error:
        return f"weights can't be moved from {home.cache} to {home.state}: {str(error)[:200]}"
    return ""


def own_models(home: Home) -> set[str]:
    """Return the folder names of the runs' base models that no hub has."""
    sources = (recipe.model.source for recipe, _ in stored_recipes(home))
    return {model_folder(source, home.models).name for source in sources if is_pinned_folder(source)}


def _move_versions(home: Home) -> None:
    target = home.state / "weights"
    is_new = not target.exists()
    try:
        for name in MOVED:
            if (home.cache / name).is_dir():
                link_folder(home.cache / name, target / name)
    except OSError:
        if is_new:
            shutil.rmtree(target, ignore_errors=True)
        raise
    retired = (home.cache / "states").rename(home.cache / f".moved-{os.getpid()}")  # this changes `Home.weights`
    for folder in (retired, *(home.cache / name for name in MOVED)):
        shutil.rmtree(folder, ignore_errors=True)

"""Homes and settings for real nodes that a benchmark starts on this machine."""

import shutil
from pathlib import Path

from p2prl.runtime.paths import Home

CONFIG = {"swarm.host": "127.0.0.1", "swarm.port": 0, "web.port": 0, "limits.threads": 1}


def new_home(folder: Path, own: Home) -> Path:
    """Make a home that shares the downloaded models of another, and has a copy of its data sets."""
    home = Home.locate(folder)
    home.cache.mkdir(mode=0o700, parents=True)
    own.models.mkdir(parents=True, exist_ok=True)
    home.models.symlink_to(own.models)
    if own.datasets.is_dir():
        shutil.copytree(own.datasets, home.datasets, dirs_exist_ok=True)
    return folder

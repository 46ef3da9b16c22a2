"""Remember where a converted data set came from, so that a later recipe can take changed data with the same choices.

The record stays in the founder's home, since a recipe must not show local paths.
"""

import os
from pathlib import Path
from typing import Any

import msgspec

from p2prl.recipe import EnvironmentSection
from p2prl.runtime.paths import Home, replace_file


class DataSource(msgspec.Struct, frozen=True, kw_only=True):
    train: str
    test: str = ""
    num_shots: int = 0
    params: dict[str, Any] = {}  # the user's
    written: dict[str, Any] = {}  # the parameters that went into the recipe
    notes: tuple[str, ...] = ()
    files: tuple[str, ...] = ()  # see `file_states`

    @property
    def was_edited(self) -> bool:
        """Whether the local files are still there, and have been written since."""
        are_here = all(os.path.exists(name) for name in (self.train, self.test) if os.path.isabs(name))
        return are_here and file_states(self.train, self.test) != self.files

    def chosen_params(self, environment: EnvironmentSection) -> dict[str, Any]:
        """Return the parameters that the user chose, at the conversion or by editing the recipe, for any file."""
        current = environment.params
        kept = {key: value for key, value in self.params.items() if key in current or key not in self.written}
        edits = {key: value for key, value in current.items() if value != self.written.get(key)}
        return {key: value for key, value in (kept | edits).items() if key not in ("hash", "revision", "encoding")}


def absolute(name: str) -> str:
    """Return the path of local data; any other name as it is."""
    path = os.path.expanduser(name)
    return os.path.abspath(path) if os.path.exists(path) else name


def file_states(*names: str) -> tuple[str, ...]:
    """Return the path, size and time of each local file."""
    paths = [path for root in map(Path, names) if root.is_absolute() for path in (root, *root.rglob("*"))]
    return tuple(f"{path} {path.stat().st_size} {path.stat().st_mtime_ns}" for path in sorted(paths) if path.is_file())


def remember(home: Home, environment: str, source: DataSource) -> None:
    replace_file(_record(home, environment), msgspec.json.encode(source))


def recall(home: Home, environment: str) -> DataSource | None:
    """Return None if the data was converted on another machine, or has no such record."""
    try:
        return msgspec.json.decode(_record(home, environment).read_bytes(), type=DataSource)
    except OSError, ValueError, msgspec.DecodeError:
        return None


def whole_copy(home: Home, environment: str) -> Path:
    """Return the place of a data set's rows with the columns that members don't get."""
    return _record(home, environment).with_suffix(".whole")


def held_out_copy(home: Home, environment: str) -> Path:
    """Return the place of a data set's test rows, for converting them again once their own file is gone."""
    return home.cache / "test-rows" / _record(home, environment).stem


def copies_of(home: Home, name: str) -> tuple[Path, ...]:
    """Return all that the home may keep beside one of its data files."""
    return held_out_copy(home, name), whole_copy(home, name), _record(home, name)


def _record(home: Home, environment: str) -> Path:
    return home.state / "data-sources" / f"{Path(environment.removeprefix('dataset:')).name}.json"

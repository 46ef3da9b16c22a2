"""Objectives by name: every one in a file of this folder, and those of installed packages.

A package adds one with an entry point of the group `p2prl.objectives`; it is loaded only when a name is not built in.

Invariant: a name means one objective; a package that takes a name twice is an error, not a choice.
"""

from collections.abc import Iterator, Mapping
from importlib import import_module
from importlib.metadata import EntryPoint, entry_points
from pathlib import Path

from p2prl.errors import ConfigError
from p2prl.objectives.objective import Objective, nearest

ENTRY_POINT_GROUP = "p2prl.objectives"
_FILES = sorted(path.stem for path in Path(__file__).parent.glob("[!_]*.py") if path.stem != "registry")

BUILT_IN: dict[str, Objective] = {
    item.name: item
    for name in _FILES
    for item in vars(import_module(f"{__package__}.{name}")).values()
    if isinstance(item, Objective)
}


def find_objective(name: str) -> Objective:
    """Return the built-in objective, else an installed package's. ConfigError names the nearest."""
    if name in BUILT_IN:
        return BUILT_IN[name]
    others = _installed()
    if name not in others:
        raise ConfigError(f"there is no objective {name!r}; {nearest(name, [*BUILT_IN, *others])}")
    loaded = others[name].load()
    return loaded if isinstance(loaded, Objective) else Objective(loaded)


class Objectives(Mapping[str, Objective]):
    """All objectives by name, built in or installed. An unknown name raises ConfigError."""

    def __getitem__(self, name: str) -> Objective:
        return find_objective(name)

    def __contains__(self, name: object) -> bool:
        return name in BUILT_IN or name in _installed()

    def __iter__(self) -> Iterator[str]:
        return iter([*BUILT_IN, *_installed()])

    def __len__(self) -> int:
        return len(BUILT_IN) + len(_installed())


OBJECTIVES = Objectives()


def _installed() -> dict[str, EntryPoint]:
    installed: dict[str, EntryPoint] = {}
    for point in entry_points(group=ENTRY_POINT_GROUP):
        if point.name in BUILT_IN or point.name in installed:
            other = "p2prl itself" if point.name in BUILT_IN else installed[point.name].value
            raise ConfigError(
                f"{point.value} registers an objective {point.name!r}, which {other} has too; "
                "uninstall one of them, or ask its author for another name"
            )
        installed[point.name] = point
    return installed

"""Fixtures of several rooms: the parts of one node, a learner's home with versions."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from p2prl.node.stores import Stores
from p2prl.runtime.database import Database
from tests.stores import database_of, make_stores
from tests.unit.version_nodes import Swarm

Told = list[tuple[str, str, dict[str, object]]]
MakeStores = Callable[..., Stores]


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[Swarm]:
    made = Swarm(tmp_path / "swarm")
    yield made
    made.close()


@pytest.fixture
def told() -> Told:
    """Log records: level, event, values."""
    return []


@pytest.fixture
def open_node_stores(tmp_path: Path, told: Told) -> Iterator[MakeStores]:
    """Each call is another run of one node in the same home."""
    databases: list[Database] = []

    def make(**options) -> Stores:
        for database in databases:
            database.close()
        databases.append(database_of(tmp_path / "home"))
        write = lambda level, event, values: told.append((level, event, values))  # noqa: E731
        return make_stores(tmp_path / "home", databases[-1], write=write, **options)

    yield make
    for database in databases:
        database.close()


@pytest.fixture
def stores(open_node_stores: MakeStores) -> Stores:
    return open_node_stores()

"""The stores of a node over a folder and the memory transport, without a process or a loop."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from benchmarks.recipes import plain_recipe
from p2prl.config import NodeConfig
from p2prl.core.context import make_context
from p2prl.core.supervisor import Supervisor
from p2prl.node.status.control import Control, Launcher
from p2prl.node.status.status import Rates, make_status
from p2prl.node.stores import Stores, open_stores
from p2prl.peers.meeting_loop import MeetingLoop
from p2prl.recipe import Recipe
from p2prl.runtime.clock import Clock, SystemClock
from p2prl.runtime.database import Database, open_database
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.runtime.paths import Home
from p2prl.telemetry.node_log import Write, write_line
from p2prl.telemetry.status import Status
from tests import factories
from tests.sim.memory_transport import MemoryNetwork

LAUNCHER = Launcher(recipe_title="", setting_origins={}, list_swarms=list, search_swarms=list, check_swarm=str)


def database_of(folder: Path, clock: Clock | None = None) -> Database:
    """The node's database in that home; each call opens it again."""
    home = Home.locate(folder)
    home.create()
    return open_database(home.database, (clock or SystemClock()).unix())


def make_stores(
    folder: Path,
    database: Database,
    *,
    number: int = 0,
    recipe: Recipe | None = None,
    base_path: Path | None = None,
    network: MemoryNetwork | None = None,
    clock: Clock | None = None,
    config: NodeConfig | None = None,
    write: Write = write_line,
    memory: MemoryFiles | None = None,
) -> Stores:
    """Open the home at `folder` as node `number` would."""
    key, network = factories.identity(number), network or MemoryNetwork(0)
    context = make_context(
        Home.locate(folder),
        config or NodeConfig(),
        recipe or plain_recipe("addition")[0],
        key,
        clock or SystemClock(),
        database,
        lambda log, pause: network.transport(key.peer_id),
        write=write,
    )
    return open_stores(context, database, base_path or folder / "base", b"bootboot", memory)


def control_of(stores: Stores, loops: Any = None) -> Control:
    """The control of a node without a process, and so without logs."""
    logs: Any = None
    return Control(stores, loops, logs, LAUNCHER, stop=print, child_pids=list, home_bytes=int)


def status_of(stores: Stores, last: dict[str, float] | None = None) -> Status:
    """The status of a node without loops; `last` are the metrics of its own last step."""
    supervisor = Supervisor(stores.context.clock, stores.context.log)
    learner = None if last is None else SimpleNamespace(last=last)
    peers = SimpleNamespace(meeting=MeetingLoop(stores.context, stores.peers))
    loops: Any = SimpleNamespace(supervisor=supervisor, evaluator=None, rollout=None, learner=learner, peers=peers)
    return make_status(stores, loops, Rates())

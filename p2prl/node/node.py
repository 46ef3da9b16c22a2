"""The daemon: opens the home (the node's data directory), creates the stores of a node, runs and drains them.

The stores hold the node's state: peers, versions, leadership and rollout groups. A successor is a changed recipe that
continues the run; the first recipe (whose id is `root_id`) and its successors are the run's lineage.

Order: lock, identity, database, web page (so that progress is seen), network, loops. The end is the reverse.
"""

import asyncio
import contextlib
import json
import os
import socket
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from time import thread_time
from typing import IO, TYPE_CHECKING

from filelock import FileLock, Timeout

from p2prl import __version__
from p2prl.config import NodeConfig, SwarmSection
from p2prl.core.context import NodeContext, make_context
from p2prl.core.gate import Gate
from p2prl.core.lineage import Lineage
from p2prl.core.members import Admission, Members
from p2prl.core.pause import Pause, read_limits
from p2prl.core.ports import Ports
from p2prl.core.supervisor import end_tasks
from p2prl.core.swarm_key import open_identity
from p2prl.core.traffic_budget import TrafficBudget, bytes_in
from p2prl.errors import ConfigError, HomeLocked, P2prlError, PeerError, SwarmUnreachable
from p2prl.founder_code.client import RewardClient
from p2prl.founder_code.consent import may_score
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.models import fetch_models
from p2prl.groups.admission import REASONS
from p2prl.models.shape import find_shape
from p2prl.network.addresses import is_public, tcp_endpoint
from p2prl.network.meeting import Meeting
from p2prl.network.metered_transport import MeteredTransport
from p2prl.network.transport import Transport
from p2prl.node.loops import Loops
from p2prl.node.notices import overuse
from p2prl.node.public.card_keeper import keep_card_current
from p2prl.node.public.public_page import keep_page_updated
from p2prl.node.sensors import Sensors
from p2prl.node.startup.base_model import PreparedModel, prepare_base
from p2prl.node.startup.hub_download import limits_allow_hub
from p2prl.node.startup.inheritance import inherit
from p2prl.node.startup.peer_files import (
    download_from_peers,
    lacks_initial_weights,
    lacks_model,
    missing_data_files,
    outlast_outages,
    serve_data,
)
from p2prl.node.startup.trainer_child import trainer_child
from p2prl.node.status.control import Control, Launcher
from p2prl.node.status.status_loop import StatusLoop
from p2prl.node.storage import disk
from p2prl.node.storage.keeper import StorageKeeper
from p2prl.node.storage.relocation import relocate
from p2prl.node.stores import Stores, open_stores
from p2prl.node.throttle import Throttle
from p2prl.peers.invites import is_guest
from p2prl.peers.loop import greet_as_visitor
from p2prl.peers.meeting import known_secret, meeting_for
from p2prl.peers.ownership import settle_owner
from p2prl.peers.store import save_addresses, saved_addresses
from p2prl.planning.demands import extra_demands
from p2prl.planning.hardware import free_memory
from p2prl.planning.machine import MachinePlan, apply_plan, plan_node, spare_ram, total_memory
from p2prl.planning.resources import child_threads, torchrun_world_size
from p2prl.recipe import Recipe
from p2prl.recipe.rates import rate_warning
from p2prl.records import Hello
from p2prl.rollout.engine_client import GpuEngines, engine_children
from p2prl.runtime.accelerator import accelerator_bytes, hide_unusable_gpus, hinted_vendor, probe, why_gpu_unused
from p2prl.runtime.children import Child, open_log
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.database import Database, open_database
from p2prl.runtime.heap import trim_heap
from p2prl.runtime.identity import Identity
from p2prl.runtime.installer import installed_version
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.runtime.paths import LOCK_WAIT_S, Home, replace_file
from p2prl.runtime.tempdir import TempFolder
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.logs import Logs
from p2prl.telemetry.metrics import Metrics
from p2prl.telemetry.node_log import NodeLog
from p2prl.versions.sync.model_files import list_files, serve_model
from p2prl.web.app import AccessSettings, make_app
from p2prl.web.logins import ensure_token
from p2prl.web.server import Server, listen, port_of, url_of

if TYPE_CHECKING:
    from p2prl.network.libp2p.transport import Libp2pTransport

DRAIN_S = 30.0
TRIM_S = 30.0
UNPLANNED_SHARE = 0.1  # of the RAM, for the versions of a model whose shape the plan does not know


def make_children(
    context: NodeContext, plan: MachinePlan | None, log: IO[bytes], on_death: Callable[[str], None]
) -> tuple[Ports, Sequence[Child]]:
    """Return the child processes as the loops use them, and those that compute. They start when they are needed."""
    threads = child_threads(context.config)
    environment = EnvironmentWithCode(context.recipe, context.home, log, context.config.reward)
    engines = engine_children(context.config, log, plan.engine.num_gpus if plan else 1, context.home.compile_environ)
    trainer = trainer_child(threads, context.home, log)
    for child in (*engines, trainer):
        child.on_death = on_death
        child.on_progress = context.log.info
    environment.on_death(on_death)
    engine = GpuEngines(engines) if len(engines) > 1 else engines[0]
    return Ports(engine, trainer, environment), (*engines, trainer)


class Node:
    """One daemon. Make it with `open_node`."""

    def __init__(
        self,
        stores: Stores,
        vocab_size: int,
        database: Database,
        lock: FileLock,
        web_socket: socket.socket,
        child_log: IO[bytes],
        plan: MachinePlan | None,
        logs: Logs,
        launcher: Launcher,
        process_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        """`plan`: this machine's roles and memory budget; None for a model of an unusual shape."""
        self.stores = stores
        self._context = stores.context
        self._database = database
        self._lock = lock
        self._web_socket = web_socket
        self._child_log = child_log
        self._logs = logs
        self.stopping = asyncio.Event()
        self._drain_s = DRAIN_S
        self._is_hurried = False  # whether it was told to stop twice
        self.failure: P2prlError | None = None
        threads = child_threads(self._context.config)
        takes_turns = accelerator_bytes() > 0 and not (plan and plan.is_side_by_side)
        self.plan = plan
        ports, children = make_children(stores.context, plan, child_log, self._on_death)
        self._throttle = Throttle(stores.context.pause, children)
        needs_consent = partial(extra_resources, self._context.config, self._context.home)
        self.loops = Loops(
            stores,
            ports,
            threads,
            vocab_size,
            self._probe,
            self._on_fatal,
            takes_turns,
            needs_consent=needs_consent,
        )
        self._status = StatusLoop(stores, self.loops, plan)
        self._storage = StorageKeeper(stores.context, stores.versions)
        self._sensors = Sensors(stores.context, process_bytes)
        self.control = Control(
            stores,
            self.loops,
            logs,
            launcher,
            stop=self.stop,
            child_pids=lambda: [child.pid for child in children if child.pid],
            home_bytes=lambda: self._storage.account.limited_bytes,
        )
        self._server: Server | None = None
        self.on_started: Callable[[], None] = lambda: None
        self.is_switching = False  # it stops in order to restart with a successor
        self.ports = (0, 0)  # TCP ports of the page and for peers, which the restart keeps
        self.loops.succession.on_switch = self._switch

    def _switch(self) -> None:
        if not self.stopping.is_set():
            self.is_switching = True
            self.ports = self._ports()
            self.stop(0.0)  # rollouts for the old recipe are of no use

    @property
    def url(self) -> str:
        """The address of the page."""
        return url_of(self._web_socket)

    def _ports(self) -> tuple[int, int]:
        """Return the TCP ports of the page and for peers; the second is 0 unless the system chose it."""
        direct = [each for each in self._context.transport.addresses() if "/p2p-circuit" not in each]
        is_chosen = not self._context.config.swarm.port and self._context.config.swarm.address == "auto"
        local = sorted(direct, key=is_public)  # a router may give a public address another port
        return port_of(self._web_socket), tcp_endpoint(local[0])[1] if is_chosen and local else 0

    def stop(self, timeout_s: float = DRAIN_S) -> None:
        """Begin to drain; a second call ends the node at once."""
        self.is_switching &= not self.stopping.is_set()  # the owner's stop comes before a switch
        self._is_hurried = self._context.pause.draining
        self._drain_s = 0.0 if self._is_hurried else timeout_s
        self._context.pause.drain()
        self.stopping.set()

    async def run(self) -> None:
        """Run until `stop`."""
        has_started = False
        try:
            if has_started := await self._started():
                self.on_started()
                await self.stopping.wait()
                await self._drain()
        finally:
            with contextlib.closing(self._logs):
                await self._close(says_goodbye=has_started and not self.is_switching)
        if self.failure is not None:
            raise self.failure

    async def _probe(self, address: str) -> Hello | None:
        """Find out who listens at an address of our own peer id. It takes a throwaway key: no node can dial itself."""
        context = self._context
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder) / "identity.key"
            guest = Identity.create(file)
            local = NodeConfig(swarm=SwarmSection(host="127.0.0.1", port=0))
            transport = make_transport(guest, file, local, context.swarm)
            if context.members:
                transport = Gate(transport, Admission(context.members.ticket))
            await transport.start()
            try:
                (report,) = await transport.join([address])
                if not report.peer:
                    return None
                return await greet_as_visitor(transport, report.peer, context.swarm, context.unix())
            except PeerError:
                return None
            finally:
                await transport.stop()

    def _on_death(self, why: str) -> None:
        if not self._context.pause.draining:  # the signal that stops us reaches the children too, as from systemd
            self._context.log.warning("a child process died; it is started again when it is needed", why=why)

    def _on_fatal(self, failure: P2prlError) -> None:
        """Stop the node at once, and raise `failure` from `run`."""
        self.failure = failure
        self.stop(0.0)

    async def _started(self) -> bool:
        """Start the node; False when it was asked to stop meanwhile, so that there is nothing to drain."""
        starting = asyncio.create_task(self._start(), name="start")
        stopping = asyncio.create_task(self.stopping.wait(), name="stop while starting")
        try:
            await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if starting.done():
                await starting  # raises the failure of the start
                return True
            return False
        finally:
            await end_tasks([starting, stopping])

    async def _start(self) -> None:
        context = self._context
        access = AccessSettings(
            token=ensure_token(context.home.token), port=port_of(self._web_socket), hosts=context.config.web.hosts
        )
        app = make_app(self._status.status, self.control, context.log.events, context.measures.metrics, access)
        self._server = Server(app, self._web_socket)
        await self._server.start()
        write_node_file(context.home, self.url)
        context.pause.read_again()
        context.log.log_deferred()
        self.loops.supervisor.start("limits", self._sensors.run)
        self.loops.supervisor.start("share", self._throttle.run)
        await self._storage.before_engines_start()
        await self.loops.start()
        self.loops.supervisor.start("storage", self._storage.run)
        self.loops.supervisor.start("contributors", self.stores.contributors.run)
        self.loops.supervisor.start("heap", _trim_heap_regularly)
        self.loops.supervisor.start("status", lambda: self._status.run(self.control, self._logs))
        self.loops.supervisor.start("disk", self._status.watch_disk)
        if context.recipe.learner.founder:
            self.loops.supervisor.start("overuse", partial(overuse.watch, context, self._use))
            has_new_card = asyncio.Event()
            self.loops.supervisor.start("own card", partial(keep_card_current, context, has_new_card.set))
            self.loops.supervisor.start(
                "page", lambda: keep_page_updated(context, self._status.status, self.control.peers, has_new_card)
            )

    async def _use(self) -> overuse.Use:
        account = self._storage.account
        return overuse.Use(
            daily_traffic=self._sensors.daily_traffic(),
            memory=(await self.control.usage()).memory_bytes,
            disk=account.limited_bytes - account.by_kind.get("other_recipes", 0),
        )

    async def _drain(self) -> None:
        """Wait for the current batch to be announced; no new ones are sampled."""
        self._context.log.info("draining")
        deadline = self._context.now() + self._drain_s
        while not self.loops.is_drained:
            if self._context.now() >= deadline or self._drain_s == 0.0:
                return
            await asyncio.sleep(0.05)

    async def _close(self, says_goodbye: bool) -> None:
        await self.loops.stop()
        if says_goodbye:
            await self.loops.records.say_goodbye()
        await self.loops.free_versions(saves_head=not self._is_hurried)
        self._child_log.close()
        await self._context.transport.stop()
        self._context.log.events.close()
        if self._server is not None:
            await self._server.stop()
        self._database.close()
        self._context.home.node_file.unlink(missing_ok=True)
        self._lock.release()


async def _trim_heap_regularly() -> None:
    while True:
        await asyncio.to_thread(trim_heap)
        await asyncio.sleep(TRIM_S)


async def open_node(home: Home, config: NodeConfig, recipe: Recipe, launcher: Launcher) -> Node:
    """Open the home. Problems that the user can solve are raised here, before anything runs."""
    with contextlib.ExitStack() as on_failure:
        lock = take_lock(home)
        on_failure.callback(lock.release)
        clock = SystemClock()
        identity, key_file = open_identity(home, recipe)
        settle_owner(home, recipe, identity)
        database = open_database(home.database, clock.unix())
        on_failure.callback(database.close)
        save_addresses(database, recipe.root_id, config.swarm.join)  # The next start may come without the invite.
        known = saved_addresses(database, recipe.root_id)
        model = await outlast_outages(recipe, home, lambda: _prepare_files(home, config, recipe, known))
        not_moved = await asyncio.to_thread(relocate, home)
        disk.check_room(home, model.weights.stat().st_size)
        await asyncio.to_thread(hide_unusable_gpus)  # the probe is slow, and its result is kept
        plan = await asyncio.to_thread(_plan, config, recipe, home)
        config = config if plan is None else apply_plan(plan, config)
        metrics = Metrics(
            __version__, torch=installed_version("torch"), environment=recipe.environment.name, refusals=tuple(REASONS)
        )
        metrics.start_timestamp.set(clock.unix())
        is_first = not config.swarm.join and not _is_guest(home, recipe)
        network = make_transport(identity, key_file, config, recipe.swarm_id, is_first=is_first)

        def connect(log: NodeLog, pause: Pause) -> Transport:
            network.on_fault(lambda peer, error: log.blame(error, peer))
            network.stops_while(lambda: pause.draining)
            return network

        events = EventBuffer(first_id=int(clock.unix() * 1000))
        context = make_context(
            home, config, recipe, identity, clock, database, connect, events=events, metrics=metrics, cpu=thread_time
        )
        if unused := why_gpu_unused(probe(), hinted_vendor()):
            context.log.defer_notice("gpu_unused", *unused)
        if not_moved:
            context.log.defer_notice("weights_in_cache", not_moved, "keep the cache, or free some space and restart")
        if plan and (warning := rate_warning(recipe.learner, plan.num_parameters)):
            context.log.warning(warning)
        # A successor may start from trained weights.
        start = context.home.start if recipe.start.step else model.weights
        memory = MemoryFiles(_memory_for_versions(config, plan), free_memory)
        stores = open_stores(context, database, start, memory=memory)
        web_socket = listen(config.web.host, config.web.port)
        logs = Logs(config.log.level, file=home.log_file, ring=events)
        on_failure.callback(logs.close)
        node = Node(
            stores,
            model.vocab_size,
            database,
            lock,
            web_socket,
            open_log(home),
            plan,
            logs,
            launcher,
            network.process_bytes,
        )
        serve_data(context.transport, recipe, home)
        # Serve the base model and the start weights to newcomers, if their files have the hashes that the recipe names.
        hash_by_folder = {
            model.weights.parent: recipe.model.files,
            start.parent: recipe.parent.files or recipe.model.files,
        }
        lists = [(folder, list_files(folder)) for folder, wanted in hash_by_folder.items() if wanted]
        if served := [(folder, files) for folder, files in lists if files.hash.hex() == hash_by_folder[folder]]:
            serve_model(context.transport, node.loops.follower.weights.served, *served[0], *served[1:])
        on_failure.pop_all()
        return node


async def _prepare_files(home: Home, config: NodeConfig, recipe: Recipe, known: Sequence[str]) -> PreparedModel:
    learns = config.node.role in ("full", "learner") and not recipe.is_outdated
    await _gather_files(home, config, recipe, known)
    if recipe.has_reward_code and may_score(recipe, home) and learns:
        await asyncio.to_thread(_fetch_reward_models, recipe, home)
        await try_reward_code(recipe, home, config)
    return await prepare_base(recipe, home, learns=learns, runs=True)


def _fetch_reward_models(recipe: Recipe, home: Home) -> None:
    budget = TrafficBudget(home)
    with budget.counting(partial(bytes_in, home.reward_models)):
        fetch_models(recipe.reward.models, home.reward_models, budget.require)


async def _gather_files(home: Home, config: NodeConfig, recipe: Recipe, known: Sequence[str]) -> None:
    """Get what the recipe names by hash: from earlier swarms of this home, else from peers at the `known` addresses."""
    if recipe.is_successor:
        await asyncio.to_thread(inherit, recipe, home)
    addresses = tuple(dict.fromkeys((*config.swarm.join, *known)))
    meeting = _meeting_of_guest(home, config, recipe)
    if (addresses or meeting) and (
        lacks_model(recipe, home) or missing_data_files(recipe, home) or lacks_initial_weights(recipe, home)
    ):
        inner = make_transport(*open_identity(home, recipe), config, recipe.swarm_id)
        await inner.use_meeting(meeting)
        transport = _for_downloads(inner, home, config, recipe)
        may_use_hub = limits_allow_hub(config, read_limits(home.limits_file))
        await download_from_peers(recipe, home, transport, addresses, may_use_hub=may_use_hub)
    if lacks_initial_weights(recipe, home):
        raise SwarmUnreachable(
            f"{recipe.name} starts from version {recipe.start.step}, whose weights neither this disk nor any peer that "
            "answers has. Try again when a member with them is online, or go on from another version: "
            f"{home.command} recipe continue --version N"
        )


def _is_guest(home: Home, recipe: Recipe) -> bool:
    return is_guest(home, (recipe.root_id, *Lineage(recipe, home).links))


def _meeting_of_guest(home: Home, config: NodeConfig, recipe: Recipe) -> Meeting | None:
    return meeting_for(home, config, known_secret(home, recipe)) if _is_guest(home, recipe) else None


def _for_downloads(inner: Transport, home: Home, config: NodeConfig, recipe: Recipe) -> MeteredTransport:
    if recipe.invite_only:
        inner = Gate(inner, Members(home, recipe.root_id))
    return MeteredTransport(
        inner, SystemClock(), is_new=lambda peer: True, up=config.swarm.up or None, down=config.swarm.down or None
    )


async def fetch_data(home: Home, config: NodeConfig, recipe: Recipe) -> None:
    """Take the recipe's data and reward files from peers, without its model.

    A throwaway key does it, since the home's node may be running.
    """
    with TempFolder() as folder:
        file = Path(folder) / "identity"
        inner = make_transport(Identity.create(file), file, config, recipe.swarm_id)
        await inner.use_meeting(_meeting_of_guest(home, config, recipe))
        await download_from_peers(
            recipe, home, _for_downloads(inner, home, config, recipe), config.swarm.join, with_model=False
        )


def known_addresses(home: Home, recipe: Recipe) -> list[str]:
    """Return the addresses at which peers of the recipe's lineage answered."""
    with contextlib.closing(open_database(home.database, SystemClock().unix())) as database:
        return saved_addresses(database, recipe.root_id)


async def try_reward_code(recipe: Recipe, home: Home, config: NodeConfig) -> None:
    """Fetch the reward code's models and import it once, so that it fails at start-up and not while this node leads."""
    with open_log(home) as log:
        client = RewardClient(recipe, home, config.reward, log)
        try:
            await client.start()
        finally:
            await client.stop()


def _plan(config: NodeConfig, recipe: Recipe, home: Home) -> MachinePlan | None:
    try:
        return plan_node(config, recipe, find_shape(recipe.model.source, home.models))
    except ConfigError:
        return None


def _memory_for_versions(config: NodeConfig, plan: MachinePlan | None) -> int:
    if plan is not None:
        return spare_ram(plan, config.node.role)
    return int(UNPLANNED_SHARE * total_memory()) if torchrun_world_size() == 1 else 0


def extra_resources(config: NodeConfig, home: Home, agreed: Recipe, recipe: Recipe) -> str:
    """Return what a successor takes of this machine beyond the recipe that its owner agreed to, or ""."""
    return extra_demands(agreed, _plan(config, agreed, home), recipe, _plan(config, recipe, home))


def make_transport(
    identity: Identity,
    identity_file: Path,
    config: NodeConfig,
    swarm: bytes,
    *,
    is_first: bool = False,
) -> Libp2pTransport:
    from p2prl.network.libp2p.transport import Libp2pTransport  # imports hivemind: seconds

    return Libp2pTransport(
        identity,
        identity_file,
        host=config.swarm.host,
        port=config.swarm.port,
        prefix=swarm.hex(),
        address=config.swarm.address,
        relay=config.swarm.relay,
        is_first=is_first,
    )


def take_lock(home: Home) -> FileLock:
    lock = FileLock(home.lock)
    try:
        lock.acquire(timeout=LOCK_WAIT_S)
    except Timeout:
        pid = ""
        with contextlib.suppress(OSError, ValueError):
            pid = f" (pid {json.loads(home.node_file.read_text())['pid']})"
        raise HomeLocked(
            f"another p2prl daemon{pid} holds {home.state}. Stop it ({home.command} stop), or use another --home"
        ) from None
    return lock


def write_node_file(home: Home, url: str) -> None:
    about = {"pid": os.getpid(), "url": url, "started_at": SystemClock().unix(), "version": __version__}
    replace_file(home.node_file, json.dumps(about).encode())

"""One run of p2pd (the libp2p daemon) with its DHT node: the `Session` that calls, streams, topics and the directory use.

A closed session leaves no process and no socket behind, even when its launch was cancelled.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import contextlib
import logging
import signal
import socket
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from hivemind.dht import DHTNode
from hivemind.dht.routing import DHTID
from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import (
    P2PDaemonError,
    P2PHandlerError,
    raise_if_failed,
    read_pbmsg_safe,
    write_pbmsg,
)
from hivemind.proto import p2pd_pb2

from p2prl.errors import ConfigError, PreflightFailed, Unreachable
from p2prl.network import addresses
from p2prl.network.libp2p import relay
from p2prl.network.libp2p.validator import PublisherValidator
from p2prl.network.transport import ALL_HOSTS
from p2prl.runtime import confine
from p2prl.runtime.identity import Identity
from p2prl.runtime.tempdir import TempFolder

# Raised by hivemind when the network fails. TimeoutError is an OSError, IncompleteReadError an EOFError.
NETWORK_ERRORS = (P2PDaemonError, P2PHandlerError, OSError, EOFError)
LAUNCH_TIMEOUT_S = 60.0
MAX_CACHED_RECORDS = 2000
MAX_STORED_KEYS = 20_000
# Launches before p2pd is limited to one thread. On some machines the wrong relay service wins nearly every start (see
# `relay`); with one thread, about half.
USUAL_STARTS = 3
MAX_STARTS = 32
_EXIT_S = 1.0
_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Settings:
    """Settings of p2pd. `address`: what the user says; "": p2pd finds out. `hidden`: only relays lead here.

    `is_first`: this node began its swarm, so the others join through it.
    """

    identity: Identity
    identity_file: Path
    host: str
    port: int
    address: str
    hidden: bool
    relay: bool
    is_first: bool = False

    @property
    def loopback(self) -> bool:
        return addresses.is_loopback(self.host)

    @property
    def is_on_internet(self) -> bool:
        """Whether others can reach this node without a router's help, as far as it knows."""
        return not self.hidden and bool(self.address or (not self.loopback and _has_public_address()))

    @property
    def reachability(self) -> str | None:
        """Return what to tell p2pd, None to let it find out.

        Only public nodes relay for others, and it takes a public one to find out. So the first of a swarm must be told.
        That can't wait for a test of its port, since UPnP opens another port after a restart of p2pd.
        """
        if self.hidden:
            return "private"
        return "public" if self.is_on_internet or (self.is_first and not self.loopback) else None


class Session:
    """A running p2pd with its DHT node. `announced` are this node's addresses."""

    def __init__(self, p2p: P2P, node: DHTNode, announced: tuple[str, ...], listen: str) -> None:
        self.p2p = p2p
        self.node = node
        self.announced = announced
        self._listen = listen

    def endpoint(self) -> tuple[str, int]:
        """Return the host and port at which this machine reaches a p2pd that listens for other machines."""
        host, port = addresses.tcp_endpoint(self._listen)
        return {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), port

    @property
    def pid(self) -> int:
        return self.p2p._child.pid

    async def died(self) -> None:
        """Wait until p2pd has ended."""
        await self.p2p._child.wait()

    async def request(self, kind: int, **fields: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Send p2pd a request over a new connection, and return the open connection once p2pd has accepted.

        The caller closes the writer, and must keep a reference while it reads: a collected writer closes the connection.
        """
        _, reader, writer = await send_request(self.p2p, kind, **fields)
        return reader, writer

    async def dial(self, address: str, timeout_s: float) -> None:
        peer = PeerID.from_base58(addresses.peer_of(address))
        await asyncio.wait_for(self.p2p._client.connect(peer, [addresses.route_of(address)]), timeout_s)

    async def disconnect(self, peer: str, timeout_s: float) -> None:
        with contextlib.suppress(*NETWORK_ERRORS):
            await asyncio.wait_for(self.p2p._client.disconnect(peer_bytes(peer)), timeout_s)

    async def close(self) -> None:
        self.node.is_alive = False
        for task in (self.node.cache_refresh_task, *self.p2p._client.control._handler_tasks.values()):
            if task is not None:
                task.cancel()
        await end_daemon(self.p2p)


async def launch(settings: Settings) -> Session:
    """Start p2pd and its DHT node. Raises PreflightFailed when the port is taken or the identity unusable."""
    _check_identity(settings)
    listen = _listen_addresses(settings)
    started: list[P2P] = []
    try:
        p2p = await _start_relaying(settings, listen, started)
        return Session(p2p, await _start_dht(p2p, settings), await addresses_to_announce(p2p, settings), listen[0])
    except BaseException as error:  # a cancellation too: no process may stay
        for p2p in started:
            await asyncio.shield(end_daemon(p2p))
        if isinstance(error, (*NETWORK_ERRORS, ValueError)):
            raise PreflightFailed(
                f"can't start the network on {listen[0]}: {str(error)[:300]}. Check swarm.port and swarm.address"
            ) from None
        raise


async def _start_relaying(settings: Settings, listen: list[str], started: list[P2P]) -> P2P:
    """Start p2pd; on a public node, until its relay has our limits (see `relay`). `started` has the processes that run."""
    if not (settings.relay and settings.reachability == "public"):
        return await _start(settings, listen, started)
    probe = await daemon_class({}, (), started).create(
        host_maddrs=[f"/{'ip6/::1' if ':' in settings.host else 'ip4/127.0.0.1'}/tcp/0"],
        dht_mode="client",
        nat_port_map=False,
        auto_nat=False,
        use_relay=False,
        startup_timeout=LAUNCH_TIMEOUT_S,
    )
    p2p = await _start(settings, listen, started)
    for num_starts in range(1, MAX_STARTS):
        if not 0 < await relay.own_limit(p2p, probe) < relay.ENOUGH_BYTES:
            break
        await end_daemon(started[-1])
        started.pop()
        p2p = await _start(settings, listen, started, has_one_thread=num_starts >= USUAL_STARTS)
    else:
        _log.warning("this node's relay may carry too little for weights; start the node again")
    await end_daemon(probe)
    started.remove(probe)
    return p2p


async def _start(settings: Settings, listen: list[str], started: list[P2P], has_one_thread: bool = False) -> P2P:
    command_prefix = ("/usr/bin/env", "GOMAXPROCS=1") if has_one_thread else ()
    flags = ("-pubsub=1", "-pubsubSignStrict=1", *relay.FLAGS)
    return await daemon_class({str(settings.identity_file): confine.READ}, flags, started, command_prefix).create(
        host_maddrs=listen,
        announce_maddrs=[settings.address.rsplit("/p2p/", 1)[0]] if settings.address else None,
        force_reachability=settings.reachability,
        identity_path=str(settings.identity_file),
        check_if_identity_free=False,  # it starts a second p2pd and knows RSA keys only
        nat_port_map=not settings.loopback,  # by UPnP or NAT-PMP, renewed while it runs, removed at its end
        auto_nat=not settings.loopback,
        use_relay=settings.relay or settings.hidden,
        use_auto_relay=settings.hidden or (settings.relay and not settings.loopback),
        startup_timeout=LAUNCH_TIMEOUT_S,
    )


def daemon_class(
    files: Mapping[str, int],
    flags: Sequence[str],
    started: list[P2P],
    command_prefix: Sequence[str] = (),
    *,
    has_dns: bool = True,
) -> type[P2P]:
    """Return a class for one sandboxed p2pd that may use `files`. A subclass leaves hivemind's own `P2P` unchanged."""
    folder = TempFolder()
    # Without resolv.conf, Go asks port 53 of this machine, which usually refuses at once.
    without_dns: dict[str, int] = dict.fromkeys(("/etc/hosts", "/proc", "/sys", "/dev/urandom"), confine.READ)
    rights = {**(confine.system_files() if has_dns else without_dns), **files, folder.name: confine.CHANGE}

    class Daemon(P2P):
        sockets = folder
        _UNIX_SOCKET_PREFIX = f"/unix{folder.name}/"

        def __init__(self) -> None:
            super().__init__()
            self._daemon_listen_maddr = self._client_listen_maddr = {"unix": None}  # until `create` sets them
            started.append(self)

        @staticmethod
        def _make_process_args(*args: object, **kwargs: object) -> list[str]:
            return [*command_prefix, *confine.launcher([*P2P._make_process_args(*args, **kwargs), *flags], rights)]

    return Daemon


class _Node(DHTNode):
    """Finds the holders of a key without downloading the key's records.

    hivemind's peers answer a search with all that they hold of the key, so each renewal of one record would move the whole
    directory many times. The neighbouring key has the same holders and no records.
    """

    async def find_nearest_nodes(self, queries: Collection[DHTID], *args: Any, **options: Any) -> dict[DHTID, Any]:
        asked = {DHTID(query ^ 1): query for query in queries}
        if on_found := options.get("found_callback"):
            options["found_callback"] = lambda query, *found: on_found(asked[query], *found)
        nearest = await super().find_nearest_nodes(asked, *args, **options)
        return {asked[query]: nodes for query, nodes in nearest.items()}


async def _start_dht(p2p: P2P, settings: Settings) -> DHTNode:
    node = await _Node.create(
        p2p=p2p,
        node_id=DHTID.generate(source=p2p.peer_id.to_bytes()),  # the same after a restart: no stale twin in the tables
        record_validator=PublisherValidator(settings.identity),
        cache_size=MAX_CACHED_RECORDS,
        parallel_rpc=64,
        reuse_get_requests=False,  # one search that hangs would hang all later ones of its key
        ensure_bootstrap_success=False,
        strict=False,
    )
    node.protocol.storage.maxsize = MAX_STORED_KEYS
    return node


async def addresses_to_announce(p2p: P2P, settings: Settings, *, latest: bool = False) -> tuple[str, ...]:
    """Return the addresses to announce: the user's, or else those that p2pd sees, with loopback only if alone."""
    if settings.address:
        return (settings.address,)
    valid: list[str] = []
    for maddr in await p2p.get_visible_maddrs(latest=latest):
        with contextlib.suppress(ConfigError):
            valid.append(addresses.check(str(maddr)))
    if settings.hidden:
        return tuple(address for address in valid if "/p2p-circuit" in address)
    public = [address for address in valid if not addresses.is_loopback(address)]
    chosen = valid if settings.loopback or not public else public
    return tuple(sorted(chosen, key=lambda address: address.startswith("/ip6/")))


def peer_bytes(peer: str) -> PeerID:
    try:
        return PeerID.from_base58(peer)
    except ValueError:
        raise Unreachable(f"{peer[:64]!r} is not a peer id") from None


def _check_identity(settings: Settings) -> None:
    """Check that the key file is this node's. hivemind would write a new key if it were missing."""
    try:
        stored = Identity.load(settings.identity_file)
    except ConfigError as error:
        raise PreflightFailed(str(error)) from None
    if stored.peer_id != settings.identity.peer_id:
        raise PreflightFailed(f"{settings.identity_file} holds another key than this node's. Restore the right file")


def own_host() -> str:
    """Return the IPv4 address from which this machine sends to the internet; "" without a route."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # sends nothing: the kernel only chooses the address to send from
        except OSError:
            return ""
        return probe.getsockname()[0]


def _has_public_address() -> bool:
    """Whether this machine itself has an address on the internet, so that no router is between."""
    host = own_host()
    return bool(host) and ip_address(host).is_global


def hosts_of(host: str) -> tuple[str, ...]:
    """Return the addresses to listen on for a value of `swarm.host`."""
    if host != ALL_HOSTS:
        return (host,)
    return ("0.0.0.0", "::") if _has_ip6() else ("0.0.0.0",)


def _has_ip6() -> bool:
    try:
        with socket.socket(socket.AF_INET6, socket.SOCK_STREAM) as probe:
            probe.bind(("::", 0))
    except OSError:
        return False
    return True


def _listen_addresses(settings: Settings) -> list[str]:
    """Return where p2pd is to listen, with one port for IPv4 and IPv6. Raises PreflightFailed when it is taken.

    p2pd would silently share a port with another p2pd of the same user.
    """
    if settings.hidden:
        return ["/ip4/127.0.0.1/tcp/0"]  # p2pd wants some address, and tells peers
    hosts = hosts_of(settings.host)
    host = hosts[-1]  # a socket on "::" takes the port of IPv4 too
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if len(hosts) > 1:
            probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        try:
            probe.bind((host, settings.port))
            probe.listen(1)
        except OSError as error:
            raise PreflightFailed(
                f"can't listen on {' and '.join(hosts)} port {settings.port}: {error.strerror}. "
                "Stop what uses it, or choose another: --set swarm.port=PORT (0: any free one). "
                "For a second node on this machine, add: --set web.port=0 --set swarm.port=0"
            ) from None
        port = settings.port if settings.loopback else probe.getsockname()[1]
    return [f"{addresses.host_part(each)}/tcp/{port}" for each in hosts]


async def send_request(p2p: P2P, kind: int, **fields: object) -> tuple[Any, asyncio.StreamReader, asyncio.StreamWriter]:
    """Return p2pd's response to a request, and the connection, as `Session.request` describes."""
    reader, writer = await p2p._client.control.daemon_connector.open_connection()
    try:
        await write_pbmsg(writer, p2pd_pb2.Request(type=kind, **fields))
        response = p2pd_pb2.Response()
        await read_pbmsg_safe(reader, response)
        raise_if_failed(response)
    except BaseException:  # including cancellation: the connection must not leak
        writer.close()
        raise
    return response, reader, writer


async def end_daemon(p2p: P2P) -> None:
    """Terminate p2pd, kill it if it lingers, remove its sockets, even when this is cancelled."""
    tasks = [p2p._reader_task, p2p._listen_task]
    if p2p._client is not None:
        tasks += [p2p._client.control._read_task, p2p._client.control._write_task]
    p2p._terminate()
    child = p2p._child
    try:
        if child is not None and child.returncode is None:
            exited = asyncio.ensure_future(child.wait())
            if not (await asyncio.wait({exited}, timeout=_EXIT_S))[0]:
                with contextlib.suppress(ProcessLookupError):
                    child.send_signal(signal.SIGKILL)
                await asyncio.wait({exited}, timeout=_EXIT_S)
        if running := [task for task in tasks if task is not None]:
            await asyncio.wait(running, timeout=_EXIT_S)
    finally:
        p2p.sockets.cleanup()

"""Check multiaddrs. The only importer of `multiaddr`; elsewhere an address is a `str`.

An address names a host (ip4, ip6 or dns), a TCP port and an Ed25519 peer id; a relayed one goes on with p2p-circuit
and the peer behind the relay.
"""

from collections.abc import Iterable
from functools import lru_cache
from ipaddress import ip_address, ip_network

from multiaddr import Multiaddr
from multiaddr.exceptions import Error as MultiaddrError

from p2prl.errors import ConfigError
from p2prl.runtime.identity import is_peer_id

MAX_ADDRESS_CHARS = 512
LAN = "lan"
_EXAMPLE = "Example: /ip4/203.0.113.7/tcp/7001/p2p/12D3KooW..."
_HOSTS = frozenset({"ip4", "ip6", "dns", "dns4", "dns6"})
_CIRCUIT = b"\xa2\x02"  # the code of p2p-circuit
_DIRECT = ("tcp", "p2p")
_RELAYED = ("tcp", "p2p", "p2p-circuit", "p2p")


def check(text: str) -> str:
    """Return the address in canonical form. Raises ConfigError that says what is wrong with it."""
    parts = _parts(text)
    names = tuple(name for name, _ in parts)
    if not names or names[0] not in _HOSTS:
        raise _wrong(text, "it must begin with /ip4, /ip6 or /dns and a host")
    if names[1:2] != ("tcp",):
        raise _wrong(text, "after the host it needs /tcp and a port")
    if parts[1][1] == "0":
        raise _wrong(text, "port 0 can't be dialled")
    if "p2p" not in names:
        raise _wrong(text, "it lacks the peer's id: /p2p/PEER_ID at its end")
    if names[1:] not in (_DIRECT, _RELAYED):
        raise _wrong(text, "it must be HOST/tcp/PORT/p2p/PEER_ID, or that of a relay plus /p2p-circuit/p2p/PEER_ID")
    for name, value in parts:
        if name == "p2p" and not is_peer_id(value):
            raise _wrong(text, f"{value[:64]} is not an Ed25519 peer id (they begin with 12D3KooW)")
    return "".join(f"/{name}/{value}" if value else f"/{name}" for name, value in parts)


def peer_of(text: str) -> str:
    """Return the peer that an address leads to. Raises ConfigError when the address is wrong."""
    return named_peer(check(text))


def named_peer(address: str) -> str:
    """Return the peer id at the end of an address, without checking either."""
    return address.rpartition("/")[2]


def route_of(text: str) -> Multiaddr:
    """Return a checked address without its last peer id, for dialling.

    It is this library's `Multiaddr`, since p2pd (the libp2p daemon) can't read hivemind's encoding of a relayed address.
    """
    return Multiaddr(text.rsplit("/p2p/", 1)[0])


def host_of(address: str) -> str:
    return address.split("/")[2] if address.count("/") > 1 else ""


def host_part(host: str) -> str:
    """Return the beginning of a multiaddr for an IP address."""
    return f"/{'ip6' if ':' in host else 'ip4'}/{host}"


def from_bytes(route: bytes) -> str:
    """Return any multiaddr as text; "" if it can't be read."""
    try:
        return str(Multiaddr(route))
    except MultiaddrError, ValueError:
        return ""


def ends_in_relay(route: bytes) -> bool:
    """Whether a multiaddr ends in /p2p-circuit. It is not parsed, since the relay may have a transport unknown here."""
    return route.endswith(_CIRCUIT)


def split_ipfs_peer(text: str) -> tuple[str, bytes]:
    """Return the peer id and the route in the address of an IPFS node. Raises ConfigError."""
    parts = _parts(text)
    if len(parts) < 2 or parts[-1][0] != "p2p":
        raise _wrong(text, "it needs a host, and /p2p/PEER_ID at its end")
    return parts[-1][1], route_of(text).to_bytes()


def is_loopback(text: str) -> bool:
    """Whether an address or a bare host name leads to this machine only."""
    host = text.split("/")[2] if text.count("/") > 1 else text
    if host == "localhost":
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def needs_ip6(addresses: Iterable[str]) -> bool:
    """Whether a node with these addresses can be reached from the internet by IPv6 alone."""
    public = list(filter(is_public, addresses))
    return bool(public) and all(address.startswith("/ip6/") for address in public)


def is_public(text: str) -> bool:
    """Whether an address leads to a host on the internet, as far as its text says."""
    host = host_of(text)
    try:
        return ip_address(host).is_global
    except ValueError:
        host = host.lower().rstrip(".")
        is_name = "." in host and host.rpartition(".")[2][:1].isalpha()  # resolvers read 127.1 as an address
        return is_name and not host.endswith((".local", ".localhost", ".lan", ".internal", ".home.arpa"))


@lru_cache(maxsize=2048)  # asked for each message of a peer
def network_of(text: str) -> str:
    """Return the network of a connection's address, which one owner usually has: its /24, or its /48 in IPv6.

    Returns LAN for private addresses, and "" for a relayed connection, whose address is the relay's.
    """
    host = host_of(text)
    try:
        address = ip_address(host)
    except ValueError:
        return ""
    if "/p2p-circuit" in text:
        return ""
    if not address.is_global:
        return LAN
    return str(ip_network(f"{host}/{24 if address.version == 4 else 48}", strict=False))


def to_publish(addresses: Iterable[str], networks: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses to announce to members in these networks: private ones only if all members are on the LAN."""
    all_on_lan = all(network == LAN for network in networks)
    return tuple(address for address in addresses if all_on_lan or is_public(address))


def tcp_endpoint(address: str) -> tuple[str, int]:
    """Return the host and port of a checked address; the relay's for a relayed one."""
    (_, host), (_, port), *_ = _parts(address)
    return host, int(port)


def _parts(text: str) -> list[tuple[str, str]]:
    if len(text) > MAX_ADDRESS_CHARS:
        raise _wrong(text, f"it is longer than {MAX_ADDRESS_CHARS} characters")
    if not text.isascii():
        raise _wrong(text, "only ASCII is allowed")
    try:
        return [(protocol.name, value or "") for protocol, value in Multiaddr(text).items()]
    except (MultiaddrError, ValueError) as error:
        raise _wrong(text, str(error).split(": ", 1)[-1].split(" (string", 1)[0][:160]) from None


def _wrong(text: str, why: str) -> ConfigError:
    return ConfigError(f"can't use the address {text[:120]!r}: {why}. {_EXAMPLE}")

"""Resolve the names in bootstrap addresses, since the IPFS daemon is denied DNS.

p2pd resolves all of a peer's names, one after another, before it dials any of its IP addresses. Most IPFS servers
advertise names under one domain, so an outage of that domain would stop every search.

Denying DNS needs Landlock (Linux 5.13), and has no effect if a name server listens on 127.0.0.1.

The bootstrap nodes go by the names in Kubo's list and by those of their operator, IPNI. It runs four of Kubo's six, so the
two lists have separate domains but share machines. Only a home without remembered servers or a recent invite depends on
them.
"""

import asyncio

import dns.asyncresolver
import dns.exception

LOOKUP_S = 4.0
MAX_NAMES = 64  # that are looked up for one address, however its records are nested
MAX_RECORDS = 12  # that are followed for one name
_RECORD_TYPES = {"dns": ("A", "AAAA"), "dns4": ("A",), "dns6": ("AAAA",)}
_PROTOCOLS = {"A": "ip4", "AAAA": "ip6"}


async def resolve(address: str, max_names: int = MAX_NAMES) -> list[str]:
    """Return the addresses without names that a multiaddr with a peer id stands for. They are not checked."""
    if address.count("/") < 3:
        return []
    _, protocol, name, rest = address.split("/", 3)
    if protocol.startswith("dns") and not max_names:
        return []
    if protocol in _RECORD_TYPES:
        kinds = _RECORD_TYPES[protocol]
        return [
            f"/{_PROTOCOLS[kind]}/{host}/{rest}"
            for kind in kinds
            for host in (await _look_up(name, kind))[:MAX_RECORDS]
        ]
    if protocol != "dnsaddr":
        return [address]
    records = await _look_up(f"_dnsaddr.{name}", "TXT")
    named = [record.removeprefix("dnsaddr=") for record in records if record.endswith(f"/{rest}")][:MAX_RECORDS]
    share = (max_names - 1) // max(2, len(named))  # at most half, which also bounds the depth
    results = await asyncio.gather(*(resolve(each, share) for each in named))
    return [each for result in results for each in result]


async def _look_up(name: str, kind: str) -> list[str]:
    try:
        resolver = dns.asyncresolver.Resolver()  # a new one, since each network has its own name servers
        answer = await resolver.resolve(name, kind, lifetime=LOOKUP_S)
    except dns.exception.DNSException, OSError, ValueError:
        return []
    return [record.to_text().strip('"') for record in answer]

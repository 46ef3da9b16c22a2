"""Bootstrap addresses are resolved outside the IPFS daemon, here by a name server on loopback."""

import asyncio

import dns.asyncresolver
import dns.message
import dns.rrset
import pytest

from p2prl.network.libp2p.ipfs import names
from p2prl.network.libp2p.ipfs.names import resolve

ZONE = {
    ("_dnsaddr.all.test.", "TXT"): ["dnsaddr=/dnsaddr/one.test/p2p/A", "dnsaddr=/ip4/192.0.2.9/tcp/1/p2p/B", "/p2p/A"],
    ("_dnsaddr.one.test.", "TXT"): ["dnsaddr=/dns/host.test/tcp/4001/p2p/A", "dnsaddr=/dns4/gone.test/tcp/1/p2p/A"],
    ("_dnsaddr.loop.test.", "TXT"): ["dnsaddr=/dnsaddr/loop.test/p2p/A"],
    ("host.test.", "A"): ["192.0.2.1"],
    ("host.test.", "AAAA"): ["2001:db8::1"],
}


class NameServer(asyncio.DatagramProtocol):
    def connection_made(self, transport):
        self.transport = transport

    def datagram_received(self, data, sender):
        reply = dns.message.make_response(dns.message.from_wire(data))
        (question,) = reply.question
        if records := ZONE.get((str(question.name), question.rdtype.name)):
            reply.answer.append(dns.rrset.from_text_list(question.name, 60, "IN", question.rdtype, records))
        self.transport.sendto(reply.to_wire(), sender)


async def test_nested_records_lead_to_one_peers_addresses_and_bad_ones_to_none(monkeypatch):
    server, _ = await asyncio.get_running_loop().create_datagram_endpoint(NameServer, local_addr=("127.0.0.1", 0))
    resolver = dns.asyncresolver.Resolver(configure=False)
    resolver.port = server.get_extra_info("sockname")[1]
    resolver.nameservers = ["127.0.0.1"]
    monkeypatch.setattr(dns.asyncresolver, "Resolver", lambda: resolver)
    try:
        assert await resolve("/dnsaddr/all.test/p2p/A") == [
            "/ip4/192.0.2.1/tcp/4001/p2p/A",
            "/ip6/2001:db8::1/tcp/4001/p2p/A",
        ]
        assert await resolve("/dnsaddr/loop.test/p2p/A") == await resolve("/dns4/a..test/tcp/1/p2p/A") == []
    finally:
        server.close()


@pytest.mark.parametrize("width", [1, 2, 12])
def test_endlessly_nested_records_cost_few_lookups(monkeypatch, width):
    asked = []

    async def look_up(name, kind):
        asked.append(name)
        return [f"dnsaddr=/dnsaddr/{number}.example/p2p/id" for number in range(width)]

    monkeypatch.setattr(names, "_look_up", look_up)
    assert asyncio.run(names.resolve("/dnsaddr/example/p2p/id")) == []
    assert width < len(asked) <= names.MAX_NAMES

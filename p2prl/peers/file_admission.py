"""Before a node starts, get a private swarm's ticket from a member, by proving the key of the recipe's file."""

import asyncio
import contextlib
import hmac
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from p2prl.core import gate
from p2prl.core.members import Ticket
from p2prl.errors import ConfigError, NotMember, PeerError, PreflightFailed, Unreachable
from p2prl.network.meeting import proof
from p2prl.network.transport import JoinReport, Transport
from p2prl.peers.loop import CHECK, NO_SWARM, BootstrapReply, greet_as_visitor, wrong_network
from p2prl.peers.record_exchange import DIRECTORY
from p2prl.recipe import Recipe
from p2prl.records import MemberList
from p2prl.runtime import codec
from p2prl.runtime.program import FRIENDS_PROGRAM

RETRY_S = 2.0
MAX_ASKED = 8  # members behind one relay
TO_FOUND = "To found a swarm of your own instead, start once without --join and swarm.join"


@dataclass(frozen=True, kw_only=True)
class Applicant:
    peer_id: str
    recipe: Recipe
    secret: bytes = field(repr=False)  # empty if the file has no key
    waits: bool  # whether to try again while an address does not answer


async def ask_for_ticket(
    transport: Transport, applicant: Applicant, addresses: Sequence[str], say: Callable[[str], None]
) -> Ticket | None:
    """Return the ticket, or None if there is no swarm to join. Raises ConfigError after a refusal."""
    others = [address for address in addresses if not address.endswith(applicant.peer_id)]
    is_listed_first = addresses[0] not in others  # all machines may have the same list, and one must found the swarm
    has_said = False
    while others:
        try:
            return await _ask_each(transport, applicant, others)
        except NotMember:
            raise ConfigError(_refusal(applicant)) from None
        except PeerError as error:
            if is_listed_first or not applicant.waits:
                break
            if not has_said:
                say(f"No member answers yet ({error}). p2prl keeps trying; {CHECK}. {TO_FOUND}.")
                has_said = True
        await asyncio.sleep(RETRY_S)
    return None


def _refusal(applicant: Applicant) -> str:
    why = "it admits only by invite"
    if applicant.secret:
        why = "this is not a copy of the file that its founder ran, or a removal has ended the file's key"
    return (
        f"the swarm at that address refuses this node: {why}. "
        f"Ask a member for the line that `{FRIENDS_PROGRAM} invite` prints, and start with: "
        f"p2prl run 'INVITE'. {TO_FOUND}"
    )


async def _ask_each(transport: Transport, applicant: Applicant, addresses: Sequence[str]) -> Ticket | None:
    failures: list[PeerError] = []
    replies: list[BootstrapReply] = []
    for report in await transport.join(addresses):
        try:
            if not report.peer:
                raise Unreachable(f"{report.address}: {report.error}")
            if ticket := await _redeem(transport, applicant, report.peer):
                return ticket
            hello = await greet_as_visitor(transport, report.peer, applicant.recipe.swarm_id, time.time())
            if hello.swarm != NO_SWARM:
                replies.append(BootstrapReply(report.address, hello.swarm, hello.recipe))
            elif ticket := await _ask_behind_relay(transport, applicant, report):
                return ticket
        except PeerError as error:
            failures.append(error)
    if failures:
        raise next((error for error in failures if isinstance(error, NotMember)), failures[0])
    if text := wrong_network(replies, addresses, applicant.recipe.swarm_id, applicant.recipe.name):
        raise PreflightFailed(text)
    return None


async def _ask_behind_relay(transport: Transport, applicant: Applicant, relay: JoinReport) -> Ticket | None:
    """Ask the nodes in the swarm's directory. Their addresses are encrypted, so the relay has to connect us."""
    listed = sorted((await transport.get(DIRECTORY)).keys() - {applicant.peer_id})[:MAX_ASKED]
    await asyncio.gather(*(transport.dial(f"{relay.address}/p2p-circuit/p2p/{peer}") for peer in listed))
    refusal = None
    for peer in listed:
        with contextlib.suppress(Unreachable):  # a record outlives its node
            try:
                if ticket := await _redeem(transport, applicant, peer):
                    return ticket
            except NotMember as error:
                refusal = error
    if refusal:
        raise refusal
    return None


async def _redeem(transport: Transport, applicant: Applicant, peer: str) -> Ticket | None:
    """Return the ticket, or None from a peer that is in no private swarm. Both sides prove the key. Raises PeerError."""
    request = gate.Pass(0, proof(applicant.secret, transport.peer_id, peer))
    try:
        reply = codec.decode(await transport.call(peer, gate.METHOD, codec.encode(request)), gate.Pass)
    except PeerError as error:
        if error.code == "unknown_method":
            return None
        raise
    if not applicant.secret or not hmac.compare_digest(reply.proof, proof(applicant.secret, peer, transport.peer_id)):
        raise NotMember(gate.REFUSAL, peer=peer)
    signed = codec.verify_record(reply.members, MemberList, applicant.recipe.root_id)
    return Ticket(signed.signer, signed.record.number, signed.record.secret)

"""An invite, `p2prl://SWARM_ID?peer=MULTIADDR&peer=...`: the swarm's id and peers to join it through.

`#ipfs=SECRET` may follow, by which members meet on the IPFS network.
`#key=TICKET` admits to a swarm that has an owner: its peer id, then the number and the secret in hex.
Each `#via=MULTIADDR` names a server through which to enter the IPFS network.
"""

import re
import unicodedata
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import parse_qs, quote, urlsplit

import msgspec

from p2prl.core.members import Ticket
from p2prl.errors import ConfigError
from p2prl.network.addresses import check
from p2prl.network.meeting import SECRET_BYTES, SERVER, choose_servers
from p2prl.runtime.identity import is_peer_id
from p2prl.runtime.paths import Home

SCHEME = "p2prl://"
MAX_PEERS = 16
SECRET_MARK = "#ipfs="
TICKET_MARK = "#key="
SERVER_MARK = "#via="
NUM_SERVERS = 3
CUT_OFF = "the end of the invite is cut off. Copy the whole line that `p2prl invite` printed"
_MARKS = r"(?:#|%23|&#35;|&#x23;)(ipfs|key|via)(?:=|%3D|&#61;|&#x3D;)"
# Their lengths are bounded, since a sentence may follow.
_ENDINGS = rf"({SECRET_MARK}[0-9a-fA-F]{{0,32}})?({TICKET_MARK}[0-9a-zA-Z]{{0,94}})?((?:{SERVER_MARK}{SERVER})*)"


class Invite(msgspec.Struct, frozen=True):
    swarm_id: bytes
    peers: tuple[str, ...]
    secret: bytes = b""
    ticket: Ticket | None = None
    servers: tuple[str, ...] = ()


def invite_text(invite: Invite) -> str:
    peers = "&".join(f"peer={quote(address, safe='/:.-')}" for address in invite.peers)
    secret = SECRET_MARK + invite.secret.hex() if invite.secret else ""
    if ticket := invite.ticket:
        secret += f"{TICKET_MARK}{ticket.owner}{ticket.number:010x}{ticket.secret.hex()}"
    servers = "".join(SERVER_MARK + server for server in invite.servers)
    return f"{SCHEME}{invite.swarm_id.hex()}" + (f"?{peers}" if peers else "") + secret + servers


def joined_recipe(home: Home, swarm: bytes) -> Path:
    """Return the file of a swarm's recipe that came from its peers."""
    return home.recipes / f"{swarm.hex()[:16]}.toml"


def is_guest(home: Home, swarms: Iterable[bytes]) -> bool:
    """Whether the user joined a run, given the ids of its recipes, as opposed to starting it."""
    # Earlier releases left only the recipe. On macOS, where both folders are one, every recipe that has run is there.
    tells_apart = home.config != home.state
    return any(
        home.of(swarm).joined.exists() or (tells_apart and joined_recipe(home, swarm).exists()) for swarm in swarms
    )


def is_invite(text: str) -> bool:
    """Whether the user meant an invite, be it whole or not."""
    return any(mark in text.lower() for mark in (SCHEME, SECRET_MARK, TICKET_MARK))


def unwrap(pasted: str) -> str:
    """Return the invite without what chats and mails put around and into it: quotes, words, line breaks, escapes."""
    # "Cf": invisible formatting characters.
    visible = "".join(char for char in pasted if unicodedata.category(char) != "Cf")
    joined = re.sub(r"\n[\s>]*|\s|\\", "", visible).replace("&amp;", "&")
    joined = re.sub(_MARKS, lambda mark: f"#{mark[1].lower()}=", joined, flags=re.IGNORECASE)
    joined = re.sub(r"#(?:ipfs|ipf|ip|i)['\"]?$", SECRET_MARK, joined)  # cut off, which `parse_invite` says
    joined = re.sub(r"#(?:key|ke|k)['\"]?$", TICKET_MARK, joined)
    match = re.search(rf"{SCHEME}([\w/:.?=&%-]*)", joined, re.IGNORECASE | re.ASCII)
    if match is None:
        return pasted
    body = match[1]
    secret, ticket, servers = re.findall(_ENDINGS, joined[match.end() :])[0]
    # A peer id has 52 characters; a sentence may follow.
    if up_to_last_peer := re.match(r".*?12D3KooW\w{44}(?![&/%])", body):
        body = up_to_last_peer[0]
    swarm, separator, query = body.partition("?")
    return SCHEME + swarm.lower() + separator + query + secret.lower() + ticket + servers


def parse_invite(pasted: str) -> Invite:
    """Raises ConfigError."""
    text = unwrap(pasted)
    try:
        parts = urlsplit(text.strip())
        query = parse_qs(parts.query, max_num_fields=64)
    except ValueError:
        parts = urlsplit("")
        query = {}
    if not text.strip().startswith(SCHEME) or not re.fullmatch(r"[0-9a-f]{64}", parts.netloc):
        raise ConfigError(
            f"{text.partition('#')[0][:80]!r} is not an invite: it must look like p2prl://SWARM_ID?peer=MULTIADDR "
            "with 64 hex digits. Copy the whole line that `p2prl invite` printed"
        )
    if set(query) - {"peer"}:
        raise ConfigError(f"the invite has unknown parts ({', '.join(sorted(set(query) - {'peer'}))[:80]}); only peer=")
    peers = tuple(check(address) for address in query.get("peer", [])[:MAX_PEERS])
    text, *servers = text.split(SERVER_MARK)
    text, has_ticket, ticket = text.partition(TICKET_MARK)
    _, has_secret, secret = text.partition(SECRET_MARK)
    if has_secret and not re.fullmatch(f"[0-9a-f]{{{2 * SECRET_BYTES}}}", secret):
        raise ConfigError(CUT_OFF)
    if not peers and not secret:
        raise ConfigError("the invite names no peer to join through; ask for one from a node that listens")
    return Invite(
        bytes.fromhex(parts.netloc),
        peers,
        bytes.fromhex(secret),
        _parse_ticket(ticket) if has_ticket else None,
        choose_servers(servers[:NUM_SERVERS]),
    )


def _parse_ticket(text: str) -> Ticket:
    match = re.fullmatch(rf"(\w{{52}})([0-9a-f]{{10}})([0-9a-f]{{{2 * SECRET_BYTES}}})", text)
    if match is None or not is_peer_id(match[1]):
        raise ConfigError(CUT_OFF)
    return Ticket(match[1], int(match[2], 16), bytes.fromhex(match[3]))

"""Swarm cards: a founder's signed listing of a public swarm. Parse, verify and store them.

A card has at most 2 KiB, no control characters, and the signature of the key that it is listed under. Only the swarm's
recipe can confirm that this key founded it: `node/public/swarm_news.py` checks that.
"""

import base64
import binascii
import contextlib
import re
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.errors import BadRecord, ConfigError, PeerError, Stale
from p2prl.network.addresses import check, is_public
from p2prl.network.meeting import public_secret
from p2prl.recipe import Recipe
from p2prl.records import Address, Count, Name, Wire
from p2prl.runtime import codec
from p2prl.runtime.clock import utc_date
from p2prl.runtime.identity import unique_name
from p2prl.runtime.paths import Home, replace_file

HEAD = "p2prl-card:"  # the prefix of a card as text
MAX_CARD_BYTES = 2048
MAX_TEXT_BYTES = 2**20
MAX_CARDS = 64
MAX_ADDRESSES = 8
RELEASED = Path(__file__).with_name("entry_points.txt")  # the cards that each release brings
_TEXT = re.compile(HEAD + r"([A-Za-z0-9_=-]{1,4000})")


class Card(Wire, frozen=True):
    """Introduces a swarm to people who look for one. Signed by its founder, with the swarm's id in the envelope.

    `memory_bytes` is what a node needs that only generates rollouts. Times are unix seconds. `meets_on_ipfs`: members can
    be found on the IPFS network, so it needs no address. `is_listed`: so can the swarm, by those who search.
    """

    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,63}\Z")]
    task: Annotated[str, Meta(max_length=200)]
    model: Name
    memory_bytes: Count
    page: Annotated[str, Meta(max_length=256, pattern=r"^(https?://[!-~]+)?\Z")]
    addresses: Annotated[tuple[Address, ...], Meta(max_length=MAX_ADDRESSES)]
    made_at: Count
    expires_at: Count
    meets_on_ipfs: bool = False
    is_listed: bool = False


class VerifiedCard(msgspec.Struct, frozen=True):
    """A verified card. `founder` is the peer id of the key that signed it."""

    card: Card
    founder: str
    swarm: bytes
    signed: bytes

    @property
    def name(self) -> str:
        """The name that joins the swarm, which no other founder can have."""
        return f"{self.card.name}@{unique_name(self.founder)}"

    @property
    def secret(self) -> bytes:
        """The secret under which members meet on the IPFS network; b"" if the card does not say that they do."""
        return public_secret(self.swarm) if self.card.meets_on_ipfs else b""

    @property
    def text(self) -> str:
        return HEAD + base64.urlsafe_b64encode(self.signed).decode()


def read_card(signed: bytes, now: float) -> VerifiedCard:
    """Verify a card. Raises PeerError, whose text says what is wrong with the card."""
    swarm = codec.decode(signed, codec.Envelope, limit=MAX_CARD_BYTES).swarm
    verified = codec.verify_record(signed, Card, swarm)
    card = verified.record
    if not all(text.isprintable() for text in (card.task, card.model)):
        raise BadRecord("the card holds control characters", peer=verified.signer)
    if not card.addresses and not card.meets_on_ipfs:
        raise BadRecord("the card names no address", peer=verified.signer)
    if card.expires_at <= now:
        raise Stale(f"the card of {card.name} is out of date since {utc_date(card.expires_at)}", peer=verified.signer)
    try:
        for address in card.addresses:
            check(address)
    except ConfigError as error:
        raise BadRecord(str(error), peer=verified.signer) from None
    return VerifiedCard(card, verified.signer, swarm, signed)


def cards_in(text: str, now: float) -> list[VerifiedCard]:
    """Return the cards in a text, which may be a web page. Raises ConfigError for a wrong one, and where there is none."""
    cards = []
    for code in dict.fromkeys(_TEXT.findall(text)):
        try:
            cards.append(read_card(base64.b64decode(code, b"-_", validate=True), now))
        except (binascii.Error, PeerError) as error:
            raise ConfigError(f"can't take this card: {error}. Ask the swarm's founder for a new one") from None
    if not cards:
        raise ConfigError(f"there is no card of a swarm: it begins with {HEAD}")
    return cards


def bundled_cards(now: float) -> list[VerifiedCard]:
    """Return the unexpired cards that ship with this release. Raises ConfigError for an invalid signature."""
    text = RELEASED.read_text("utf-8")
    return [each for each in cards_in(text, 0.0) if each.card.expires_at > now] if HEAD in text else []


class Cards:
    """A folder with the newest card of each swarm and founder. The card of `own`, a swarm and its founder, always stays."""

    def __init__(self, folder: Path, own: tuple[bytes, str] = (b"", "")) -> None:
        self._folder = folder
        self._own = own

    def add(self, listed: VerifiedCard) -> None:
        """Store a card unless a newer one is here. Beyond MAX_CARDS, the oldest file is evicted."""
        path = self._path(listed.swarm, listed.founder)
        with contextlib.suppress(OSError, PeerError):
            if read_card(path.read_bytes(), 0.0).card.made_at >= listed.card.made_at:
                return
        replace_file(path, listed.signed)
        for old in self._files()[:-MAX_CARDS]:
            old.unlink(missing_ok=True)

    def all(self, now: float) -> list[VerifiedCard]:
        """Return the cards that are not out of date: our own, then the newest files."""
        cards = []
        for path in reversed(self._files()):
            try:
                cards.append(read_card(path.read_bytes(), now))
            except OSError, PeerError:
                continue  # out of date, or damaged: the founder's next card takes its place
        return cards

    def get(self, swarm: bytes, founder: str, now: float) -> VerifiedCard | None:
        try:
            listed = read_card(self._path(swarm, founder).read_bytes(), now)
        except OSError, PeerError:
            return None
        return listed if (listed.swarm, listed.founder) == (swarm, founder) else None

    def _path(self, swarm: bytes, founder: str) -> Path:
        return self._folder / f"{swarm.hex()[:32]}-{founder[-16:]}"

    def _files(self) -> list[Path]:
        """Return the files, the oldest first and our own last."""
        files = [path for path in self._folder.glob("[!.]*") if path.is_file()]
        own = self._path(*self._own)
        return sorted(files, key=lambda path: (path == own, path.stat().st_mtime_ns, path.name))


def swarm_card(home: Home, recipe: Recipe, now: float) -> VerifiedCard | None:
    """Return the newest card of a recipe's run that this home has, from wherever it came."""
    if not recipe.learner.founder:
        return None
    folders = (home.cards, home.passed_cards, home.found_cards)
    cards = filter(None, (Cards(folder).get(recipe.root_id, recipe.learner.founder, now) for folder in folders))
    return max(cards, key=lambda listed: listed.card.made_at, default=None)


def may_pass_on(listed: VerifiedCard) -> bool:
    """Whether peers may be sent a card. One without an address would be of no use to them."""
    return bool(listed.card.addresses) and has_only_public_addresses(listed)


def has_only_public_addresses(listed: VerifiedCard) -> bool:
    """Whether all addresses are on the internet: a stranger's card must not make us call machines in our own network."""
    return all(map(is_public, listed.card.addresses))


def choose(cards: list[VerifiedCard], name: str) -> VerifiedCard:
    """Return the card that NAME@FOUNDER means. Raises ConfigError when there is none, or more than one."""
    title, _, founder = name.partition("@")
    matches = {
        (listed.swarm, listed.founder): listed
        for listed in reversed(cards)
        if listed.card.name == title and founder in (listed.founder, unique_name(listed.founder))
    }
    if len(matches) == 1:
        return next(iter(matches.values()))
    if matches:
        names = ", ".join(sorted(listed.name for listed in matches.values()))
        raise ConfigError(f"there are {len(matches)} swarms {name!r}. Say which one: {names}")
    raise ConfigError(f"no swarm {name[:160]!r} is known here. `p2prl swarms` lists those that are")

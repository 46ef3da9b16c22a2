"""The node's Ed25519 key: its file, its peer id, its friendly name; signing and verifying.

The key file is libp2p's protobuf private key (68 bytes), as libp2p's daemon reads it. An Ed25519 peer id contains its
public key, so the peer id alone is enough to check a signature. The private key stays in this file and in the process
that reads it.
"""

import os
import shlex
from functools import lru_cache
from pathlib import Path

import base58
from blake3 import blake3
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from p2prl.errors import ConfigError

# Word lists for friendly names. Order and content are frozen: a changed list would rename every peer.

ADJECTIVES = (
    "amber brave brisk bold calm clear clever cosy crisp dapper deep eager early fair fleet fond frosty gentle glad "
    "golden grand green happy hardy honest humble jolly keen kind late light lively loyal lucky mellow merry mild "
    "misty modest neat nimble noble patient plain polite prime proud quick quiet rapid ready rosy round royal rustic "
    "sage sharp shy silent silver sleek smart snug sober soft solid spry steady still stout strong sunny sure swift "
    "tall tender tidy trusty upright vivid warm wary whole wild wise witty young zesty"
).split()
ANIMALS = (
    "ant badger bat bear beaver bee bison boar bream carp cat civet cod colt condor coot crab crane crow deer dingo "
    "dipper dove duck eagle eel egret elk emu ermine falcon ferret finch fox frog gecko gibbon goat goose grebe grouse "
    "gull hare hawk heron hoopoe horse hound ibex ibis iguana jackal jay kestrel kite kiwi koala lark lemur lion lizard "
    "llama lynx magpie marten mink mole moose moth mouse mule newt okapi oriole osprey otter owl panda perch pigeon "
    "pika pike plover pony puffin puma quail rabbit raven robin rook salmon seal shrew skate skink sloth snail snipe "
    "sparrow squid stag starling stoat stork swan swift tapir teal tern thrush tiger toad trout turtle viper vole "
    "walrus wasp weasel whale wolf wombat wren yak zebra"
).split()


MAX_CACHED_BYTES = 2048  # verdicts on larger messages are not cached
_FILE_PREFIX = b"\x08\x01\x12\x40"  # protobuf: key type Ed25519, 64 bytes of data (seed + public key)
_PUBLIC_PREFIX = b"\x00\x24\x08\x01\x12\x20"  # identity multihash of the protobuf public key, 32 bytes of data


class Identity:
    """A private key and its peer id."""

    def __init__(self, key: Ed25519PrivateKey) -> None:
        self._key = key
        self.public_key = key.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        self.peer_id = base58.b58encode(_PUBLIC_PREFIX + self.public_key).decode()

    @classmethod
    def from_seed(cls, seed: bytes) -> Identity:
        """Make a key from 32 bytes."""
        return cls(Ed25519PrivateKey.from_private_bytes(seed))

    @classmethod
    def load(cls, path: Path) -> Identity:
        """Read a key file. Raises ConfigError when it is missing, corrupt or readable by others."""
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            raise ConfigError(f"this node has no identity yet ({path}). The first `p2prl run` makes one") from None
        except OSError as error:
            raise ConfigError(
                f"can't read the identity {path}: {error.strerror}. Run p2prl as its owner, or use another --home"
            ) from None
        if len(data) != 68 or not data.startswith(_FILE_PREFIX):
            raise ConfigError(
                f"the identity {path} is corrupt ({len(data)} bytes instead of 68). Restore the file from your backup, "
                "or move it away to start with a new identity, which other peers don't know yet"
            )
        identity = cls(Ed25519PrivateKey.from_private_bytes(data[4:36]))  # after the prefix: the 32-byte seed
        if identity.public_key != data[36:]:
            raise ConfigError(f"the identity {path} is corrupt: its two keys don't match. Restore it from your backup")
        if path.stat().st_mode & 0o077:
            raise ConfigError(f"other users can read the identity {path}. Run: chmod 400 {shlex.quote(str(path))}")
        return identity

    def save(self, path: Path) -> Identity:
        """Write the key file, readable by its owner alone. Never overwrites a file."""
        seed = self._key.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
        staged = path.with_name(f".{path.name}.{os.getpid()}")
        with os.fdopen(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o400), "wb") as file:
            file.write(_FILE_PREFIX + seed + self.public_key)
            file.flush()
            os.fsync(file.fileno())
        try:
            os.link(staged, path)  # fails when the file exists, unlike a rename
        finally:
            staged.unlink()
        return self

    @classmethod
    def create(cls, path: Path) -> Identity:
        """Make a new key and save it."""
        return cls(Ed25519PrivateKey.generate()).save(path)

    def for_swarm(self, swarm: bytes) -> Identity:
        """Derive this node's key for one swarm. Nobody else can link the two keys."""
        seed = self._key.private_bytes(Encoding.Raw, PrivateFormat.Raw, NoEncryption())
        return Identity.from_seed(blake3(seed + swarm, derive_key_context="p2prl key for a swarm 1").digest())

    def sign(self, message: bytes) -> bytes:
        return self._key.sign(message)

    @property
    def name(self) -> str:
        return friendly_name(self.peer_id)


def verify(peer_id: str, signature: bytes, message: bytes) -> bool:
    """Whether `peer_id` signed `message`. Never raises, whatever the arguments hold."""
    # Small records are verified repeatedly: votes in manifests, repeated gossip, every node of a simulated swarm.
    check = _verify_cached if len(message) <= MAX_CACHED_BYTES else _verify
    return check(peer_id, signature, message)


def _verify(peer_id: str, signature: bytes, message: bytes) -> bool:
    key = _public_key(peer_id)
    if key is None:
        return False
    try:
        key.verify(signature, message)
    except InvalidSignature:
        return False
    return True


_verify_cached = lru_cache(maxsize=1024)(_verify)


def is_peer_id(text: str) -> bool:
    return _public_key(text) is not None


def friendly_name(peer_id: str) -> str:
    """Return two words that are always the same for a peer id. They are for people and prove nothing."""
    return name_of_digest(blake3(peer_id.encode()).digest())


def name_of_digest(digest: bytes) -> str:
    """Return the two words for a peer id's blake3, of which 8 bytes are enough."""
    first = int.from_bytes(digest[:4], "little")
    second = int.from_bytes(digest[4:8], "little")
    return f"{ADJECTIVES[first % len(ADJECTIVES)]}-{ANIMALS[second % len(ANIMALS)]}"


def unique_name(peer_id: str) -> str:
    """Return the two words with the end of the peer id. To fake the name of another key takes 2**60 tries."""
    return f"{friendly_name(peer_id)}-{peer_id[-8:]}"


@lru_cache(maxsize=4096)
def _public_key(peer_id: str) -> Ed25519PublicKey | None:
    if not 46 <= len(peer_id) <= 64:
        return None
    try:
        raw = base58.b58decode(peer_id)
        if len(raw) != 38 or not raw.startswith(_PUBLIC_PREFIX):
            return None
        return Ed25519PublicKey.from_public_bytes(raw[6:])
    except ValueError:
        return None

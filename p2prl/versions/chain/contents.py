"""Hash and check contents: the files that peers download to get a version, either a weight delta or the full weights.

A content's name is the hash of its size and of its pieces' hashes. So a piece from any peer is correct if it matches the
list, and a file can be verified by its name alone. Functions that read files block: call them in a thread.
"""

import json
from collections.abc import Iterable, Sequence
from math import prod
from pathlib import Path

from blake3 import blake3

from p2prl.errors import BadRecord
from p2prl.models.lora_rule import Lora
from p2prl.models.state import TensorLocation, open_state
from p2prl.records import Content, Hash, Version
from p2prl.versions.chain.pieces import piece_size, piece_size_of
from p2prl.versions.transfer.messages import MAX_PIECES

_DOMAIN = b"p2prl content 1\0"


def content_name(content_bytes: int, pieces: Sequence[Hash]) -> Hash:
    """Return the `content_hash` of a content."""
    return blake3(_DOMAIN + content_bytes.to_bytes(8, "big") + b"".join(pieces)).digest()


def content_of(path: Path, kind: str, base: Version | None, *, small_pieces: bool = False) -> Content:
    """Describe a file as a version's signed record lists it."""
    num_bytes, pieces = _read(path, small_pieces)
    return Content(kind, base, content_name(num_bytes, pieces), num_bytes, pieces)


def hash_file(path: Path, *, small_pieces: bool = False) -> Hash:
    """Return the `content_hash` of a file. Raises OSError."""
    return content_name(*_read(path, small_pieces))


def check_content(content: Content, max_bytes: int, *, allows_small_pieces: bool = False) -> None:
    """Raise BadRecord for a content that contradicts itself or is too large."""
    size = piece_size_of(content) if allows_small_pieces else piece_size(content.content_bytes, small=False)
    expected = -(-content.content_bytes // size)
    if not 0 < content.content_bytes <= max_bytes or len(content.pieces) != expected or expected > MAX_PIECES:
        raise BadRecord(f"a content of {content.content_bytes} bytes in {len(content.pieces)} pieces")
    if content.content_hash != content_name(content.content_bytes, content.pieces):
        raise BadRecord(f"a content whose name {content.content_hash.hex()[:16]} does not match its pieces")


def _read(path: Path, small_pieces: bool) -> tuple[int, tuple[Hash, ...]]:
    num_bytes = 0
    pieces = []
    size = piece_size(path.stat().st_size, small=small_pieces)
    with path.open("rb") as file:
        while piece := file.read(size):
            pieces.append(blake3(piece).digest())
            num_bytes += len(piece)
    return num_bytes, tuple(pieces)


ENTRY_BYTES = 256  # for a tensor in a file's header, without its name
SLACK_BYTES = 4 * 2**10
BF16_BYTES = 2


def max_content_bytes(base: Path, lora: Lora | None) -> int:
    """Compute how large a content of a version may be, so that larger ones are refused before they are downloaded.

    All versions have the base's tensors, or the recipe's adapters of them. A delta is only published when it is smaller
    than the full weights.

    Raises BadRecord or StoreError for a base that can't be read.
    """
    with open_state(base) as (tensors, _):
        shapes = [(tensor.name, tensor.shape) for tensor in tensors] if lora is None else list(_adapters(tensors, lora))
    whole_bytes = sum(tensor.end - tensor.begin for tensor in tensors)
    adapter_bytes = sum(BF16_BYTES * prod(shape) for _, shape in shapes)
    header = sum(ENTRY_BYTES + len(json.dumps(name)) for name, _ in shapes)
    return SLACK_BYTES + header + (whole_bytes if lora is None else adapter_bytes)


def _adapters(tensors: Sequence[TensorLocation], lora: Lora) -> Iterable[tuple[str, tuple[int, ...]]]:
    """Yield LoRA's A and B of each target's adapter; of all matrices when a target is no tensor's name."""
    matrices = [tensor for tensor in tensors if len(tensor.shape) == 2]
    layers = {tensor.name: tensor.name.removesuffix(".weight").rpartition(".")[2] for tensor in matrices}
    targets = [tensor for tensor in matrices if layers[tensor.name] in lora.targets]
    for tensor in targets if set(lora.targets) <= set(layers.values()) else matrices:
        for side, half in zip(tensor.shape, ("lora_a", "lora_b"), strict=True):
            yield f"{tensor.name}.{half}", (side, lora.rank)

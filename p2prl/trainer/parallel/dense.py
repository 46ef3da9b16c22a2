"""Send all entries of a gradient, in quantised blocks. Without indices, this is several times as fast as `compression.py`.

The tensors are treated as one flat vector, which is cut into runs. A run has a float32 step for each block, and its values
as multiples of these steps in a zstd frame. Values of at most 4 bits are packed in pairs.

Whatever the bytes, `decode` yields exactly the expected number of finite values, or raises BadRecord.
"""

import struct
from collections.abc import Iterator, Sequence

import numpy as np
import torch
import zstandard
from torch import Tensor

from p2prl.errors import BadRecord, LearnerError
from p2prl.trainer.parallel.compression import BLOCK, Run
from p2prl.versions.deltas.delta_entropy import take

_VALUES_PER_RUN = 2**18
_LENGTH = struct.Struct("<I")
_PAIRED_BITS = 4


def encode(gradient: Sequence[Tensor], bits: int) -> bytes:
    """Raises LearnerError for a gradient that is not finite."""
    # Short matches occur by chance, and cost more than Huffman codes alone.
    settings = zstandard.ZstdCompressionParameters.from_level(1, min_match=7, hash_log=6)
    compressor = zstandard.ZstdCompressor(compression_params=settings)
    max_level = 2 ** (bits - 1) - 1
    pieces = []
    for values in _runs(gradient):
        blocks = np.pad(values, (0, -len(values) % BLOCK)).reshape(-1, BLOCK)
        steps = np.maximum(np.abs(blocks).max(axis=1) / np.float32(max_level), np.finfo(np.float32).tiny)
        if not np.isfinite(steps).all():
            raise LearnerError("the gradient is not finite")
        levels = (np.rint(blocks / steps[:, None]) + max_level).astype(np.uint8).ravel()
        if bits <= _PAIRED_BITS:
            low, high = np.split(levels, 2)
            levels = low | high << _PAIRED_BITS
        frame = compressor.compress(levels.tobytes())
        pieces += [steps.astype("<f4").tobytes(), _LENGTH.pack(len(frame)), frame]
    return b"".join(pieces)


def decode(data: memoryview, num_values: int, bits: int) -> Iterator[Run]:
    max_level = 2 ** (bits - 1) - 1
    for begin in range(0, num_values, _VALUES_PER_RUN):
        indices = range(begin, min(begin + _VALUES_PER_RUN, num_values))
        num_blocks = -(-len(indices) // BLOCK)
        steps = np.frombuffer(take(data, 4 * num_blocks), "<f4")
        (length,) = _LENGTH.unpack(take(data[steps.nbytes :], _LENGTH.size))
        data = data[steps.nbytes + _LENGTH.size :]
        levels = _levels(take(data, length), num_blocks * BLOCK, bits)
        data = data[length:]
        if levels.max() > 2 * max_level or not (np.abs(steps) < np.finfo(np.float32).max / 2**bits).all():
            raise BadRecord("a partial gradient has a value that is too large")
        blocks = (levels.reshape(-1, BLOCK).astype(np.float32) - max_level) * steps[:, None]
        yield Run(indices, blocks.ravel()[: len(indices)])
    if data:
        raise BadRecord("a partial gradient has more entries than the model")


def _levels(frame: memoryview, num: int, bits: int) -> np.ndarray:
    is_paired = bits <= _PAIRED_BITS
    try:
        if zstandard.frame_content_size(frame) != (num // 2 if is_paired else num):
            raise BadRecord("a partial gradient has a run of the wrong size")
        levels = np.frombuffer(zstandard.ZstdDecompressor().decompress(frame), np.uint8)
    except zstandard.ZstdError as error:
        raise BadRecord(f"a partial gradient is damaged: {error}") from None
    return np.concatenate([levels & 0xF, levels >> _PAIRED_BITS]) if is_paired else levels


def _runs(gradient: Sequence[Tensor]) -> Iterator[np.ndarray]:
    rest = torch.zeros(0)
    for value in gradient:
        for part in value.detach().flatten().split(_VALUES_PER_RUN):
            rest = torch.cat([rest, part.cpu()])
            if len(rest) >= _VALUES_PER_RUN:
                yield rest[:_VALUES_PER_RUN].numpy()
                rest = rest[_VALUES_PER_RUN:]
    if len(rest):
        yield rest.numpy()

"""Entropy coding (rANS) of bytes whose distribution depends on a context.

Asymmetric numeral systems, range variant (Duda, arXiv 1311.2540), with static tables: a state x in [2**16, 2**32) becomes
x // f * 2**12 + x % f + c for a symbol of frequency f whose first of 2**12 slots is c; 16-bit words leave the state before
it overflows. The symbols are dealt out to many lanes (states), so that one numpy operation codes a symbol of each lane.
Zstd would spend a whole bit on a symbol of .15 bits.

Decoding gives exactly one symbol a context from exactly the given bytes, or BadRecord.
"""

import struct

import numpy as np
import zstandard

from p2prl.errors import BadRecord

NUM_SYMBOLS = 256
_BITS = 12
_SLOTS = 1 << _BITS
_SLOT_BITS = np.uint32(_BITS)
_SLOT_MASK = np.uint32(_SLOTS - 1)
_MIN_STATE = np.uint32(1 << 16)
_WORD = np.uint32(16)
_MAX_LANES = 1024
_SYMBOLS_PER_LANE = 2048  # a lane's state costs four bytes, a round over all lanes about ten microseconds
_ROUNDS = 64  # that are prepared at once, so that their arrays stay in the cache
_BLOCK = _ROUNDS * _MAX_LANES
_HEAD = struct.Struct("<II")  # bytes of the packed tables, number of words


def encode(symbols: np.ndarray, contexts: np.ndarray, num_contexts: int) -> bytes:
    """Encode `symbols` [N] with their `contexts` [N], both uint8."""
    keys = contexts.astype(np.uint16) * np.uint16(NUM_SYMBOLS) + symbols
    counts = np.zeros(num_contexts * NUM_SYMBOLS, np.int64)
    for begin in range(0, len(keys), _BLOCK):
        counts += np.bincount(keys[begin : begin + _BLOCK], minlength=len(counts))
    frequencies = np.array([_frequencies(row) for row in counts.reshape(num_contexts, -1)], np.uint16)
    packed = zstandard.ZstdCompressor(level=9).compress(frequencies.tobytes())
    states, words = _push(keys, frequencies, _num_lanes(len(symbols)))
    return _HEAD.pack(len(packed), len(words)) + packed + states.astype("<u4").tobytes() + words.astype("<u2").tobytes()


def decode(data: memoryview, contexts: np.ndarray, num_contexts: int) -> tuple[np.ndarray, memoryview]:
    """Return the symbols [N] of `contexts` [N], and the rest of `data`."""
    packed_bytes, num_words = _HEAD.unpack(take(data, _HEAD.size))
    data = data[_HEAD.size :]
    tables = _Tables(take(data, packed_bytes), num_contexts)
    data = data[packed_bytes:]
    num_lanes = _num_lanes(len(contexts))
    states = np.frombuffer(take(data, 4 * num_lanes), "<u4").astype(np.uint32)
    data = data[4 * num_lanes :]
    words = np.frombuffer(take(data, 2 * num_words), "<u2")
    return _pop(contexts, tables, states, words), data[2 * num_words :]


def take(data: memoryview, num_bytes: int) -> memoryview:
    if num_bytes > len(data):
        raise BadRecord(f"a delta ends {num_bytes - len(data)} bytes too early; fetch it from another peer")
    return data[:num_bytes]


def _num_lanes(num_symbols: int) -> int:
    return min(_MAX_LANES, -(-num_symbols // _SYMBOLS_PER_LANE))


# -- tables ---------------------------------------------------------------------------------------------------------


def _frequencies(counts: np.ndarray) -> np.ndarray:
    """Scale counts to a sum of 2**12, with at least 1 for each symbol that occurs; zeros when none does."""
    total = counts.sum()
    if not total:
        return counts
    shares = np.maximum((counts * _SLOTS + total // 2) // total, counts > 0)
    while excess := shares.sum() - _SLOTS:  # rounding costs the commonest symbols least
        commonest = shares.argmax()
        shares[commonest] -= min(excess, shares[commonest] // 2)
    return shares


def _unpacked(packed: memoryview, num_bytes: int) -> bytes:
    """Decompress tables. The claimed size is checked first, since zstandard allocates it whatever `max_output_size` is."""
    try:
        claimed = zstandard.get_frame_parameters(packed).content_size
        if claimed != num_bytes:
            raise BadRecord(f"a delta's tables claim {claimed} bytes, not {num_bytes}; fetch it from another peer")
        return zstandard.ZstdDecompressor().decompress(packed)
    except zstandard.ZstdError as error:
        raise BadRecord(f"a delta's tables can't be unpacked: {error}; fetch it from another peer") from None


class _Tables:
    """For each context and slot: its symbol, that symbol's frequency, and the slot's offset among the symbol's slots."""

    def __init__(self, packed: memoryview, num_contexts: int) -> None:
        plain = _unpacked(packed, 2 * num_contexts * NUM_SYMBOLS)
        frequencies = np.frombuffer(plain, "<u2").reshape(num_contexts, NUM_SYMBOLS)
        sums = frequencies.sum(1, dtype=np.int64)
        if not np.isin(sums, (0, _SLOTS)).all():
            raise BadRecord("a delta's tables don't add up; fetch it from another peer")
        self.used = sums > 0
        self.symbol = np.zeros((num_contexts, _SLOTS), np.uint8)
        self.frequency = np.zeros((num_contexts, _SLOTS), np.uint16)
        self.offset = np.zeros((num_contexts, _SLOTS), np.uint16)
        for context in np.flatnonzero(self.used):
            row = frequencies[context]
            symbols = np.repeat(np.arange(NUM_SYMBOLS, dtype=np.uint8), row)
            self.symbol[context] = symbols
            self.frequency[context] = row[symbols]
            self.offset[context] = np.arange(_SLOTS) - (row.cumsum() - row)[symbols]


# -- states ---------------------------------------------------------------------------------------------------------


def _push(keys: np.ndarray, frequencies: np.ndarray, num_lanes: int) -> tuple[np.ndarray, np.ndarray]:
    """Code symbols from the last to the first; return states and words in the order in which `_pop` reads them."""
    starts = (np.cumsum(frequencies, 1, dtype=np.uint32) - frequencies).reshape(-1)
    frequencies = frequencies.reshape(-1).astype(np.uint32)
    states = np.full(num_lanes, _MIN_STATE, np.uint32)
    block = _ROUNDS * max(num_lanes, 1)
    words = [np.zeros(0, np.uint16)]
    for begin in reversed(range(0, len(keys), block)):
        part = keys[begin : begin + block].astype(np.intp)
        words.append(_push_block(frequencies.take(part), starts.take(part), states))
    return states, np.concatenate(words[::-1])


def _push_block(frequencies: np.ndarray, starts: np.ndarray, states: np.ndarray) -> np.ndarray:
    """Advance the states over some rounds, and return the words that left them.

    A round takes few operations and no mask, since numpy is slow to index by a mask without a pattern.
    """
    largest = (frequencies << np.uint32(32 - _BITS)) - np.uint32(1)  # wraps around for the frequency of all slots
    rest = np.uint32(_SLOTS) - frequencies
    before = np.empty(len(frequencies), np.uint16)
    is_full = np.empty(len(frequencies), bool)
    shifts = is_full.view(np.uint8)
    for begin in reversed(range(0, len(frequencies), len(states))):
        span = slice(begin, begin + len(states))
        frequency = frequencies[span]
        lanes = states[: len(frequency)]
        before[span] = lanes
        np.greater(lanes, largest[span], out=is_full[span])
        lanes >>= shifts[span] * _WORD
        lanes += lanes // frequency * rest[span] + starts[span]  # the module's update of x, rearranged
    return before.take(np.flatnonzero(is_full))


def _pop(contexts: np.ndarray, tables: _Tables, states: np.ndarray, words: np.ndarray) -> np.ndarray:
    symbol, frequency, offset = (table.reshape(-1) for table in (tables.symbol, tables.frequency, tables.offset))
    symbols = np.empty(len(contexts), np.uint8)
    taken = 0
    num_lanes = max(len(states), 1)
    for first in range(0, len(contexts), _ROUNDS * num_lanes):
        block = slice(first, first + _ROUNDS * num_lanes)
        all_slots = contexts[block].astype(np.intp)
        if not tables.used.take(all_slots).all():
            raise BadRecord("a delta lacks a table that it needs; fetch it from another peer")
        all_slots <<= _BITS
        for begin in range(0, len(all_slots), num_lanes):
            slots = all_slots[begin : begin + num_lanes]
            lanes = states[: len(slots)]
            slots |= lanes & _SLOT_MASK
            lanes >>= _SLOT_BITS
            lanes *= frequency.take(slots)
            lanes += offset.take(slots)
            (empty,) = (lanes < _MIN_STATE).nonzero()
            if taken + len(empty) > len(words):
                raise BadRecord("a delta's symbols end too early; fetch it from another peer")
            lanes[empty] = (lanes.take(empty) << _WORD) | words[taken : taken + len(empty)]
            taken += len(empty)
        symbols[block] = symbol.take(all_slots)
    if taken != len(words) or (states != _MIN_STATE).any():
        raise BadRecord("a delta's symbols end elsewhere than they should; fetch it from another peer")
    return symbols

"""The directory: small signed records in the DHT, one for each peer and key, that expire soon.

Reads ask the network, since a cached copy may be old, and have a timeout. An expired record is never returned, whatever its
holder's clock says.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import os
import time
from collections.abc import Callable

import base58

from p2prl.errors import Unreachable
from p2prl.network.libp2p.session import NETWORK_ERRORS, Session
from p2prl.network.libp2p.validator import MAX_TTL_S, MAX_VALUE_BYTES
from p2prl.network.wire import check_size

TIMEOUT_S = 8.0
NEAREST = 8  # peers that a search asks in the end; five hold each record


class Directory:
    def __init__(self, prefix: str, session: Callable[[], Session]) -> None:
        self._prefix = prefix
        self._session = session

    async def put(self, key: str, value: bytes, *, ttl_s: float) -> bool:
        check_size("a directory record", len(value), MAX_VALUE_BYTES)
        if not 0 < ttl_s <= MAX_TTL_S:
            raise ValueError(f"a directory record lives between 0 and {MAX_TTL_S:g} s, not {ttl_s}")
        expiration = time.time() + ttl_s - 0.001  # just below the limit that every holder checks by its own clock
        try:
            node = self._session().node
            storing = node.store(
                f"{self._prefix}/{key}", value, expiration, subkey=node.peer_id.to_bytes(), beam_size=NEAREST
            )
            return bool(await asyncio.wait_for(storing, TIMEOUT_S))
        except (*NETWORK_ERRORS, Unreachable):
            return False

    async def get(self, key: str) -> dict[str, bytes]:
        try:
            getting = self._session().node.get(f"{self._prefix}/{key}", latest=True, beam_size=NEAREST)
            result = await asyncio.wait_for(getting, TIMEOUT_S)
        except (*NETWORK_ERRORS, Unreachable):
            return {}
        if result is None or not isinstance(result.value, dict):
            return {}
        now = time.time()
        return {
            base58.b58encode(subkey).decode(): item.value
            for subkey, item in result.value.items()
            if isinstance(subkey, bytes) and isinstance(item.value, bytes) and item.expiration_time > now
        }

    async def refresh(self) -> None:
        """Read a random key, which removes peers that left from the routing tables."""
        await self.get(os.urandom(8).hex())

"""Spread the founder's list of helpers. Each reply to a ping has the number of the sender's list."""

import contextlib

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, StoreError

METHOD = "helpers"


class HelperExchange:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        context.transport.serve(METHOD, self._on_request)

    async def _on_request(self, peer: str, body: bytes) -> bytes:
        return self._context.helpers.signed

    async def compare(self, peer: str, number: int) -> None:
        """Fetch the peer's list if `number` is that of a newer one. Raises PeerError."""
        context = self._context
        helpers = context.helpers
        if not context.rosters.founder or number <= helpers.number:
            return
        data = await context.transport.call(peer, METHOD, b"", timeout_s=10.0)
        with contextlib.suppress(StoreError):  # A full disk has a notice of its own.
            if helpers.take(data):
                context.log.info("the founder has signed a new list of helpers", helpers=len(helpers.accepted))
        if helpers.number < number:
            raise BadRecord("names a newer list of helpers than it has", peer=peer)

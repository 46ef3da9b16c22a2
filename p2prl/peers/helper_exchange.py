"""Spread the founder's lists of helpers. Each reply to a ping names the lists that are in force at its sender."""

import contextlib
from collections.abc import Sequence

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, StoreError

METHOD = "helpers"


class HelperExchange:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        context.transport.serve(METHOD, self._on_request)

    async def _on_request(self, peer: str, mark: bytes) -> bytes:
        """Return the list with this mark, or else the newest one."""
        helpers = self._context.helpers
        return next((each.data for each in helpers.lists if each.mark == mark), helpers.signed)

    async def compare(self, peer: str, number: int, marks: Sequence[bytes]) -> None:
        """Fetch the peer's lists that are unknown here. A peer without `marks` has only a number. Raises PeerError."""
        context = self._context
        helpers = context.helpers
        if not context.rosters.founder:
            return
        for mark in marks or [b""] * (number > helpers.number):
            if helpers.knows(mark):
                continue
            data = await context.transport.call(peer, METHOD, mark, timeout_s=10.0)
            before = helpers.marks
            with contextlib.suppress(StoreError):  # A full disk has a notice of its own.
                helpers.take(data)
            if helpers.marks != before:
                context.log.info("the founder has signed a new list of helpers", helpers=len(helpers.accepted))
            elif mark and not helpers.knows(mark):
                raise BadRecord("names a list of helpers that it does not have", peer=peer)
        if helpers.number < number:
            raise BadRecord("names a newer list of helpers than it has", peer=peer)

"""Supervise p2pd, the libp2p daemon: restart it when it dies, which hivemind misses, and keep routing tables fresh.

A signal to all of the node's processes, as at a shutdown or from Ctrl-C on macOS, ends p2pd too. While the node stops,
that is no fault, and p2pd is not restarted.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import itertools
import logging
import signal
from collections.abc import Awaitable, Callable

from p2prl.errors import PreflightFailed
from p2prl.network.libp2p.session import NETWORK_ERRORS, Session

BACK_OFF_S = (0.05, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
REFRESH_S = 30.0
FIRST_S = (2.0, 2.0, 2.0, 4.0, 10.0)  # quicker refreshes at first, until the router maps a port and addresses settle
FROZEN_S = 15.0
_log = logging.getLogger(__name__)


async def supervise(
    session: Session,
    down: Callable[[], Awaitable[None]],
    up: Callable[[], Awaitable[Session]],
    is_stopping: Callable[[], bool],
) -> None:
    """Restart p2pd whenever it ends, with growing pauses between attempts, until the node stops."""
    while True:
        await session.died()
        if not is_stopping():
            _log.warning("the network process p2pd ended; it is restarted")
        await down()
        for pause_s in itertools.chain(BACK_OFF_S, itertools.repeat(BACK_OFF_S[-1])):
            await asyncio.sleep(pause_s)
            if is_stopping():
                return
            try:
                session = await up()
                break
            except (*NETWORK_ERRORS, PreflightFailed) as error:
                _log.warning("can't restart the network process p2pd; trying again: %s", error)


async def keep_fresh(session: Callable[[], Session | None], refresh: Callable[[], Awaitable[None]]) -> None:
    """Refresh for ever. A p2pd that hangs twice in a row is killed; `supervise` then restarts it."""
    num_hung = 0
    for pause_s in itertools.chain(FIRST_S, itertools.repeat(REFRESH_S)):
        await asyncio.sleep(pause_s)
        current = session()
        try:
            await asyncio.wait_for(refresh(), FROZEN_S)
            num_hung = 0
        except TimeoutError:
            num_hung += 1
        except NETWORK_ERRORS as error:
            _log.debug("refreshing failed: %r", error)
        if num_hung >= 2 and current is not None and session() is current:
            _log.warning("the network process p2pd does not answer; it is restarted")
            current.p2p._child.send_signal(signal.SIGKILL)
            num_hung = 0

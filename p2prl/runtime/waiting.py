"""Wait with a timeout, without losing a cancellation."""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

T = TypeVar("T")


async def wait_for(work: Awaitable[T], timeout_s: float | None) -> T:
    """Act like `asyncio.wait_for`, but always raise CancelledError if the caller is cancelled meanwhile.

    In Python 3.11, a cancellation that coincides with the work's end is lost, so a cancelled loop would run for ever.
    `asyncio.timeout` is not enough, since hivemind's own calls of `wait_for` can lose it too. In that case it is
    raised once the work has ended.
    """
    task = asyncio.current_task()
    assert task is not None
    num_cancellations = task.cancelling()
    try:
        return await asyncio.wait_for(work, timeout_s)  # noqa: TID251
    finally:
        if task.cancelling() > num_cancellations:
            raise asyncio.CancelledError

"""A wait ends when it is cancelled, even at the moment of its result."""

import asyncio

import pytest

from p2prl.runtime.waiting import wait_for


@pytest.mark.parametrize("outcome, is_nested", [("set_result", False), ("set_exception", False), ("set_result", True)])
async def test_a_cancellation_that_coincides_with_the_outcome_is_raised(outcome, is_nested):
    reply = asyncio.get_running_loop().create_future()
    is_waiting = asyncio.Event()

    async def call():
        is_waiting.set()
        await wait_for(asyncio.wait_for(reply, 60) if is_nested else reply, 60)

    calling = asyncio.create_task(call())
    await is_waiting.wait()
    getattr(reply, outcome)(OSError())
    calling.cancel()
    await asyncio.wait([calling])
    assert calling.cancelled()


async def test_the_clean_up_of_a_cancelled_task_can_still_wait():
    asyncio.current_task().cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.Event().wait()
    assert await wait_for(asyncio.sleep(0, "reply"), 60) == "reply"


async def test_its_own_timeout_and_an_outer_one_raise_timeout_errors():
    with pytest.raises(TimeoutError):
        await wait_for(asyncio.Event().wait(), 0.001)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.001):
            await wait_for(asyncio.Event().wait(), 60)

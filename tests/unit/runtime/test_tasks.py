"""A set of tasks holds them in order until they end."""

import asyncio

from p2prl.core.supervisor import end_tasks
from p2prl.runtime.tasks import TaskSet


async def test_tasks_keep_their_order_and_leave_when_they_finish_or_are_cancelled():
    tasks = TaskSet()
    quick = tasks.start(asyncio.sleep(0))
    waiting = [tasks.start(asyncio.Event().wait()) for _ in range(20)]
    assert list(tasks) == [quick, *waiting]
    await quick
    assert list(tasks) == waiting
    await end_tasks(tasks)
    assert not tasks

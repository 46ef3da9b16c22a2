"""Hold background tasks until they end, since the event loop keeps only weak references to them."""

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any


class TaskSet:
    """Unfinished tasks, the oldest first. That order lets a simulation cancel them the same way in every run."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(self._tasks)

    def start[T](self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        task = asyncio.create_task(work, name=name)
        self.add(task)
        return task

    def add(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))

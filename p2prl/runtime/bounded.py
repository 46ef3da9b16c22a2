"""A dictionary of limited size, for the tables that peers or time would otherwise grow without end."""

from collections import OrderedDict
from typing import Any


class BoundedDict[Key, Value](OrderedDict[Key, Value]):
    """Beyond `maxlen` keys, the one that was set longest ago is dropped. Reading a key does not renew it."""

    def __init__(self, maxlen: int) -> None:
        super().__init__()
        self.maxlen = maxlen

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > self.maxlen:
            self.popitem(last=False)

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.maxlen,), None, None, iter(self.items())

"""Counts the bytes that tensors hold, whatever the allocator does with them.

    with LiveBytes() as live:
        work()
    live.peak

Tensors count from the first operation that returns them. FSDP frees and fills tensors by resizing their storage.
"""

import weakref
from typing import Any
from unittest.mock import patch

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves


class LiveBytes(TorchDispatchMode):
    def __init__(self) -> None:
        super().__init__()
        self._held: dict[int, int] = {}
        self.now = self.peak = 0

    def __enter__(self) -> LiveBytes:
        resize = torch.UntypedStorage.resize_

        def resized(storage: torch.UntypedStorage, size: int) -> None:
            resize(storage, size)
            self._note(storage)

        self._patch = patch.object(torch.UntypedStorage, "resize_", resized)
        self._patch.start()
        return super().__enter__()

    def __exit__(self, *error: Any) -> None:
        self._patch.stop()
        super().__exit__(*error)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(each.__name__ == "DTensor" for each in types):
            return NotImplemented  # torch comes back with the local tensors
        result = func(*args, **(kwargs or {}))
        for item in tree_leaves(result):
            if type(item) in (torch.Tensor, torch.nn.Parameter) and not item.is_meta:
                self._note(item.untyped_storage())
        return result

    def _note(self, storage: torch.UntypedStorage) -> None:
        if storage._cdata not in self._held:
            weakref.finalize(storage, self._drop, storage._cdata)
        self.now += storage.nbytes() - self._held.get(storage._cdata, 0)
        self._held[storage._cdata] = storage.nbytes()
        self.peak = max(self.peak, self.now)

    def _drop(self, key: int) -> None:
        self.now -= self._held.pop(key, 0)

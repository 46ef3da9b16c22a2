"""A trainer that has its GPU to itself keeps the base model there, until that may have caused a failure."""

import pytest

from p2prl.core.gpu_lock import GpuLock
from p2prl.errors import OutOfMemory, P2prlError, StoreError


@pytest.mark.parametrize(("error", "gives_up"), [(OutOfMemory, True), (StoreError, False)])
async def test_only_a_failure_of_the_gpu_ends_the_copy(error, gives_up):
    async def end_turn(keeps_base):
        kept.append(keeps_base)

    kept = []
    warnings = []
    lock = GpuLock(False, 10**9, warnings.append)
    lock.end_turn = end_turn
    for _ in range(2):
        with pytest.raises(P2prlError):
            async with lock.learn():
                raise error("planted")
    async with lock.learn():
        pass
    assert (len(warnings), kept[-1]) == (gives_up, not gives_up)

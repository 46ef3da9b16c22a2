"""Many groups at once: room, order, and no group that begins under two versions."""

import asyncio

from hypothesis import given
from hypothesis import strategies as st

from p2prl.rollout.vllm.admission import Slots

WORK = st.lists(st.tuples(st.integers(1, 10), st.integers(1, 4), st.integers(0, 3), st.integers(0, 5)), max_size=12)


@given(WORK, st.lists(st.integers(0, 12), max_size=4))
def test_room_holds_and_a_group_begins_under_one_version(
    work: list[tuple[int, int, int, int]], changes: list[int]
) -> None:
    async def program() -> None:
        slots, version = Slots(10, 4), 0
        positions = answers = 0
        begun: list[int] = []

        async def group(number: int, need: int, num_answers: int, first: int, rest: int) -> None:
            nonlocal positions, answers
            async with slots.take(need, num_answers) as slot:
                positions, answers = positions + need, answers + num_answers
                assert positions <= 10 and answers <= 4
                begun.append(number)
                starts = []
                for _ in range(num_answers):
                    for _ in range(first):
                        await asyncio.sleep(0)
                    starts.append(version)
                    slot.started()
                assert len(set(starts)) == 1
                for _ in range(rest):
                    await asyncio.sleep(0)
                positions, answers = positions - need, answers - num_answers

        async def change(after: int) -> None:
            nonlocal version
            for _ in range(after):
                await asyncio.sleep(0)
            async with slots.pause():
                await asyncio.sleep(0)
                version += 1

        groups = [group(number, *each) for number, each in enumerate(work)]
        async with asyncio.timeout(10):
            await asyncio.gather(*groups, *map(change, changes))
        assert begun == list(range(len(work)))
        assert (positions, answers, version) == (0, 0, len(changes))

    asyncio.run(program())


async def test_a_group_that_no_longer_waits_does_not_hold_up_the_next() -> None:
    slots = Slots(10, 4)
    async with slots.take(8, 1):
        waiting = asyncio.create_task(slots.take(8, 1).__aenter__())
        behind = asyncio.create_task(slots.take(2, 1).__aenter__())
        await asyncio.sleep(0)
        waiting.cancel()
        async with asyncio.timeout(5):
            await behind  # the one before it waits no more

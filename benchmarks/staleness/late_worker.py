"""Start a node that sends each group so many versions after it was begun.

python -m benchmarks.staleness.late_worker 20 run ...
"""

import asyncio
import sys
from collections.abc import Sequence

from p2prl.cli.main import main
from p2prl.records import Group
from p2prl.rollout.loop import IDLE_S, RolloutLoop


def delay_groups(num_versions: int) -> None:
    publish = RolloutLoop._save_and_announce

    async def publish_late(loop: RolloutLoop, groups: Sequence[Group]) -> None:
        due = max((group.versions[0].step + num_versions for group in groups), default=0)
        while loop._leadership.newest.step < due:  # noqa: ASYNC110
            await asyncio.sleep(IDLE_S)
        await publish(loop, groups)

    RolloutLoop._save_and_announce = publish_late


if __name__ == "__main__":
    delay_groups(int(sys.argv.pop(1)))
    main()

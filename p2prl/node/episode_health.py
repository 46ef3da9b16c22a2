"""Warnings about a swarm's episodes with tools, which every node derives from the metrics of new versions."""

from collections import deque
from collections.abc import Mapping

from p2prl.core.context import NodeContext
from p2prl.founder_code import endings

NUM_STEPS = 3  # over which the metrics are averaged


class EpisodeHealth:
    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._steps = deque[Mapping[str, float]](maxlen=NUM_STEPS)

    def on_version(self, metrics: Mapping[str, float]) -> None:
        if "episode_turns" not in metrics:
            return
        self._steps.append(metrics)
        means = {name: sum(step.get(name, 0.0) for step in self._steps) / len(self._steps) for name in metrics}
        problems = endings.find_problems(means, self._context.measures.failed_call)
        for code in endings.CODES:
            if code in problems:
                self._context.log.notice(code, *problems[code])
            else:
                self._context.log.clear(code)

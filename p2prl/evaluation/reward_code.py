"""Scores an evaluation's completions with reward code, and tells a failing judge from a model that got worse.

Many reward functions pay 0 when their judge is down. The score then collapses, and cross-checks would stop an honest leader.
So when a score falls, the last evaluation's completions are scored again. If they lose their reward too, the fall says
nothing about the model.
"""

import math
from collections.abc import Sequence
from statistics import fmean

from p2prl.core.ports import EnvironmentPort
from p2prl.core.supervisor import run_all
from p2prl.environments.messages import ScoringItem
from p2prl.errors import P2prlError
from p2prl.evaluation.independence import independent_functions
from p2prl.founder_code.bundle import Bundle
from p2prl.founder_code.consent import stored_bundle
from p2prl.founder_code.offline import is_offline
from p2prl.founder_code.totals import GroupScores
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home
from p2prl.telemetry.node_log import NodeLog

NOTICE = "reward_changed"
FALL_STANDARD_ERRORS = 2.0


def assumed_absolute(recipe: Recipe, home: Home) -> frozenset[str]:
    """Return the reward functions that count as absolute without a probe. This reads the code's text, so it blocks.

    An agent or an environment gives its reward for one episode, and `eval.completions = 1` scores one completion among its
    own copies.
    """
    functions = recipe.reward.functions
    if not recipe.has_reward_code or recipe.eval.completions == 1:
        return frozenset(functions)
    found = {name.rpartition(":")[2] for name in (recipe.tools.environment, recipe.tools.agent)}
    if (bundle := _readable_bundle(recipe, home)) is not None:
        found |= independent_functions(bundle.files[bundle.entry], functions)
    return frozenset(found.intersection(functions))


def is_scored_offline(recipe: Recipe, home: Home) -> bool:
    """Whether the recipe has no reward code, or code whose text shows that it calls no judge. This blocks."""
    if not recipe.has_reward_code:
        return True
    bundle = _readable_bundle(recipe, home)
    return bundle is not None and is_offline(bundle.files)


def _readable_bundle(recipe: Recipe, home: Home) -> Bundle | None:
    try:
        return stored_bundle(recipe, home)
    except OSError, P2prlError:  # Whoever needs the code reports why it can't be read.
        return None


async def score_all(environment: EnvironmentPort, items: Sequence[ScoringItem]) -> list[GroupScores]:
    """Score groups at once, with a second try for each that fails. Raises ConfigError where the code can't start."""

    async def score(item: ScoringItem) -> GroupScores:
        scores = await environment.run_reward_code(item)
        has_failed = scores.is_unscored and scores.failure
        return await environment.run_reward_code(item) if has_failed else scores

    return await run_all(map(score, items))


class RewardControl:
    def __init__(self, environment: EnvironmentPort, log: NodeLog) -> None:
        self._environment = environment
        self._log = log
        self._items: Sequence[ScoringItem] = ()  # of the last evaluation that counted, with its score
        self._reward = -math.inf
        self._error = 0.0

    async def check(self, items: Sequence[ScoringItem], reward: float, error: float) -> None:
        """Raise P2prlError if the reward code, and not the model, has lowered this evaluation's score."""
        fall = self._reward - reward
        if fall > FALL_STANDARD_ERRORS * math.hypot(error, self._error):
            scores = await score_all(self._environment, self._items)
            again = fmean([fmean(group.totals) for group in scores if not group.is_unscored] or [reward])
            if self._reward - again > fall / 2:
                why = f"the reward code now pays {again:.3g} for completions that earned {self._reward:.3g}"
                fix = "check its judge, and let it raise errors instead of paying 0; if it is right, restart the node"
                self._log.notice(NOTICE, f"{why}, so evaluations don't count", fix)
                raise P2prlError(why)
        self._log.clear(NOTICE)
        self._items = items
        self._reward = reward
        self._error = error

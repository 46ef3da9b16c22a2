"""Warnings about the training itself, which every node derives from the metrics of new versions."""

import math
from collections import deque
from collections.abc import Callable, Mapping
from statistics import fmean

from p2prl.core.context import NodeContext
from p2prl.recipe import Recipe
from p2prl.step_records import REWARD_HIGH, REWARD_LOW, REWARD_OUTLIERS, VARYING_FUNCTIONS
from p2prl.telemetry.node_log import NodeLog

CLIPPED_STEPS = 4  # in a row, before the status says that most of a batch is clipped
OUTLIER_STEPS = 20  # for which an outlying reward stays in the status
STANDSTILL_S = 3600.0  # without any difference in rewards, before the status says so
START_S = 600.0  # the same at the start
STANDSTILL_GROUPS = 512  # in a row, which are enough in less time
CLEARLY_SOLVED = 0.9  # below this mean reward, the best that the model finds may not be the best there is
TREND_STEPS = 100  # over which entropy and signal are averaged
COLLAPSED_ENTROPY = 0.2  # of the highest so far
MOST_GROUPS = 0.75
LENGTH_STEPS = 4  # over which lengths and truncation are averaged
MANY_CUT = 0.25  # of the completions
MOST_CUT = 0.75
RUNAWAY_GROWTH = 2.0  # over the shortest mean length so far
NEAR_LIMIT = 0.6  # of sampling.max_new_tokens
MIN_GROUPS = 16  # before truncation or a reward function is judged
CUT_FIX = "the founder can raise sampling.max_new_tokens with `p2prl recipe continue`, or set sampling.stop"


class Standstill:
    """Warns when the completions of each prompt have had equal rewards for long: such groups have no gradient."""

    def __init__(self, context: NodeContext) -> None:
        self._context = context
        self._learned_at = context.now() - STANDSTILL_S + START_S  # backdated, so that it is due after START_S
        self._num_equal = 0

    def on_version(self, metrics: Mapping[str, float], num_groups: int) -> None:
        """Take the metrics of a new version."""
        now = self._context.now()
        log = self._context.log
        if not metrics.get("equal_reward_groups", 0.0) >= num_groups:
            self._learned_at = now
            self._num_equal = 0
            log.clear("standstill")
            return
        self._num_equal += num_groups
        if now - self._learned_at < STANDSTILL_S and self._num_equal < STANDSTILL_GROUPS:
            return
        fix = "take easier tasks, larger groups, or a model that sometimes solves them"
        if metrics.get("truncated_fraction", 0.0) > MOST_CUT:
            fix = f"most of them are cut off: {CUT_FIX}"
        elif metrics.get("solved_groups", 0.0) > num_groups / 2:
            fix = "the tasks are solved: take harder ones, or stop here"
            reward = metrics.get("reward_mean", 0.0)
            if reward < CLEARLY_SOLVED or self._context.recipe.has_reward_code:
                fix = (
                    f"the reward is {reward:.2f}. If no completion can earn more, {fix}; if one can, take easier tasks"
                )
        log.notice("standstill", "nothing is learned: all completions of a prompt get the same reward", fix)


class Fading:
    """Warns when a long run dries up: the policy hardly explores, or most groups have equal rewards and so no gradient.

    `first_entropy` gives that of the recipe's first version, for a node that was not there.
    """

    def __init__(self, log: NodeLog, first_entropy: Callable[[], float]) -> None:
        self._log = log
        self._first_entropy = first_entropy
        self._highest_entropy = 0.0
        self._entropies = deque[float](maxlen=TREND_STEPS)
        self._equal_shares = deque[float](maxlen=TREND_STEPS)
        self._cut_shares = deque[float](maxlen=LENGTH_STEPS)

    def on_version(self, metrics: Mapping[str, float], num_groups: int) -> None:
        self._equal_shares.append(metrics.get("equal_reward_groups", 0.0) / num_groups)
        self._cut_shares.append(min(1.0, max(0.0, metrics.get("truncated_fraction", 0.0))))
        if metrics.get("entropy", 0.0) > 0:  # a step without a gradient measures none
            self._entropies.append(metrics["entropy"])
        if len(self._entropies) == TREND_STEPS:
            self._check_entropy(fmean(self._entropies))
        if len(self._equal_shares) == TREND_STEPS:
            self._check_signal(fmean(self._equal_shares), fmean(self._cut_shares))

    def _check_entropy(self, entropy: float) -> None:
        highest = self._highest_entropy = max(self._highest_entropy or self._first_entropy(), entropy)
        if entropy >= COLLAPSED_ENTROPY * highest:
            self._log.clear("entropy_collapsed")
            return
        self._log.notice(
            "entropy_collapsed",
            f"the model hardly tries anything new: its entropy has fallen from {highest:.2g} to {entropy:.2g}",
            "if the held-out reward is high enough, the run is done. If not, the founder can go on with "
            "`p2prl recipe continue`: on harder tasks, with objective.entropy_floor, or with a lower learning rate",
        )

    def _check_signal(self, equal_share: float, cut_share: float) -> None:
        if equal_share <= MOST_GROUPS or "standstill" in self._log.notices or cut_share > MOST_CUT:
            self._log.clear("little_signal")
            return
        self._log.notice(
            "little_signal",
            f"{equal_share:.0%} of the groups teach nothing, because all their completions get the same reward",
            "the founder can go on with `p2prl recipe continue`: on harder tasks if the reward is high and easier ones if "
            "it is low, or with a larger sampling.group_size",
        )


class Clipping:
    """Warns when the objective leaves out most of each batch, or a reward lay far outside the usual range."""

    def __init__(self, log: NodeLog) -> None:
        self._log = log
        self._shares = deque([0.0], maxlen=CLIPPED_STEPS)
        self._outlier_step = 0

    def on_version(self, metrics: Mapping[str, float], step: int) -> None:
        self._shares.append(metrics.get("clip_fraction", 0.0))
        if all(share > 0.5 for share in self._shares):
            self._log.notice(
                "mostly_clipped",
                "most of each batch is clipped and teaches nothing, because the model has changed too much since its "
                "rollouts were generated",
                "the founder can look up the causes of staleness in the status, or lower learner.learning_rate",
            )
        else:
            self._log.clear("mostly_clipped")
        if metrics.get(REWARD_OUTLIERS, 0.0) > 0:
            self._outlier_step = step
            usual = f"{metrics.get(REWARD_LOW, 0.0):.3g} to {metrics.get(REWARD_HIGH, 0.0):.3g}"
            self._log.notice(
                "reward_outlier",
                f"a reward in step {step} lay far outside the usual range of {usual}, and was clipped",
                "if that is not intended, the founder can find it with `p2prl answers --best` or `p2prl answers --worst`",
            )
        elif not 0 <= step - self._outlier_step < OUTLIER_STEPS:
            self._log.clear("reward_outlier")


class Lengths:
    """Warns when many completions are cut off at the length limit, or are growing towards it."""

    def __init__(self, log: NodeLog, recipe: Recipe) -> None:
        self._log = log
        self._recipe = recipe
        self._cut_shares = deque[float](maxlen=LENGTH_STEPS)
        self._lengths = deque[float](maxlen=LENGTH_STEPS)
        self._shortest = math.inf

    def on_version(self, metrics: Mapping[str, float], num_groups: int) -> None:
        self._cut_shares.append(min(1.0, max(0.0, metrics.get("truncated_fraction", 0.0))))
        if 0 < metrics.get("completion_length", 0.0) <= self._recipe.max_completion_tokens:
            self._lengths.append(metrics["completion_length"])
        if len(self._cut_shares) == LENGTH_STEPS or len(self._cut_shares) * num_groups >= MIN_GROUPS:
            self._check_truncation(fmean(self._cut_shares))
        if len(self._lengths) == LENGTH_STEPS:
            self._check_growth(fmean(self._lengths))

    def _check_truncation(self, share: float) -> None:
        if share <= MANY_CUT:
            self._log.clear("many_truncated")
            return
        text = (
            f"{share:.0%} of the completions are cut off at the limit of {self._recipe.sampling.max_new_tokens} tokens"
        )
        if self._recipe.objective.mask_truncated:
            text += ", and objective.mask_truncated leaves them out of training"
        self._log.notice("many_truncated", text, CUT_FIX)

    def _check_growth(self, length: float) -> None:
        self._shortest = min(self._shortest, length)
        limit = self._recipe.sampling.max_new_tokens * self._recipe.environment.max_turns
        if length < max(RUNAWAY_GROWTH * self._shortest, NEAR_LIMIT * limit):
            self._log.clear("lengths_grow")
            return
        self._log.notice(
            "lengths_grow",
            f"the mean length of completions has grown from {self._shortest:.0f} to {length:.0f} tokens, of at most {limit}",
            "read some with `p2prl answers`. If they ramble, the founder can add a length penalty to the reward; if they "
            "need the room, raise sampling.max_new_tokens",
        )


class FlatFunctions:
    """Names the reward functions that have not varied within any group since this node started."""

    def __init__(self, log: NodeLog, recipe: Recipe) -> None:
        self._log = log
        self._flat = {  # a function with the weight 0 is only there for its curve
            number: name
            for number, name in enumerate(recipe.reward.functions)
            if recipe.reward.all_weights[number] or name == recipe.eval.best_by
        }
        self._num_groups = 0

    def on_version(self, metrics: Mapping[str, float], num_groups: int) -> None:
        if VARYING_FUNCTIONS not in metrics:  # the leader runs a release before 0.6
            return
        varying = int(metrics[VARYING_FUNCTIONS])
        self._flat = {number: name for number, name in self._flat.items() if not varying & (1 << number)}
        self._num_groups += num_groups
        if not self._flat or self._num_groups < MIN_GROUPS:
            self._log.clear("flat_reward_function")
            return
        self._log.notice(
            "flat_reward_function",
            f"nothing is learned from {', '.join(self._flat.values())}, which never varied between the completions of a "
            f"prompt in {self._num_groups} groups",
            "that is fine if the model always earns it. If not, the founder can see why with `p2prl answers`",
        )

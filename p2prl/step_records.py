"""The records of one optimiser step, between the daemon and its trainer process. No torch, no I/O."""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

# These are defined in `records`, from which plugins import them.
from p2prl.records import UNIT_RANGE as UNIT_RANGE
from p2prl.records import DeltaBase as DeltaBase
from p2prl.records import PartFile as PartFile
from p2prl.records import StepInput as StepInput
from p2prl.records import StepReport as StepReport

Ratios = Sequence[Sequence[float]]  # log importance ratios of completions, by group


# Metrics of a step in a swarm with reward code: its `reward_range`, and the prefix of each function's mean.
REWARD_LOW = "reward_low"
REWARD_HIGH = "reward_high"
REWARD_OUTLIERS = "reward_outliers"  # how many rewards were clipped
FUNCTION_REWARD = "reward/"
FUNCTION_EVAL = "eval_reward/"  # likewise, on held-out prompts
SYMPTOM = "sampled_"  # This prefix marks the metrics of `evaluation/symptoms.py`.
VARYING_FUNCTIONS = "varying_functions"  # bit N is set if the recipe's reward function N varied within some group
# These two have the same bits, and state a `RewardLevels`.
ABSOLUTE_FUNCTIONS = "absolute_functions"
COMPARING_FUNCTIONS = "comparing_functions"
AUTOMATIC_RATE = (
    "automatic_lr"  # This is the state of `trainer/automatic_rate.py`, which is the rate before all factors.
)
# A reward that lies more than this many widths outside the range is an outlier, and is clipped there.
REWARD_REACH = 2.0
# Only a version that undoes a collapse has this metric, which is the step whose weights it took.
RESTORED_STEP = "restored_step"
# This counts the recipe's groups so far that did not fit into a leader's memory. Versions before the first one lack it.
OVERSIZED_GROUPS = "oversized_groups"
PASSED_TOKENS = "passed_tokens"  # Only a step in which some groups got no pass has this count of the others' tokens.
TIMED_SHARE = 0.25  # Fixed costs dominate a step in which a smaller share of the tokens got a pass.
DEMONSTRATIONS = "demonstrations"  # Only a warm start has this metric, which counts the rows that it was trained on.
MAX_FUTILE_RECOVERIES = 3
MAX_HALVINGS = 10
MAX_PUBLIC_RECOVERIES = 3  # No more count in a public swarm, so that no leader can stall those who follow it.


class Episode(msgspec.Struct, frozen=True, array_like=True):
    """A demonstration as tokens. Its `parts` are the policy's turns, and between them the replies that it was given."""

    prompt_ids: tuple[int, ...]
    parts: tuple[tuple[int, ...], ...]
    images: tuple[bytes, ...] = ()  # the hashes of the prompt's images


def timed_tokens(metrics: Mapping[str, float], num_tokens: float) -> float:
    """Return how many of a step's tokens its time was spent on, or 0.0 if that time says little about a speed."""
    passed = metrics.get(PASSED_TOKENS, num_tokens)
    return passed if passed >= TIMED_SHARE * num_tokens else 0.0


def functions_in(bits: float, functions: Sequence[str]) -> frozenset[str]:
    """Return the reward functions that a metric names by its bits. Any peer may have made it."""
    mask = int(bits) if 0 <= bits < 2 ** len(functions) else 0
    return frozenset(name for number, name in enumerate(functions) if mask >> number & 1)


class RewardLevels(msgspec.Struct, frozen=True):
    """The reward functions that are known to score each completion by itself, and those known to compare completions.

    Each version repeats this in its metrics, so that later leaders and every node's diagnosis know it.
    """

    absolute: frozenset[str] = frozenset()
    comparing: frozenset[str] = frozenset()

    @classmethod
    def of(cls, metrics: Mapping[str, float], functions: Sequence[str], assumed: Iterable[str] = ()) -> RewardLevels:
        """Versions that were stored before 0.9.0 state nothing, and the `assumed` functions then count as absolute."""
        if ABSOLUTE_FUNCTIONS not in metrics:
            return cls(absolute=frozenset(assumed))
        comparing = functions_in(metrics.get(COMPARING_FUNCTIONS, 0.0), functions)
        return cls(functions_in(metrics[ABSOLUTE_FUNCTIONS], functions) - comparing, comparing)

    def in_metrics(self, functions: Sequence[str]) -> dict[str, float]:
        named = {ABSOLUTE_FUNCTIONS: self.absolute, COMPARING_FUNCTIONS: self.comparing}
        return {metric: float(sum(1 << functions.index(name) for name in names)) for metric, names in named.items()}


class Recoveries(msgspec.Struct, frozen=True):
    """The collapses that a chain has undone. Each version repeats this in its metrics, so that later leaders know it."""

    count: int = 0
    last_step: int = 0  # The step of the version that undid the last one.
    score: float = 0.0  # The held-out score of the weights that it restored.
    num_futile: int = 0  # The recoveries since the best score last rose.

    @classmethod
    def of(cls, metrics: Mapping[str, float], step: int, inherited: int = 0) -> Recoveries:
        """Read the metrics of the version at `step`, which any peer may have made."""
        count, last_step, score, num_futile = (metrics.get(name, 0.0) for name in RECOVERY_METRICS)
        if not (inherited <= count <= 2**40 and 0 <= last_step <= step and 0 <= num_futile <= count):
            return cls(count=inherited)
        return cls(count=int(count), last_step=int(last_step), score=score, num_futile=int(num_futile))

    def in_public(self, inherited: int) -> Recoveries:
        return msgspec.structs.replace(self, count=min(self.count, inherited + MAX_PUBLIC_RECOVERIES))

    def in_metrics(self) -> dict[str, float]:
        values = map(float, msgspec.structs.astuple(self))
        return dict(zip(RECOVERY_METRICS, values, strict=True)) if self.last_step else {}

    @property
    def rate_share(self) -> float:
        """Each recovery halves the learning rate for good."""
        return 0.5 ** min(self.count, MAX_HALVINGS)

    def allows(self, score: float) -> bool:
        """Whether weights with this score may be restored."""
        return self.num_futile < MAX_FUTILE_RECOVERIES or score > self.score

    def after_restoring(self, step: int, score: float) -> Recoveries:
        num_futile = 1 if score > self.score else self.num_futile + 1
        return Recoveries(count=self.count + 1, last_step=step, score=score, num_futile=num_futile)


RECOVERY_METRICS = ("recoveries", "recovery_step", "recovery_score", "futile_recoveries")
# Nodes act on the metrics with these names or prefixes, so a manifest that has too many drops others.
_CONTROL_METRICS = frozenset(
    {
        *(
            "wall_s",
            "wait_s",
            "queue_s",
            "tokens",
            PASSED_TOKENS,
            "skipped",
            "bottleneck",
            "allowance",
            "new_allowance",
        ),
        *(REWARD_LOW, REWARD_HIGH, "reward_range_provisional", "reward_min_width"),
        *(AUTOMATIC_RATE, RESTORED_STEP, *RECOVERY_METRICS, ABSOLUTE_FUNCTIONS, COMPARING_FUNCTIONS, OVERSIZED_GROUPS),
    }
)
_CONTROL_PREFIXES = ("ration_", "eval_")


def most_needed_first(names: Iterable[str]) -> list[str]:
    """Order the names of a step's metrics, so that a cut at the end spares those on which nodes act."""
    return sorted(
        names,
        key=lambda name: (
            name not in _CONTROL_METRICS,
            not name.startswith(_CONTROL_PREFIXES),
            name.startswith(SYMPTOM),
            name,
        ),
    )


class LearnerRow(msgspec.Struct, frozen=True):
    """One learner's work on the last steps, for the status. `checked` of its `parts` were computed again."""

    groups: int = 0
    share: float = 0.0
    tokens_per_s: int = 0
    parts: int = 0  # partial gradients
    checked: int = 0

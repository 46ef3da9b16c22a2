"""The records of one optimiser step, between the daemon and its trainer process. No torch, no I/O."""

from collections.abc import Sequence

import msgspec

# These are defined in `records`, which has exported the input and the report of a step since 0.1.0.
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
VARYING_FUNCTIONS = "varying_functions"  # bit N is set if the recipe's reward function N varied within some group
STEERED_RATE = "steered_lr"  # a metric in swarms with `max_step_kl`: the learning rate before all factors
REWARD_REACH = (
    2.0  # a reward that lies more than this many widths outside the range is an outlier, and is clipped there
)


class LearnerRow(msgspec.Struct, frozen=True):
    """One learner's work on the last steps, for the status. `checked` of its `parts` were computed again."""

    groups: int = 0
    share: float = 0.0
    tokens_per_s: int = 0
    parts: int = 0  # partial gradients
    checked: int = 0

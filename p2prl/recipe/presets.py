"""The settings of new recipes. docs/learning.md explains the objective."""

from typing import Any

# Starters are the shipped recipes from which a new one takes only its task and its sizes. Without --from, it is one of the
# first two.
FOR_BUILTIN = "addition"
FOR_HUB = "smollm2-chain-sum"
SMALL = "school-maths"
LARGE = "qwen-five-tasks"
STARTERS = (FOR_BUILTIN, FOR_HUB, SMALL, LARGE, "smollm2-sums")
# For the built-in model; see `objectives.gepo`. A completion counts as on-policy if the policy has drifted less than `near`
# from its sampler, and it is at most `near_age` versions stale. Others are clipped above at 1 + `clip_high`. `min_spread`
# is a floor on the standard deviation that normalises advantages.
DEFAULT_OPTIONS: dict[str, float] = {"clip_high": 1.0, "near": 0.2, "near_age": 4, "min_spread": 0.35}
TINY_OBJECTIVE: dict[str, Any] = {
    "name": "gepo_vcpo",
    "clip": 0.05,
    "step_size": "segments",  # scale the learning rate by the effective sample size of 16-token segments,
    "step_power": 0.5,  # raised to this power
    "solved": "best",  # a group counts as solved at the step's best reward, not only at 1
    "options": DEFAULT_OPTIONS,
}
# For all other models. See `objectives.regression`.
TOKEN_OBJECTIVE: dict[str, Any] = {
    "name": "gepo_token",
    "step_size": "segments",
    "step_power": 0.5,
    "solved": "best",
    "options": {"beta": 1.0, "min_spread": 0.35},
}
HUB_OBJECTIVE: dict[str, Any] = TOKEN_OBJECTIVE | {
    "name": "gepo_explore",
    "step_unsolved": False,
    "options": {"beta": 3.0, "min_spread": 0.35},
}
OBJECTIVES = {preset["name"]: preset for preset in (TINY_OBJECTIVE, TOKEN_OBJECTIVE, HUB_OBJECTIVE)}
MAX_AGE = 256  # maximum staleness: 30 minutes at 10 s a version, plus time queued for a step
COMPUTE = "auto"  # the precision for a real model
CHECKPOINT_EVERY = 0  # paced by time: a large model's checkpoints every few steps would wear out an SSD
RELATIVE_GRAD_NORM = 2.0  # above 1, so that the usual norm can rise again
PLAIN_VALUES: dict[str, tuple[Any, str]] = {
    "learner.max_age": (MAX_AGE, "rollouts of slow and distant members are still of use"),
    "learner.relative_grad_norm": (RELATIVE_GRAD_NORM, "the usual norm must be able to rise again"),
    "learner.steady": (True, "a long run's scales must not shrink"),
}
TINY_LEARNER: dict[str, Any] = {"optimiser": "schedule_free", "learning_rate": 1.5e-3}  # for the built-in model
TINY_ADAMW_RATE = 2e-4
TINY_WARM_START_RATE = 4e-4  # for all weights of a model too small for an adapter
WARMUP_STEPS = 4
# A user's own data needs room for worked answers. Evaluating those is expensive, so evaluations are smaller and rarer.
OWN_DATA_TOKENS = 256
OWN_DATA_EVAL = {"prompts": 32, "every": 20}
TOOL_REVISION = 2
TOOL_TURNS = 5  # of an episode: four rounds of calls, and the answer
# Every machine keeps room for the longest episode, so an agent gets more turns only if it asks the model in a loop.
OPEN_LOOP_TURNS = 16  # for a loop whose count the source does not show
MAX_LOOP_TURNS = 32
TOOL_RESULT_TOKENS = 2048

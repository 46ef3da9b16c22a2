"""The table of plotted metrics. Prometheus gauges, /api/v1/series and the web page's plots are generated from it.

A new curve takes two steps: put its value into the metrics of a training step, and add a row here. Dashboards rely on
`name` and `metric`: don't rename them.
"""

import math
from collections import Counter
from collections.abc import Mapping
from operator import attrgetter

import msgspec

from p2prl.network.transport import KIND_OF
from p2prl.step_records import FUNCTION_EVAL, FUNCTION_REWARD
from p2prl.telemetry.status import Status, finite

OVERVIEW = "overview"  # this and the next two name tabs of the web page
TRAINING = "training"
WEIGHTS = "weights"


class Figure(msgspec.Struct, frozen=True):
    """One curve: `panel` is the title of its plot ("": not plotted), `label` tells it from others in the same plot."""

    name: str
    panel: str
    label: str
    text: str  # what it measures, in a sentence
    unit: str = ""  # "bytes/s", "count", or "%" for values from 0 to 1
    metric: str = ""  # name in Prometheus, without p2prl_
    source: str = ""  # path in the Status; by default, the last step's metric of this name
    pages: tuple[str, ...] = (TRAINING,)
    error: str = ""  # the curve with its standard error
    line: str = "noisy"  # "noisy" is smoothed by the page; or "exact", "points", "reference"


FIGURES: tuple[Figure, ...] = (
    Figure("reward", "Reward", "training", "Mean reward of a step's rollouts, before any selection.",
           metric="train_reward_mean", source="training.reward_mean"),
    Figure("eval_reward", "Held-out reward", "held-out", "Mean reward on prompts never trained on, ± standard error.",
           metric="eval_reward", source="training.eval_reward", error="eval_error", line="points"),
    Figure("eval_base", "Held-out reward", "at the start", "Held-out reward of the version that this recipe starts from.",
           source="training.eval_base", line="reference"),
    Figure("eval_average", "Held-out reward", "averaged weights", "Reward of the last versions' mean, until 0.9.0.",
           line="points"),
    Figure("no_signal_fraction", "Groups without signal", "share", "Trained groups whose rewards are all equal.", "%"),
    Figure("pool_size", "Completions of a prompt", "sampled", "Mean size of the rollout groups, until 0.9.0.",
           line="exact"),
    Figure("completion_length", "Completion length", "tokens", "Mean number of generated tokens."),
    Figure("truncated_fraction", "Truncated completions", "share", "Completions that were cut at the length limit.", "%"),
    Figure("episode_turns", "Episodes", "turns", "Mean number of the model's turns in an episode with tools."),
    Figure("tool_calls", "Episodes", "tool calls", "Mean number of tool calls in an episode."),
    Figure("tool_failures", "Failed tool calls", "share", "Calls that were malformed, raised or passed a limit.", "%"),
    Figure("agent_failures", "Failures of the agent", "share", "Episodes whose agent crashed, hung or was refused.", "%"),
    Figure("ended_max_turns", "Episodes at a limit", "turns", "Episodes that ended at environment.max_turns.", "%"),
    Figure("ended_max_new_tokens", "Episodes at a limit", "a turn's length", "Those at sampling.max_new_tokens.", "%"),
    Figure("ended_max_given_tokens", "Episodes at a limit", "results", "Those at environment.max_given_tokens.", "%"),
    Figure("entropy", "Entropy", "per token", "Entropy of the next token, in nats. Near 0 the policy stops exploring.",
           metric="train_entropy"),
    Figure("kl", "KL divergence", "to the sampler", "Per token, between the trained version and the one that generated.",
           metric="train_kl"),
    Figure("token_kl_base", "KL divergence", "to the reference", "Per token, to the model of the KL penalty."),
    Figure("ess_ratio", "Effective sample size", "raw", "Share of the batch that counts, by its importance ratios.",
           "%", metric="train_ess_ratio"),
    Figure("ess_ratio_weights", "Effective sample size", "as weighted", "Share that counts, by the objective's weights.",
           "%", metric="train_ess_weights_ratio"),
    Figure("staleness_p50", "Staleness", "median", "Steps between generating a rollout and training on it.",
           source="policy.staleness_p50"),
    Figure("staleness_p95", "Staleness", "95th percentile", "Steps within which 95 % of the rollouts are trained on.",
           source="policy.staleness_p95"),
    Figure("age_generation", "Causes of staleness", "generation", "Versions that passed while a group was generated."),
    Figure("age_transfer", "Causes of staleness", "transfer", "Versions that passed while weights or rollouts travelled."),
    Figure("age_waiting", "Causes of staleness", "waiting", "Versions that a group waited at the learner; 1 is normal."),
    Figure("lr", "Learning rate", "applied", "The rate after all factors.", line="exact"),
    Figure("automatic_lr", "Learning rate", "automatic", "The rate that the gradients' signal and noise allow.",
           line="exact"),
    Figure("optimiser_steps", "Optimiser", "steps", "Steps that the optimiser has seen. A new leader may have an older copy.",
           line="exact"),
    Figure("steered_lr", "Learning rate", "before factors", "The rate that the brake allowed, until 0.9.0.",
           line="exact"),
    Figure("step_kl", "KL divergence of a step", "at the full rate", "Per token, until 0.9.0.",
           line="points"),
    Figure("lr_multiplier", "Step size factors", "sample size", "On the learning rate; falls with the effective sample size.",
           metric="train_lr_multiplier"),
    Figure("unsolved_multiplier", "Step size factors", "unsolved", "On the learning rate; falls as prompts are solved.",
           metric="train_unsolved_multiplier"),
    Figure("batch_multiplier", "Further factors", "batch", "On the learning rate, until 0.9.0."),
    Figure("entropy_multiplier", "Further factors", "entropy", "On the learning rate, until 0.9.0."),
    Figure("schedule_multiplier", "Further factors", "schedule", "On the learning rate; its warm-up and decay."),
    Figure("grad_multiplier", "Step size factors", "clipping", "On the gradient; below 1 when it is unusually large.",
           metric="train_grad_multiplier"),
    Figure("grad_norm", "Gradient norm", "norm", "Norm of the gradient before clipping.", metric="train_grad_norm"),
    Figure("loss", "Loss", "loss", "The objective's value. It may stay level while the reward rises.", metric="train_loss"),
    Figure("clip_fraction", "Clipped", "all", "Share of the importance ratios that the objective clipped.",
           "%", metric="train_clip_ratio"),
    Figure("clip_fraction_fresh", "Clipped", "on-policy", "Share that was clipped among rollouts of the newest version.",
           "%", metric="train_clip_fresh_ratio"),
    Figure("weight_top_share", "Largest importance weight", "share", "Largest share that one completion had in a step.",
           "%", metric="train_top_weight_ratio"),
    Figure("version", "Version", "newest", "Number of training steps that made the newest version.",
           metric="swarm_policy_version", source="training.step", pages=(WEIGHTS,)),
    Figure("held_version", "Version", "this node", "Number of training steps that made the version in use here.",
           metric="policy_version", source="policy.step", pages=(WEIGHTS,)),
    Figure("tokens_per_s", "Generation", "tokens/s", "Tokens that this node generates per second.",
           source="rates.rollout_tokens_per_s", pages=(OVERVIEW,)),
    Figure("up_bytes_per_s", "Traffic", "sent", "Data sent to peers, mostly versions of the model.",
           "bytes/s", source="rates.up_bytes_per_s", pages=(OVERVIEW, WEIGHTS)),
    Figure("down_bytes_per_s", "Traffic", "received", "Data received from peers.",
           "bytes/s", source="rates.down_bytes_per_s", pages=(OVERVIEW, WEIGHTS)),
    Figure("peers", "Peers", "peers", "Other nodes that are in touch with this one.",
           "count", source="swarm.peers_alive", pages=(OVERVIEW,)),
    Figure("log_ratio_mean", "", "", "Mean log-ratio to the sampling policy, last step's completions",
           metric="train_log_ratio"),
    Figure("age_mean", "", "", "Mean staleness of the last step's tokens, versions", metric="train_age_versions"),
    Figure("equal_reward_groups", "", "", "Groups of the last step whose rewards were equal: nothing to learn from them",
           metric="train_equal_reward_groups"),
)  # fmt: skip

STEP_METRICS = {
    figure.name: figure.name for figure in FIGURES if not figure.source
} | {  # figure name -> its key in the metrics that are published with each version
    "staleness_p50": "age_p50",
    "staleness_p95": "age_p95",
}
NUM_FIRST = 4  # the reward figures; recipe-specific plots are inserted after them

IN_STATUS = 0  # this and the next index the pairs of KINDS
IN_METRICS = 1
KINDS = {  # traffic kind -> its frozen names in the status and in Prometheus
    "announce": ("announce", "control"),
    "group": ("group", "group"),
    "manifests": ("weights", "manifest"),
    "weights": ("weights", "blob"),
    "control": ("control", "control"),
}


def figures_of(status: Status) -> tuple[Figure, ...]:
    """Return all figures, with a plot for each of the recipe's evaluation sets."""
    sets = []
    for number, name in enumerate(status.training.eval_sets, 1):
        panel = f"Reward on {name}"
        sets += [
            Figure(f"eval_set_{number}", panel, "held-out", "Mean reward on this evaluation set.", line="points"),
            Figure(f"eval_set_{number}_base", panel, "at the start", "Where this recipe began.", line="reference"),
        ]
    functions = []
    for name in status.training.reward_functions:
        panel = f"Reward: {name}"
        functions += [
            Figure(FUNCTION_REWARD + name, panel, "training", "One reward function, before its weight."),
            Figure(FUNCTION_EVAL + name, panel, "held-out", "Its mean on prompts never trained on.", line="points"),
        ]
    return (*FIGURES[:NUM_FIRST], *functions, *sets, *FIGURES[NUM_FIRST:])


def _function_metrics(status: Status) -> list[str]:
    return [FUNCTION_REWARD + name for name in status.training.reward_functions]


def values(status: Status) -> dict[str, float]:
    """Return the figures that have a value now."""
    last = status.training.last
    current = {
        figure.name: attrgetter(figure.source)(status) if figure.source else last.get(figure.name) for figure in FIGURES
    }
    current |= {name: last.get(name) for name in _function_metrics(status)}
    current |= {FUNCTION_EVAL + name: now for name, (now, _) in status.training.eval_functions.items()}
    if not (status.policy.version or status.policy.step):  # no engine runs here
        current["held_version"] = None
    for number, (now, before) in enumerate(status.training.eval_sets.values(), 1):
        current |= {f"eval_set_{number}": now, f"eval_set_{number}_base": before}
    return {name: float(value) for name, value in current.items() if value is not None}


class Series:
    """An in-memory time series. Beyond `max_rows` rows, the older half is downsampled by two."""

    def __init__(self, max_rows: int = 8192) -> None:
        self._max_rows = max_rows
        self._rows: list[tuple[float, dict[str, float]]] = []  # unix time, values by name

    def record(self, now: float, values: Mapping[str, float]) -> None:
        self._rows.append((now, finite(values)))
        if len(self._rows) > self._max_rows:
            half = len(self._rows) // 2
            self._rows = self._rows[:half:2] + self._rows[half:]

    def columns(self, names: tuple[str, ...], since: float, points: int) -> dict[str, list[float | None]]:
        """Return at most `points` averages by name, None where there is no value, and their unix times as "t"."""
        rows = [row for row in self._rows if row[0] >= since]
        size = max(1, -(-len(rows) // max(1, points)))  # rounded up
        buckets = [rows[start : start + size] for start in range(0, len(rows), size)]
        columns: dict[str, list[float | None]] = {"t": [bucket[-1][0] for bucket in buckets]}
        for name in names:
            columns[name] = [_mean([values[name] for _, values in bucket if name in values]) for bucket in buckets]
        return columns


def _mean(values: list[float]) -> float | None:
    return math.fsum(values) / len(values) if values else None


def bytes_by_kind(naming: int, counts: Mapping[str, int]) -> dict[str, int]:
    """Aggregate byte counts per topic or method into traffic kinds. `naming` is IN_STATUS or IN_METRICS."""
    totals = Counter[str]()
    for method, num_bytes in counts.items():
        totals[KINDS[KIND_OF.get(method, "control")][naming]] += num_bytes
    return dict(totals)

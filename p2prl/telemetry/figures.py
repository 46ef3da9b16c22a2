"""The table of figures that change over time. Prometheus, /api/v1/series and the page's plots are made from it.

In: a Status, about once a second. Out: the figures' values now and over time; bytes by kind of traffic.

A new curve takes two steps: put its value into the metrics of a training step, and add a row here. Dashboards rely on
`name` and `metric`: don't rename them.
"""

import math
from collections import Counter
from collections.abc import Mapping
from operator import attrgetter

import msgspec

from p2prl.network.transport import KIND_OF
from p2prl.step_records import FUNCTION_REWARD
from p2prl.telemetry.status import Status, finite

OVERVIEW = "overview"
TRAINING = "training"
WEIGHTS = "weights"  # pages


class Figure(msgspec.Struct, frozen=True):
    """One curve: `panel` is the title of its plot ("": not plotted), `label` tells it from others in the same plot."""

    name: str
    panel: str
    label: str
    text: str  # a sentence for people who are no experts
    unit: str = ""  # "bytes/s", or "%" for values from 0 to 1
    metric: str = ""  # name in Prometheus, without p2prl_
    source: str = ""  # path in the Status; by default, the last step's metric of this name
    pages: tuple[str, ...] = (TRAINING,)


FIGURES: tuple[Figure, ...] = (
    Figure("reward", "Reward", "training tasks", "Mean score of the answers that the last step learned from.",
           metric="train_reward_mean", source="training.reward_mean", pages=(OVERVIEW, TRAINING)),
    Figure("eval_reward", "Reward", "held-out tasks", "Mean score on tasks that are never trained on.",
           metric="eval_reward", source="training.eval_reward", pages=(OVERVIEW, TRAINING)),
    Figure("eval_base", "Reward", "before training", "Score on the held-out tasks of the model that the training began with.",
           source="training.eval_base", pages=(OVERVIEW, TRAINING)),
    Figure("eval_average", "Averaged weights", "held-out tasks", "Score of the last versions' mean, with eval.average.",
           source="training.eval_average"),
    Figure("version", "Training steps", "swarm", "Number of training steps that made the newest version.",
           metric="swarm_policy_version", source="training.step", pages=(OVERVIEW, WEIGHTS)),
    Figure("held_version", "Training steps", "this node", "Number of training steps that made the version in use here.",
           metric="policy_version", source="policy.step", pages=(OVERVIEW, WEIGHTS)),
    Figure("tokens_per_s", "Writing speed", "tokens/s", "Tokens (pieces of words) that this node writes per second.",
           source="rates.rollout_tokens_per_s", pages=(OVERVIEW,)),
    Figure("peers", "Peers", "peers", "Other nodes that are in touch with this one.",
           source="swarm.peers_alive", pages=(OVERVIEW,)),
    Figure("up_bytes_per_s", "Traffic", "sent", "Data sent to peers, mostly versions of the model.",
           "bytes/s", source="rates.up_bytes_per_s", pages=(WEIGHTS,)),
    Figure("down_bytes_per_s", "Traffic", "received", "Data received from peers.",
           "bytes/s", source="rates.down_bytes_per_s", pages=(WEIGHTS,)),
    Figure("loss", "Loss", "loss", "What a step tries to lower. It may stay level while the reward rises.",
           metric="train_loss"),
    Figure("staleness_p50", "Age of the answers", "median", "Steps between an answer and its use: half are used sooner.",
           source="policy.staleness_p50"),
    Figure("staleness_p95", "Age of the answers", "95 %", "Steps within which 95 % of the answers are used.",
           source="policy.staleness_p95"),
    Figure("ess_ratio", "Effective sample size", "before clipping", "Share of the answers that counts, given their age.",
           "%", metric="train_ess_ratio"),
    Figure("ess_ratio_weights", "Effective sample size", "as used", "Share that counts with the weights that the step used.",
           "%", metric="train_ess_weights_ratio"),
    Figure("weight_top_share", "Heaviest answer", "share", "Largest share that a single answer had in a step.",
           "%", metric="train_top_weight_ratio"),
    Figure("clip_fraction", "Clipped", "all", "Share of the answers whose effect on the model was limited.",
           "%", metric="train_clip_ratio"),
    Figure("clip_fraction_fresh", "Clipped", "fresh", "Share that was limited among answers of the newest version.",
           "%", metric="train_clip_fresh_ratio"),
    Figure("lr_multiplier", "Learning rate", "factor", "Factor on the learning rate: lower when less data counts.",
           metric="train_lr_multiplier"),
    Figure("unsolved_multiplier", "Learning rate", "unsolved tasks", "Another one: lower when more tasks are solved.",
           metric="train_unsolved_multiplier"),
    Figure("grad_norm", "Gradient norm", "norm", "How far the last step would have gone without a limit.",
           metric="train_grad_norm"),
    Figure("grad_multiplier", "Gradient limit", "factor", "Factor on the gradient, below 1 when it is unusually large.",
           metric="train_grad_multiplier"),
    Figure("kl", "Divergence", "per token", "How far the model has moved since the answers were written (KL).",
           metric="train_kl"),
    Figure("token_kl_base", "Divergence", "from the start", "How far it has moved in all, where the recipe limits that."),
    Figure("entropy", "Entropy", "per token", "How undecided the model is about its next word; 0: not at all.",
           metric="train_entropy"),
    Figure("log_ratio_mean", "", "", "Mean log-ratio to the sampling policy, last step's answers",
           metric="train_log_ratio"),
    Figure("age_mean", "", "", "Mean age of the last step's tokens, versions", metric="train_age_versions"),
    Figure("equal_reward_groups", "", "", "Groups of the last step whose rewards were equal: nothing to learn from them",
           metric="train_equal_reward_groups"),
)  # fmt: skip

STEP_METRICS = {each.name: each.name for each in FIGURES if not each.source} | {  # figure -> metric of a manifest
    "staleness_p50": "age_p50",
    "staleness_p95": "age_p95",
    "lr": "lr",
    "completion_length": "completion_length",
    "truncated_fraction": "truncated_fraction",
}
NUM_FIRST = 3  # that belong to the reward; plots of the recipe's own sets come after them

IN_STATUS = 0
IN_METRICS = 1
KINDS = {  # kind of traffic -> its names in the status and in Prometheus, which are older than the kinds and stay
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
        pages = (OVERVIEW, TRAINING)
        about = (
            "Mean score on these tasks, which are never trained on.",
            "Score of the model that the training began with.",
        )
        sets += [
            Figure(f"eval_set_{number}", panel, "trained", about[0], pages=pages),
            Figure(f"eval_set_{number}_base", panel, "before training", about[1], pages=pages),
        ]
    functions = [
        Figure(
            name,
            "Reward by function",
            name.removeprefix(FUNCTION_REWARD),
            "Mean value of each reward function, unweighted.",
            pages=(OVERVIEW, TRAINING),
        )
        for name in _function_metrics(status)
    ]
    return (*FIGURES[:NUM_FIRST], *functions, *sets, *FIGURES[NUM_FIRST:])


def _function_metrics(status: Status) -> list[str]:
    return [FUNCTION_REWARD + name for name in status.training.reward_functions]


def values(status: Status) -> dict[str, float]:
    """Return the figures that have a value now."""
    last = status.training.last
    found = {each.name: attrgetter(each.source)(status) if each.source else last.get(each.name) for each in FIGURES}
    found |= {name: last.get(name) for name in _function_metrics(status)}
    if not (status.policy.version or status.policy.step):  # no engine runs here
        found["held_version"] = None
    for number, (now, before) in enumerate(status.training.eval_sets.values(), 1):
        found |= {f"eval_set_{number}": now, f"eval_set_{number}_base": before}
    return {name: float(value) for name, value in found.items() if value is not None}


class Series:
    """Values over time, in memory. Beyond `max_rows` rows, every second one of the older half goes."""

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
        size = max(1, -(-len(rows) // max(1, points)))
        buckets = [rows[start : start + size] for start in range(0, len(rows), size)]
        columns: dict[str, list[float | None]] = {"t": [bucket[-1][0] for bucket in buckets]}
        for name in names:
            columns[name] = [_mean([values[name] for _, values in bucket if name in values]) for bucket in buckets]
        return columns


def _mean(values: list[float]) -> float | None:
    return math.fsum(values) / len(values) if values else None


def bytes_by_kind(place: int, counts: Mapping[str, int]) -> dict[str, int]:
    """Sum up bytes by topic or method under the kinds' names in `place`: IN_STATUS or IN_METRICS."""
    totals = Counter[str]()
    for method, num_bytes in counts.items():
        totals[KINDS[KIND_OF.get(method, "control")][place]] += num_bytes
    return dict(totals)

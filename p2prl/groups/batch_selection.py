"""Choose the admitted rollout groups that the next step trains on.

When there is a surplus, a group's chance does not depend on its staleness (`age`), and so not on the length of its
completions or the speed of its worker. Each group keeps one position in a random order: reshuffling at every step would
give more chances to groups that arrive fresh. Groups that a step has passed over go first in the next one.

* A batch has at most `groups_per_step` distinct groups. None is staler than `max_age`. The input order does not matter.
* When three or more workers have groups, at most half of a batch comes from one stranger of a public swarm. Friends and
  learners have no such limit: they could lead anyway, and it would make a fast one wait for slow workers.
* New workers (those with few verified groups) together fill at most a quarter, because identities cost nothing. The cap is
  lifted when no other worker has had groups for `longest_wait_s`.
* That quarter goes first to the keys whose probation has come furthest, since a crowd that took turns would stay new for
  hours. Such a key soon leaves it, and keys without a checked group take turns in the slots that remain.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec
from blake3 import blake3

from p2prl.allocation.demand import CAPPED_FROM_WORKERS
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.recipe import Recipe
from p2prl.records import Group

NEW = ""  # stands for all new workers together


class Entry(msgspec.Struct, frozen=True):
    """An admitted group. `age` is its `Groups.staleness`, or None when its version is no longer known."""

    id: bytes
    worker: str
    age: int | None
    waiting_since: float
    has_advantage: bool = True  # Its completions have different rewards. Only screening reads this.
    is_new: bool = False  # few groups of its worker were checked so far
    queued: int = 0  # a new worker's position in the queue of new workers
    num_checked: int = 0  # a new worker's groups that were audited and trained on
    num_waited: int = 0  # versions since this leader first saw it
    reward_mean: float = 0.0  # Only screening reads this.
    is_stranger: bool = True  # Its worker is neither a friend nor a learner.

    @property
    def source(self) -> str:
        return NEW if self.is_new else self.worker


class SelectionRules(msgspec.Struct, frozen=True):
    groups_per_step: int
    longest_wait_s: float
    max_age: int
    num_awaited: int = 0  # while proven workers have delivered fewer groups, each of these may take `longest_wait_s`


class Choice(msgspec.Struct, frozen=True):
    """`batch` is empty while the step waits for more groups. `dropped` are too old. Try again after `wait_s`."""

    batch: tuple[bytes, ...]
    dropped: tuple[bytes, ...]
    wait_s: float


def rules_of(recipe: Recipe) -> SelectionRules:
    learner = recipe.learner
    return SelectionRules(
        groups_per_step=learner.groups_per_step,
        longest_wait_s=learner.longest_wait_s,
        max_age=learner.max_age,
        num_awaited=min(learner.groups_per_step, learner.max_in_flight),
    )


def num_left_to(leader: str, slots: Mapping[str, int], batch_size: int, is_stranger: Callable[[str], bool]) -> int:
    """Return how many slots of a batch the leader must fill, given the number of each source's waiting groups.

    A source is a proven worker, or NEW for all new workers together.
    Groups beyond a stranger's share don't count. Neither do those of new workers, whose share needs the others' groups.
    """
    cap = max(1, batch_size // 2) if len(slots) >= CAPPED_FROM_WORKERS else batch_size
    others = {source: num for source, num in slots.items() if source not in (leader, NEW)}
    return batch_size - sum(min(num, cap) if is_stranger(source) else num for source, num in others.items())


def num_usable(entries: Iterable[Entry], rules: SelectionRules) -> tuple[int, int]:
    """Return how many groups could fill a batch slot: (those of proven workers, those of new workers)."""
    usable = (entry for entry in entries if entry.age is not None and entry.age <= rules.max_age)
    counts = Counter(entry.is_new for entry in usable)
    return counts[False], counts[True]


def choose(
    entries: Iterable[Entry], now: float, rules: SelectionRules, *, since: float = float("-inf"), secret: bytes = b""
) -> Choice:
    """Choose a full batch at once, or a smaller one after `longest_wait_s`.

    The wait begins when the oldest usable group was admitted, or at `since` (the end of the last step) if that is later.
    `secret` makes the random order: a worker that knew it could make groups that always come first.
    """
    unique = {entry.id: entry for entry in entries}.values()
    dropped = tuple(sorted(entry.id for entry in unique if entry.age is None or entry.age > rules.max_age))
    usable = [entry for entry in unique if entry.age is not None and entry.age <= rules.max_age]
    if not usable:
        return Choice((), dropped, rules.longest_wait_s)
    usable = in_order(usable, secret)
    batch = _fair(_new_first(usable), rules.groups_per_step)
    waited_s = now - max(since, min(entry.waiting_since for entry in usable))
    is_full = len(batch) >= rules.groups_per_step and not all(entry.is_new for entry in batch)
    # More time fills a batch that lacks groups, but not one that a worker's share or a newcomer's quota limits.
    is_filling = len(usable) < rules.num_awaited and not any(entry.is_new for entry in usable)
    patience_s = rules.longest_wait_s * (rules.num_awaited if is_filling else 1)
    if not is_full and waited_s < patience_s:
        return Choice((), dropped, min(rules.longest_wait_s, patience_s - waited_s))
    return Choice(tuple(entry.id for entry in batch), dropped, 0.0)


def in_order(entries: Iterable[Entry], secret: bytes) -> list[Entry]:
    """Return the groups in selection order: by the steps that they have waited, then in a random order keyed by `secret`."""
    return sorted(entries, key=lambda entry: (-entry.num_waited, blake3(secret + entry.id).digest()))


def with_newcomer(choice: Choice, entries: Sequence[Entry], rules: SelectionRules) -> Choice:
    """Give a new worker one slot in a batch that has none, as when a quarter of the batch is less than one group."""
    chosen = set(choice.batch)
    new = [entry for entry in entries if entry.is_new and entry.age is not None and entry.age <= rules.max_age]
    if not chosen or not new or any(entry.id in chosen for entry in new):
        return choice
    first = min(new, key=lambda entry: (-entry.num_checked, entry.queued, entry.id))
    is_full = len(chosen) >= rules.groups_per_step
    return msgspec.structs.replace(choice, batch=(*choice.batch[: len(chosen) - is_full], first.id))


def _new_first(ordered: list[Entry]) -> list[Entry]:
    """Return the groups of new workers, by their probation's progress or else one of each in turn, and then all others."""
    rounds = defaultdict[str, Iterator[int]](itertools.count)
    new = [entry for entry in ordered if entry.is_new]
    # Keys with equal progress don't take turns, since they would all stay level, and be proven late together.
    new.sort(
        key=lambda entry: (-entry.num_checked, 0 if entry.num_checked else next(rounds[entry.worker]), entry.queued)
    )
    return [*new, *(entry for entry in ordered if not entry.is_new)]


def _fair(ordered: list[Entry], limit: int) -> list[Entry]:
    """Return the first `limit` groups, at most half from one stranger when there are three workers or more.

    All new workers count as one, which has at most a quarter beside others.
    """
    sources = {entry.source for entry in ordered}
    stranger_divisor = 2 if len(sources) >= CAPPED_FROM_WORKERS else 1
    one_in = {entry.source: stranger_divisor if entry.is_stranger else 1 for entry in ordered} | (
        {NEW: NEWCOMER_ONE_IN} if NEW in sources and len(sources) > 1 else {}
    )
    # A proven worker gets at least one slot.
    caps = {source: limit // divisor or (source != NEW) for source, divisor in one_in.items()}
    taken: Counter[str] = Counter()
    batch: list[Entry] = []
    for entry in ordered:
        if taken[entry.source] < caps[entry.source] and len(batch) < limit:
            taken[entry.source] += 1
            batch.append(entry)
    # If the batch is not full, a source may still exceed its share. Its last groups then wait for the next step.
    while (surplus := _surplus(taken, one_in)) is not None:
        last = max(number for number, entry in enumerate(batch) if entry.source == surplus)
        del batch[last]
        taken[surplus] -= 1
    return batch


def _surplus(taken: Counter[str], one_in: dict[str, int]) -> str | None:
    """Return a source that has more than one in `one_in[source]` of all that is taken. One group of a worker may stay."""
    total = sum(taken.values())
    over = (source for source, num in taken.items() if num > (source != NEW) and num * one_in[source] > total)
    return next(over, None)


def age_quantiles(groups: Sequence[Group], ages: Sequence[Sequence[int]], shares: Sequence[float]) -> tuple[float, ...]:
    """Return quantiles of the sampled tokens' ages. `ages[g][v]` is the age of `groups[g].versions[v]`, in versions."""
    tokens: Counter[int] = Counter()
    for group, version_ages in zip(groups, ages, strict=True):
        for trajectory in group.trajectories:
            for segment in trajectory.completion.segments:
                tokens[version_ages[segment.version]] += segment.num_tokens * segment.drawn
    total = sum(tokens.values())
    quantiles = []
    for share in shares:
        below = 0
        for age in sorted(tokens):
            below += tokens[age]
            if below >= share * total:
                quantiles.append(float(age))
                break
    return tuple(quantiles) or (0.0,) * len(shares)

"""Scenarios of simulated swarms as pure data, so that they can be generated at random, printed and replayed.

Nodes are numbers from 0. `LEADER` is whoever leads when the event comes, `LAST` the node of the last such event. Times are
seconds since the scenario's start.
"""

from typing import Literal

import msgspec

from p2prl.models.shape import SMOLLM2
from p2prl.operations.defaults.typical_recipe import typical_recipe
from tests.sim.memory_transport import Conditions, Link

LEADER = -1
LAST = -2
# These fields of `Learning` give a recipe with one learner, whose surplus exceeds what a leader uses.
ONE_TRAINER = {"committee": 1, "part_share": 0.01, "batch_growth": 1, "surplus": 32}


class Kill(msgspec.Struct, frozen=True, tag=True):
    """kill -9: nothing is said, nothing more is written; what was in its store stays."""

    at: float
    node: int


class Restart(msgspec.Struct, frozen=True, tag=True):
    """A killed or departed node starts again from its home, under a new boot id."""

    at: float
    node: int


class Join(msgspec.Struct, frozen=True, tag=True):
    """A node that was not there at the start comes."""

    at: float
    node: int


class Leave(msgspec.Struct, frozen=True, tag=True):
    """A node drains and stops."""

    at: float
    node: int


class Partition(msgspec.Struct, frozen=True, tag=True):
    """Nothing passes between `side` and all the others until `Heal`."""

    at: float
    side: tuple[int, ...]


class Silence(msgspec.Struct, frozen=True, tag=True):
    """The node's machine hangs as far as others can tell: it is cut off, and its engine and learner stand still."""

    at: float
    node: int
    for_s: float


class Rest(msgspec.Struct, frozen=True, tag=True):
    """The node's user pauses it."""

    at: float
    node: int
    for_s: float


class Heal(msgspec.Struct, frozen=True, tag=True):
    """The end of every partition."""

    at: float


class Crash(msgspec.Struct, frozen=True, tag=True):
    """`Kill`, and `Restart` after a while."""

    at: float
    node: int
    for_s: float


class Cut(msgspec.Struct, frozen=True, tag=True):
    """A partition that ends by itself. With `one_way`, `side` still hears the others. A long one closes the connections."""

    at: float
    side: tuple[int, ...]
    for_s: float
    one_way: bool = False


class Sleep(msgspec.Struct, frozen=True, tag=True):
    """The node's machine is suspended: nothing runs, and its monotonic clock stands still."""

    at: float
    node: int
    for_s: float


class Skew(msgspec.Struct, frozen=True, tag=True):
    """The node's clock is `by_s` ahead."""

    at: float
    node: int
    for_s: float
    by_s: float


class BadDisk(msgspec.Struct, frozen=True, tag=True):
    """Writes to the node's disk fail. With `is_full` the node also sees that there is no space."""

    at: float
    node: int
    for_s: float
    is_full: bool = False


class SlowBatch(msgspec.Struct, frozen=True, tag=True):
    """The next batch of rollouts that the node begins takes `for_s` longer."""

    at: float
    node: int
    for_s: float


class LearnersDown(msgspec.Struct, frozen=True, tag=True):
    """All learners of the roster crash; among friends, the leader, the standby and all bootstraps."""

    at: float
    for_s: float


class Continue(msgspec.Struct, frozen=True, tag=True):
    """The run continues in a successor recipe, from the head of its owner or of the founder's first learner that runs."""

    at: float


class Remove(msgspec.Struct, frozen=True, tag=True):
    """The owner removes a member, whose node keeps running, and readmits it after a while."""

    at: float
    node: int
    for_s: float


class TakeTurns(msgspec.Struct, frozen=True, tag=True):
    """Only `side` is online for a while, and then for as long only the others."""

    at: float
    side: tuple[int, ...]
    for_s: float


class Night(msgspec.Struct, frozen=True, tag=True):
    """The nodes of `side` are switched off or paused while the others train `num_versions`, and then return together."""

    at: float
    side: tuple[int, ...]
    num_versions: int
    is_paused: bool = False


class Rollback(msgspec.Struct, frozen=True):
    """Some versions exploit the reward. Then `side` leaves, and the owner takes them back and trains `num_versions`.

    If it `continues`, the owner also signs a successor before `side` returns.
    """

    side: tuple[int, ...]
    num_versions: int
    continues: bool = False
    loses_deltas: bool = False  # The caches of `side` no longer have the way back.


class BadJudge(msgspec.Struct, frozen=True, tag=True):
    """The reward code of all nodes takes `call_s` longer, and raises for one in `fails_one_in` prompts; 0: for none."""

    at: float
    for_s: float
    call_s: float = 0.0
    fails_one_in: int = 0

    def fails(self, prompt_index: int) -> bool:
        return self.fails_one_in > 0 and prompt_index % self.fails_one_in == 0


OwnFaultKind = Literal["memory", "driver", "start", "judge", "grader", "nan", "gradient"]


class OwnFault(msgspec.Struct, frozen=True, tag=True):
    """A part of one machine fails.

    memory: the trainer runs out of it. driver: it raises on every batch. start: it dies, and does not start. judge: the
    reward code raises, also at the end of an episode. grader: the environment gives peers' groups 0. nan: no gradient
    is finite. gradient: its gradients are wrong, also in a leader's checks, but have the usual norm and log ratios. A
    version with such a gradient has the metric `wrong_gradients`.
    """

    at: float
    node: int
    for_s: float
    kind: OwnFaultKind


# Faults that end by themselves.
Passing = (
    Continue
    | Crash
    | Rest
    | Cut
    | Sleep
    | Skew
    | BadDisk
    | SlowBatch
    | LearnersDown
    | BadJudge
    | OwnFault
    | Remove
    | TakeTurns
    | Night
)
Event = Kill | Restart | Join | Leave | Partition | Silence | Heal | Passing


class Card(msgspec.Struct, frozen=True):
    """The seconds that work takes on a GPU which engine and trainer share. See `cards.py`."""

    gradient_s: float  # of one completion
    generate_s: float  # one completion's share of a full engine's time
    room: float  # completions that the engine has in flight
    weights_share: float  # of a full decoding step, which fewer completions don't shorten
    refill_s: float  # to rebuild a full engine's KV cache
    load_s: float  # Engine or trainer merge a version, and upload the base model unless the card keeps it.
    optimiser_s: float
    encode_s: float  # a partial gradient
    add_s: float


class Pace(msgspec.Struct, frozen=True):
    """How long the scripted children take, in virtual seconds."""

    engine_start_s: float = 2.0
    generate_s: float = 0.6  # one batch of groups
    load_s: float = 0.05
    learner_start_s: float = 4.0
    step_s: float = 0.8
    lot_group_s: float = 0.0  # a committee's gradient of one group, on top of `step_s`; 0: gradients are a part of that
    follow_s: float = 0.1
    judge_s: float = 0.005
    has_gpu: bool = False  # which engine and learner of a node share
    is_side_by_side: bool = False  # The GPU has room for both.
    speeds: tuple[float, ...] = ()  # at which nodes 0, 1 and so on again compute work units; they announce it
    liars: tuple[int, ...] = ()  # nodes whose partial gradients are false
    part_bytes: int = 0
    delta_bytes: int = 0  # about; 0: a few words change
    state_bytes: int = 0  # 0: a few deltas' worth
    group_s: float = 0.0  # on top of `generate_s` for each group, one after the other
    publish_s: float = 0.0  # with any, a step takes this, and `step_s` times the share of a full batch that it has
    tool_s: float = 0.1  # the calls of one round
    encode_s: float = 0.0  # from a step's end until its version is announced; the trainer goes on meanwhile
    memory_states: int = 64  # versions that fit into a node's memory
    card: Card | None = None  # replaces the times of engine and trainer
    has_large_checkpoints: bool = False  # six times a version's size, as real ones are; otherwise a few bytes


NEW_RECIPE = typical_recipe(SMOLLM2, {})


class Learning(msgspec.Struct, frozen=True):
    """The recipe's settings. Sizes and times are small; the others are what `recipe new` writes for a real model."""

    group_size: int = 2
    groups_per_step: int = 16
    longest_wait_s: float = 4.0
    max_age: int = NEW_RECIPE.learner.max_age
    max_in_flight: int = 2
    fill_step: bool = NEW_RECIPE.learner.fill_step
    checkpoint_every: int = NEW_RECIPE.learner.checkpoint_every
    scorers: tuple[int, ...] = ()  # with any, the recipe has reward code, which these nodes agree to run
    is_dictated: bool = False  # verifiable sampling, with audits
    max_new_tokens: int = 5
    eval_prompts: int = 0
    eval_every: int = 8
    committee: int = NEW_RECIPE.learner.committee
    members: Literal["roster", "any"] = NEW_RECIPE.learner.members
    part_share: float = NEW_RECIPE.learner.part_share
    screening: int = NEW_RECIPE.learner.screening
    surplus: int | Literal["auto"] = NEW_RECIPE.learner.surplus
    last_version: int = 0
    tool_turns: int = 0  # with any, the recipe has tools, whose episodes the scorers host
    batch_growth: int = NEW_RECIPE.learner.batch_growth
    counts_rows: bool = NEW_RECIPE.learner.counts_rows
    # These two give an automatic rate as 0.9.0 wrote it, since what a stored scenario does depends on the swarm's id.
    learning_rate: float = 1.2e-3
    max_step_kl: float = 10.0
    undoes_collapses: bool = True
    num_demonstrations: int = 0
    has_kl_penalty: bool = False  # towards the warm start


class Scenario(msgspec.Struct, frozen=True):
    """`stagger_s` lies between the starts of two nodes; the first `num_bootstraps` are known to all.

    A founder names the first `num_learners` nodes; with 0 it is a swarm among friends.
    """

    num_nodes: int
    duration_s: float
    seed: int = 0
    conditions: Conditions = Conditions()
    events: tuple[Event, ...] = ()
    pace: Pace = Pace()
    learning: Learning = Learning()
    num_bootstraps: int = 3
    stagger_s: float = 0.05
    num_learners: int = 0
    up: int = 0  # each node's caps in bytes a second; 0: none
    down: int = 0
    num_versions: int = 0  # after which it ends early
    paces: dict[int, Pace] = {}  # of nodes that differ from `pace`
    links: dict[int, Link] = {}
    cache_bytes: int = 0  # each node's `storage.cache`; 0: the default
    knows_workers: bool = True  # the learners start with a good reputation for every node
    polls_rarely: bool = False  # idle loops wake up less often, so that hours are affordable
    lets_rest: bool = True  # Without it, all volunteers of a public swarm stay on duty, as under a leader before 0.9.0.
    has_owner: bool = True  # node 0 owns a swarm among friends, and the others have its invite
    shrinks_limits: bool = False  # see `long_run_limits.py`
    collapses: tuple[int, ...] = ()  # These steps break the model; see `scores.Collapsing`.
    last_night: Night | None = None  # The fault search plays this once the swarm has healed.
    last_rollback: Rollback | None = None  # It plays this after that.

    @property
    def is_invite_only(self) -> bool:
        """A swarm with a founder is public, and has no owner."""
        return self.has_owner and not self.num_learners

    @property
    def first_nodes(self) -> tuple[int, ...]:
        """Nodes that are there at the start."""
        late = {event.node for event in self.events if isinstance(event, Join)}
        return tuple(node for node in range(self.num_nodes) if node not in late)

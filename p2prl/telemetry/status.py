"""Records of the control API: what a node tells the page, the command line and the demo about itself.

Invariants: every field has a default, unknown fields are ignored and no field is renamed within a schema number, so that
different releases understand each other. Peers' text is not escaped. Times are RFC 3339 UTC unless a comment says unix.
"""

import math
from collections.abc import Mapping
from datetime import UTC, datetime

import msgspec

from p2prl.step_records import LearnerRow
from p2prl.telemetry.report import Finding

SCHEMA = 1


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """Base of these records."""


class NodeStatus(Record, frozen=True, kw_only=True):
    peer_id: str = ""
    name: str = ""
    role: str = "full"
    boot_id: str = ""  # random, new at each start
    started_at: str = ""
    command: str = "p2prl"  # as the owner types it for this node, with its --home
    accelerator_bytes: int = 0  # memory of its GPU; 0 without one


class RunRow(msgspec.Struct, frozen=True, kw_only=True):
    """A run of a home. Its scores are those that rank its versions, and `measure` says what they are."""

    name: str
    id: str
    step: int = 0  # of the newest version
    is_finished: bool = False
    measure: str = ""
    best_step: int | None = None
    best_score: float | None = None
    last_step: int | None = None  # the newest version that has a score
    last_score: float | None = None
    settings: dict[str, str] = {}  # those in which the home's runs differ
    curve: dict[str, list[float | None]] = {}  # a sample of its rewards, at the steps "t"
    problem: str = ""  # why its versions can't be read
    findings: tuple[Finding, ...] = ()


class Change(Record, frozen=True, kw_only=True):
    """A recipe change during the run."""

    step: int = 0  # of the version that it starts from
    recipe: str = ""
    swarm: str = ""
    settings: tuple[str, ...] = ()  # that differ from its parent's, in words


class SwarmStatus(Record, frozen=True, kw_only=True):
    id: str = ""
    run: str = ""  # Commands take this id, which a successor keeps.
    recipe: str = ""
    policy_version: str = ""  # the newest, TERM.STEP.HASH8
    term: int = 0  # the election term, which rises with each new leader
    leader: str = ""  # peer id of the elected learner, which runs the optimiser
    role: str = "follower"  # of this node in this term; or "leader"
    peers_alive: int = 0
    peers_relayed: int = 0
    reachability: str = "unknown"  # of this node's port from outside: yes or no
    addresses: tuple[str, ...] = ()
    invite: str = ""  # without the secrets, which `p2prl invite` adds; empty until the node has an address
    start_step: int = 0  # of the version that this recipe starts from
    generation: int = 0  # how many recipes came before this one
    num_nodes: int = 0  # online, with this one; an estimate in a swarm too large for each node to know all others
    no_leader: str = ""  # for display, while no leader is online; `leader` may still name the last one
    invite_scope: str = ""  # from where the invite works, for display
    ipfs: str = "off"  # or undecided (off, and the owner was not asked), connecting, unreachable, announced


class MembersReport(Record, frozen=True, kw_only=True):
    owner: str = ""  # peer id; empty unless the swarm admits by invite only
    members: dict[str, str] = {}  # the others' names, by peer id
    removed: dict[str, str] = {}  # likewise, of those whom the owner has removed or not confirmed


class HelperRow(Record, frozen=True, kw_only=True):
    """A volunteer that computes gradients, or offers to. It chose its own name, and reports its own device."""

    peer_id: str = ""
    name: str = ""
    state: str = ""  # "offered", "accepted", "barred" after failed checks, or "revoked"
    is_offering: bool = False  # It was heard lately, and its offer stands.
    accelerator_bytes: int | None = None
    run_groups: int = 0


class HelpersReport(Record, frozen=True, kw_only=True):
    helpers: tuple[HelperRow, ...] = ()
    has_key: bool = False  # The founder's key is in this node's home.


class LoopStatus(Record, frozen=True, kw_only=True):
    ok: bool = True
    restarts: int = 0
    last_at: str | None = None
    error: str = ""


class StateStatus(Record, frozen=True, kw_only=True):
    now: str = "starting"  # or one of `metrics.STATES`
    reasons: tuple[str, ...] = ()  # codes
    why: str = ""  # why the node starts no new work, for display
    until: str | None = None
    loops: dict[str, LoopStatus] = {}
    is_idle: bool = False  # "working", but the swarm has needed nothing of it for a minute


class PolicyStatus(Record, frozen=True, kw_only=True):
    version: str = ""  # that this node generates with
    step: int = 0
    behind: int = 0  # steps to the swarm's newest version
    staleness_p50: float = 0.0  # in versions, of the last step's batch
    staleness_p95: float = 0.0


class RateStatus(Record, frozen=True, kw_only=True):
    """Means over the last minute."""

    rollout_tokens_per_s: float = 0.0
    up_bytes_per_s: float = 0.0
    down_bytes_per_s: float = 0.0
    up_cap_bytes_per_s: float | None = None  # None: no cap
    down_cap_bytes_per_s: float | None = None


class LagStatus(Record, frozen=True, kw_only=True):
    p50_s: float = 0.0  # how late the daemon's event loop ran in the last half minute
    p99_s: float = 0.0
    max_s: float = 0.0
    num_samples: int = 0


class GivenStatus(Record, frozen=True, kw_only=True):
    """This node's contribution, counted in rollout groups since its start or the last change of recipe."""

    groups: int = 0  # generated
    admitted: int = 0  # by learners
    trained: int = 0  # in a version
    refused: dict[str, int] = {}  # by reason
    waiting: int = 0  # neither trained on nor too old yet
    too_old: int = 0  # dropped as too stale before any step used them
    tokens: int = 0
    sent_bytes: int = 0
    share: float | None = None  # of the groups that the last steps trained on
    screened_out: int = 0  # left out of a batch in favour of more informative groups
    use: str = ""  # of its work: "used", "unused" (`health` says why) or "pending"; "": it generates nothing now
    carried_over: int = 0  # generated before this start, and still waiting then
    run_groups: int = 0  # of `training.counted_groups`, so over all starts and recipes
    achievement: str = ""  # how the model has changed since this node joined, for display
    share_steps: int = 0  # how many steps `share` covers
    checked: tuple[int, int] | None = None  # a new node's groups that have passed audits, and how many must
    helper: str = ""  # as `HelperRow.state`, if its owner offers to compute gradients in a public swarm
    rank: tuple[int, int] | None = None  # its place by `run_groups`, and the number of nodes that have any
    active_s: float = 0.0  # that it has been on and not paused, over all starts and recipes of this run
    today_bytes: int = 0  # sent and received


class WarmStartProgress(Record, frozen=True, kw_only=True):
    """The supervised steps of a warm start. Only the leader knows them, so `num_steps` is 0 on other nodes."""

    step: int = 0
    num_steps: int = 0
    loss: float | None = None  # the cross-entropy of a token in the last steps
    time_left_s: float | None = None


class TrainingStatus(Record, frozen=True, kw_only=True):
    step: int = 0
    next_s: float | None = None  # time that this node has spent on the step in progress
    reward_mean: float | None = None  # of the last step
    reward_first: float | None = None  # of the oldest completions
    reward_last: float | None = None  # averaged over the last steps
    eval_reward: float | None = None
    eval_error: float | None = None  # standard error of eval_reward
    eval_version: str = ""
    eval_nodes: int = 0  # that measured it
    eval_spread: float = 0.0  # between the highest and the lowest reward that they found
    eval_base: float | None = None  # eval_reward before any training
    eval_sets: dict[str, tuple[float | None, float | None]] = {}  # rewards on the recipe's sets: now, before training
    reward_functions: dict[str, float | None] = {}  # the mean of each in the last step, in a swarm with reward code
    num_groups: int = 0
    buffered: int = 0  # accepted groups that wait for a step
    refused: dict[str, int] = {}  # groups of all workers that this node refused, by reason
    last: dict[str, float] = {}  # metrics of the last step
    learners: dict[str, LearnerRow] = {}  # by peer
    counted_groups: int = 0  # trained in the versions of the whole run that this node has followed
    bottleneck: str = ""  # what limits the run's speed: generation, training, scoring or network; "": not known
    advice: str = ""  # what would speed it up, for display
    eval_unscored: float = 0.0  # the share of completions that got no reward, and that eval_reward leaves out
    eval_functions: dict[str, tuple[float | None, float | None]] = {}  # each one's held-out mean: now, before training
    eval_pending: int | None = None  # the version whose score is expected next
    best_step: int | None = None  # the best trained version that this node knows of, also under earlier recipes
    best_score: float | None = None
    best_measure: str = ""  # what best_score is, for display
    last_version: int = 0  # at which the run ends; 0: it has no end
    step_s: float | None = None  # between recent versions; None while nobody leads
    time_left_s: float | None = None  # until last_version, at that pace
    speed_up: float | None = None  # the recent groups with a gradient over what the leader estimates for itself alone
    step_speed_up: float | None = None  # the same in steps instead of groups; lower where a step has more of them
    expected_last_version: int = 0  # below last_version where grown batches use up the run's rows sooner
    own_work: str = ""  # as `PeerRow.work`, of this node
    warm_start: WarmStartProgress | None = None  # while the next version is a warm start
    warm_start_step: int = 0  # the version that demonstrations make; 0: the recipe has none
    eval_warm_start: float | None = None  # eval_reward of that version, from which reinforcement learning starts


class TrafficStatus(Record, frozen=True, kw_only=True):
    sent: dict[str, int] = {}  # bytes since the start by kind: announce, group, weights, control
    received: dict[str, int] = {}


class TermChange(Record, frozen=True, kw_only=True):
    term: int = 0
    at: float = 0.0  # unix seconds of the first verified version of this term


class FailoverStatus(Record, frozen=True, kw_only=True):
    term_changed_at: tuple[TermChange, ...] = ()


class FetchStatus(Record, frozen=True, kw_only=True):
    """A download of weights in progress: `num_bytes` out of `of_bytes`. `kind` is as in `WayRow`."""

    version: str = ""
    kind: str = ""
    num_bytes: int = 0  # verified
    of_bytes: int = 0
    bytes_per_s: float = 0.0
    num_peers: int = 0  # that are sending it


class HealthItem(Record, frozen=True, kw_only=True):
    code: str = ""
    level: str = "warning"  # or "error"
    message: str = ""
    fix: str = ""
    since: str = ""


class Status(Record, frozen=True, kw_only=True):
    schema: int = SCHEMA
    version: str = ""
    node: NodeStatus = NodeStatus()
    swarm: SwarmStatus = SwarmStatus()
    state: StateStatus = StateStatus()
    policy: PolicyStatus = PolicyStatus()
    rates: RateStatus = RateStatus()
    lag: LagStatus = LagStatus()
    given: GivenStatus = GivenStatus()
    training: TrainingStatus = TrainingStatus()
    traffic: TrafficStatus = TrafficStatus()
    failover: FailoverStatus = FailoverStatus()
    fetches: tuple[FetchStatus, ...] = ()
    health: tuple[HealthItem, ...] = ()  # current problems

    @property
    def is_resting(self) -> bool:
        """Whether the node is paused because its public swarm has enough workers."""
        return self.state.now == "paused" and "not_needed" in self.state.reasons

    @property
    def ready(self) -> bool:
        return self.state.now in ("working", "paused")


class PeerRow(Record, frozen=True, kw_only=True):
    """One peer as this node sees it. The peer itself chose `name`, `software`, `version`, its device and its speed."""

    peer_id: str = ""
    name: str = ""
    role: str = ""
    path: str = "direct"  # or "relay"; "none" without a connection
    rtt_s: float | None = None
    version: str = ""
    step: int = 0
    leader: bool = False
    groups: int = 0  # of this peer that were admitted here since the start
    refused: int = 0
    faults: int = 0  # that an honest node doesn't make
    trust: float = 0.0  # 0 to 1; a stranger starts at 0.8
    quarantined: bool = False  # shut out for some hours, since its trust is too low
    sent_bytes: int = 0
    received_bytes: int = 0
    software: str = ""
    seen_s: float = 0.0  # since it was last heard from
    behind: int | None = None  # steps by which its version trailed the newest, when it last reported
    share: float | None = None  # of the groups that the last steps trained on
    our_share: float | None = None  # this node's, of the same steps, so that a table's shares add up
    presence: str = "online"  # "left" with a goodbye, "silent" when called, or "unknown": not heard lately
    was_heard: bool = True  # False: known only from the directory, so `seen_s` says nothing
    accelerator_bytes: int | None = None  # memory of its GPU; 0 without one
    tokens_per_s: int | None = None  # generated in the last minute
    run_groups: int = 0  # of `training.counted_groups`
    run_share: float | None = None
    our_run_share: float | None = None  # as `our_share`
    work: str = ""  # that the last versions have from it: "rollouts", "gradients" or "rollouts and gradients"
    checked: tuple[int, int] | None = None  # as in `GivenStatus`
    is_unneeded: bool = False  # It rests because the swarm has enough workers, and not by its owner's wish.
    is_helper: bool = False  # The founder of a public swarm has accepted it.
    is_removed: bool = False  # by the owner of a swarm among friends

    @property
    def is_absent(self) -> bool:
        return self.presence in ("left", "silent")


class BeforeAndAfter(Record, frozen=True, kw_only=True):
    """Of `num_prompts` held-out prompts, the most improved since this node joined, with its worst completions."""

    prompt: str = ""
    before: str = ""
    before_step: int = 0
    before_reward: float = 0.0
    after: str = ""
    after_step: int = 0
    after_reward: float = 0.0
    num_prompts: int = 0


class GpuUsage(Record, frozen=True, kw_only=True):
    """The use of one GPU by all programs together."""

    name: str = ""
    busy_share: float | None = None
    memory_bytes: int | None = None
    total_memory_bytes: int | None = None
    watts: float | None = None


class Usage(Record, frozen=True, kw_only=True):
    """What the daemon and its child processes take of the machine."""

    cpu_share: float = 0.0  # of all processors
    num_cpus: int = 0
    memory_bytes: int = 0  # resident
    total_memory_bytes: int = 0
    gpus: tuple[GpuUsage, ...] = ()


class StepRow(Record, frozen=True, kw_only=True):
    step: int = 0
    version: str = ""
    term: int = 0
    learner: str = ""
    reward_mean: float | None = None
    num_groups: int = 0
    at: float = 0.0  # unix seconds
    wall_s: float = 0.0
    metrics: dict[str, float] = {}
    learners: dict[str, int] = {}  # groups by the peer that computed their gradient


class WayRow(Record, frozen=True, kw_only=True):
    """One downloadable form of a version."""

    kind: str = ""  # "anchor", a whole model, or "delta" from the version of step `base_step`
    base_step: int | None = None
    num_bytes: int = 0
    held: bool = False  # its file is here


class VersionRow(Record, frozen=True, kw_only=True):
    step: int = 0
    version: str = ""
    published_at: float = 0.0  # unix seconds by the learner's clock
    ways: tuple[WayRow, ...] = ()
    state_bytes: int = 0  # size of its full weights here; 0 if they are absent
    held_bytes: int = 0  # on this disk
    kept: str = ""  # why its files are retained
    reward: float | None = None  # on held-out prompts, if it was evaluated
    holders: tuple[str, ...] = ()  # peers whose newest version it is


class AwaitedRow(Record, frozen=True, kw_only=True):
    """A version that will replace this node's current one, and the progress of its cheapest download."""

    version: str = ""
    num_files: int = 0
    whole_files: int = 0  # completely downloaded
    num_bytes: int = 0
    here_bytes: int = 0  # downloaded so far


class WeightsReport(Record, frozen=True, kw_only=True):
    schema: int = SCHEMA
    head: str = ""  # this node's newest version
    best: tuple[str, float] | None = None  # of the trained versions kept here, with its held-out reward
    full_bytes: int = 0  # of the base model's weights
    held_bytes: int = 0
    budget_bytes: int = 0
    home_bytes: int = 0  # of all files that count towards `budget_bytes`
    newest: int = 0  # peers that have our head or a later version
    num_peers: int = 0
    awaited: AwaitedRow | None = None
    versions: tuple[VersionRow, ...] = ()  # the newest first


class Check(Record, frozen=True, kw_only=True):
    level: str = "ok"  # or "warn" or "fail"
    name: str = ""
    message: str = ""
    fix: str = ""


class DoctorReport(Record, frozen=True, kw_only=True):
    schema: int = SCHEMA
    checks: tuple[Check, ...] = ()

    @property
    def worst(self) -> str:
        return max((check.level for check in self.checks), key=("ok", "warn", "fail").index, default="ok")


class SwarmRow(msgspec.Struct, frozen=True, kw_only=True):
    """A public swarm that this node could join."""

    name: str
    task: str
    state: str = ""  # of a swarm that a search has asked: its members and progress, for display


class LimitRow(Record, frozen=True, kw_only=True):
    """One of the user's limits: `value` is "" where there is none."""

    name: str = ""
    value: str = ""
    text: str = ""
    example: str = ""
    note: str = ""  # how the value was parsed, or which sensor this machine lacks


class LimitsReport(Record, frozen=True, kw_only=True):
    schema: int = SCHEMA
    limits: tuple[LimitRow, ...] = ()
    rests: str = ""  # why the limits pause the node; "" if they don't
    until: str | None = None


class ConfigValue(Record, frozen=True, kw_only=True):
    key: str = ""
    value: str | int | float | bool | list[str] | None = None
    origin: str = "default"


def role_name(node: PeerRow) -> str:
    """Name a node's role for people. `web/static/peers.js` has the same words."""
    if node.role == "resting":
        return "resting" if node.is_unneeded else "paused"
    if node.leader:
        return "leader"
    if node.is_helper:
        return "helper"
    return "worker" if node.role in ("full", "rollout") else node.role


def rfc3339(unix: float) -> str:
    """Unix seconds as RFC 3339 UTC with milliseconds."""
    return datetime.fromtimestamp(unix, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def finite(metrics: Mapping[str, float]) -> dict[str, float]:
    """Drop NaN and infinity, which JSON cannot hold: a learner that diverged or lies must not break the status."""
    return {name: value for name, value in metrics.items() if math.isfinite(value)}


def encode(value: object) -> bytes:
    """Encode a record, or a list or dict of them, as JSON. NaN and infinity become null."""
    return msgspec.json.encode(value)

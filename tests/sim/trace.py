"""Record the events of a simulated swarm, so that tests can check them and compare two runs.

Everything here is in virtual time and nothing depends on this process: the same seed gives the same digest.
"""

import msgspec
from blake3 import blake3

from p2prl.groups.outcomes import SCREENED_OUT
from p2prl.records import Hash, Manifest, Version
from p2prl.versions.chain.manifest import TrainedGroup


class HeadMove(msgspec.Struct, frozen=True):
    """`node` follows another version since `at`."""

    at: float
    node: int
    version: str
    term: int
    step: int
    num_groups: int


class LeaderMove(msgspec.Struct, frozen=True):
    """Since `at`, `node` believes that `leader` (-1: nobody) leads `term`."""

    at: float
    node: int
    term: int
    leader: int


class Step(msgspec.Struct, frozen=True):
    """A version that some node knows; `on_chain` when it lies on the chain that won."""

    version: str
    term: int
    step: int
    learner: int
    groups: tuple[str, ...]
    at: float
    age_mean: float
    age_max: float
    on_chain: bool
    shares: dict[int, int] = {}  # groups by the node that computed their gradient
    parts: tuple[tuple[int, bool], ...] = ()  # the node of each, and whether it was checked
    optimiser_steps: int = 0  # that its leader's optimiser has seen
    num_equal: int = 0  # groups whose rewards are all equal


class Fall(msgspec.Struct, frozen=True):
    """A node was killed or silenced. `waiting`: groups admitted there, in no manifest of its chain.

    `recovered_s`: until some other node held a version of a higher term; None: never, or the node did not lead.
    """

    at: float
    node: int
    led: bool
    term: int
    waiting: tuple[str, ...]
    recovered_s: float | None = None


class Fault(msgspec.Struct, frozen=True):
    """A loop of a node failed, or something was logged as an error."""

    at: float
    node: int
    event: str
    why: str


class End(msgspec.Struct, frozen=True):
    """How a node ended. `behind`: versions to the head of the chain that won, None when it is on another."""

    node: int
    alive: bool
    version: str
    behind: int | None
    waiting: tuple[str, ...]  # ids of its own groups that it still waits for


class Groups(msgspec.Struct, frozen=True):
    """Over all nodes and lives. `refused` by reason, as counted by those who refused."""

    made: int
    trained: int
    refused: dict[str, int]
    workers: dict[str, int]  # group id -> its worker, of every group made
    dropped: dict[str, str]  # group id -> why its worker gave it up


class Trace(msgspec.Struct, frozen=True):
    heads: tuple[HeadMove, ...]
    leaders: tuple[LeaderMove, ...]
    steps: tuple[Step, ...]
    falls: tuple[Fall, ...]
    faults: tuple[Fault, ...]
    ends: tuple[End, ...]
    groups: Groups
    sent_bytes: dict[str, int]
    warnings: dict[str, int]  # how often each was logged by any node, with a peer's fault's code
    num_messages: int
    digest: str

    @property
    def chain(self) -> tuple[Step, ...]:
        """The versions of the chain that won, in order."""
        return tuple(step for step in self.steps if step.on_chain)

    @property
    def trained(self) -> tuple[str, ...]:
        """The groups of that chain, in the order of training."""
        return tuple(group for step in self.chain for group in step.groups)

    @property
    def used(self) -> set[str]:
        """The groups that a step has trained on, or has left out in screening."""
        return {*self.trained, *(group for group, reason in self.groups.dropped.items() if reason == SCREENED_OUT)}

    @property
    def in_vain(self) -> float:
        """The share of all sampled groups that no step used and that no longer wait for one."""
        useful = {*self.used, *(group for end in self.ends for group in end.waiting)}
        return max(0, self.groups.made - len(useful)) / max(1, self.groups.made)

    def takeover_s(self, fall: Fall) -> float | None:
        """Return the seconds from a leader's fall to the next leader's first version, None if none came."""
        return min((step.at - fall.at for step in self.chain if step.term > fall.term), default=None)


class Made(msgspec.Struct, frozen=True):
    """A worker finished a group that it began under the version of `step`."""

    at: float
    node: int
    step: int
    swarm: Hash
    versions: tuple[Version, ...]
    prompt_index: int
    num_completions: int
    reward_mean: float


class GivenUp(msgspec.Struct, frozen=True):
    """A node refused or dropped a group, its own or another's."""

    at: float
    node: int
    group: Hash
    state: str
    reason: str
    head: Version  # the node's, at that moment
    knows_versions: bool  # that sampled the group
    has_weights: bool


class Published(msgspec.Struct, frozen=True):
    at: float
    node: int
    parent_id: Hash
    manifest: Manifest
    groups: tuple[TrainedGroup, ...]


class Switch(msgspec.Struct, frozen=True):
    """A node's head moved to another branch. Both lists have manifest ids, the newest first."""

    at: float
    node: int
    swarm: Hash
    lost: tuple[Hash, ...]
    gained: tuple[Hash, ...]


class Line(msgspec.Struct, frozen=True):
    """A line of a node's log."""

    at: float
    node: int
    level: str
    event: str
    values: dict[str, object]


class Recorder:
    """Gathers while the swarm runs."""

    def __init__(self) -> None:
        self.heads: list[HeadMove] = []
        self.leaders: list[LeaderMove] = []
        self.falls: list[Fall] = []
        self.faults: list[Fault] = []
        self.warnings: dict[str, int] = {}
        self.lines: list[Line] = []
        self.made: dict[Hash, Made] = {}
        self.given_up: list[GivenUp] = []
        self.published: dict[Hash, Published] = {}  # also versions that no node remembers
        self.switches: list[Switch] = []
        self.num_messages = 0
        self._digest = blake3()
        self._head_of: dict[int, str] = {}
        self._leader_of: dict[int, tuple[int, int]] = {}

    @property
    def lost(self) -> list[GivenUp]:
        """The groups that were given up, apart from those that screening has used."""
        return [each for each in self.given_up if each.reason != SCREENED_OUT]

    def message(self, at: float, event: str, source: str, target: str, kind: str) -> None:
        """For `MemoryNetwork`: every message, call and loss."""
        self.num_messages += 1
        self._digest.update(f"{at:.6f} {event} {source} {target} {kind}\n".encode())

    def head(self, move: HeadMove) -> None:
        if self._head_of.get(move.node) == move.version:
            return
        self._head_of[move.node] = move.version
        self.heads.append(move)
        for index, fall in enumerate(self.falls):
            if fall.led and fall.recovered_s is None and fall.node != move.node and move.term > fall.term:
                self.falls[index] = msgspec.structs.replace(fall, recovered_s=move.at - fall.at)

    def adopted(self, at: float, node: int, swarm: Hash, old_head: Hash, new_head: Hash) -> None:
        if new_head in self.published and self.published[new_head].parent_id == old_head:
            return
        old, new = self.ancestry(old_head), self.ancestry(new_head)
        if lost := tuple(name for name in old if name not in new):
            self.switches.append(Switch(at, node, swarm, lost, tuple(name for name in new if name not in old)))

    def ancestry(self, head: Hash) -> dict[Hash, Published]:
        """Return a version and its ancestors, the newest first."""
        found = {}
        while head in self.published:
            found[head] = self.published[head]
            head = found[head].parent_id
        return found

    def leader(self, move: LeaderMove) -> None:
        if self._leader_of.get(move.node) != (move.term, move.leader):
            self._leader_of[move.node] = (move.term, move.leader)
            self.leaders.append(move)

    def warned(self, what: str) -> None:
        self.warnings[what] = self.warnings.get(what, 0) + 1

    def gone(self, node: int) -> None:
        """Forget the node's last sample, as its next life starts again."""
        self._head_of.pop(node, None)
        self._leader_of.pop(node, None)

    def digest(self, rest: object) -> str:
        """Return a hash of every message and of the final state of the nodes."""
        self._digest.update(msgspec.msgpack.encode(rest))
        return self._digest.hexdigest()

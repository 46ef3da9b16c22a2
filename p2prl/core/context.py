"""The context that all parts of a node share: identity, clock, transport, log, configuration, recipe and roster.

`make_context` builds it for the daemon, the simulator and the tests alike. Groups, versions, leadership and peers keep
their mutable state in separate objects.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from p2prl.config import NodeConfig
from p2prl.core.fitness import Fitness
from p2prl.core.gate import LINEAGE, Gate
from p2prl.core.helper_list import Helpers
from p2prl.core.lineage import Lineage
from p2prl.core.members import Members
from p2prl.core.pause import Pause
from p2prl.core.roster import Rosters
from p2prl.errors import ConfigError
from p2prl.founder_code.consent import may_score
from p2prl.network.metered_transport import MeteredTransport
from p2prl.network.transport import Transport
from p2prl.recipe import Recipe
from p2prl.records import Wire
from p2prl.runtime import codec
from p2prl.runtime.clock import Clock
from p2prl.runtime.database import Database
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.runtime.program import as_typed
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.measures import Measures
from p2prl.telemetry.metrics import Metrics
from p2prl.telemetry.node_log import NodeLog, Write, write_line
from p2prl.trust.store import Trust


@dataclass(frozen=True)
class NodeContext:
    """`home` gives the paths of this node's files for the recipe's swarm."""

    identity: Identity
    clock: Clock
    transport: MeteredTransport
    log: NodeLog
    config: NodeConfig
    recipe: Recipe
    rosters: Rosters  # which peers may train: the roster is a list signed by the swarm's founder
    helpers: Helpers  # which volunteers may compute gradients, by another list of the founder
    trust: Trust  # each worker's standing, on which the transport's limits depend
    lineage: Lineage  # the recipes that this run has had
    home: Home
    pause: Pause
    fitness: Fitness  # whether this machine can do a learner's duties
    measures: Measures  # updates the Prometheus metrics
    may_score: bool = True  # false where the recipe has reward code that the owner has not agreed to run
    members: Members | None = None  # of a swarm that admits by invite only

    @property
    def me(self) -> str:
        return self.identity.peer_id

    @property
    def swarm(self) -> bytes:
        return self.recipe.swarm_id

    @property
    def name(self) -> str:
        return self.config.node.name or self.identity.name

    @property
    def offers_to_learn(self) -> bool:
        """Whether this node is able and willing to be a learner. The founder's roster may authorise it at any time."""
        # `lead`: the owner lets it run the optimiser.
        is_willing = self._has_learner and self.config.learner.lead and self.may_score
        return is_willing and self.recipe.may_learn(self.me)

    @property
    def offers_to_help(self) -> bool:
        """Whether this node can join a committee: the learners that share the gradient computation of a step."""
        return self._has_learner and self.recipe.learner.committee > 1

    @property
    def offers_gradients(self) -> bool:
        """Whether this volunteer of a public swarm can be a helper, and its owner has agreed to that."""
        return bool(self.rosters.founder) and self.offers_to_help and self.pause.limits.helper == "yes"

    @property
    def agrees_to_help(self) -> bool:
        """Whether this node computes gradients if the leader appoints it."""
        needs_no_offer = self.rosters.may_learn(self.me) or self.recipe.learner.members == "any"
        return self.offers_gradients or (self.offers_to_help and needs_no_offer)

    @property
    def _has_learner(self) -> bool:
        return self.config.node.role in ("full", "learner")

    @property
    def can_learn(self) -> bool:
        """Whether this node offers to be a learner and is currently authorised to."""
        return self.offers_to_learn and self.rosters.may_learn(self.me)

    @property
    def generates(self) -> bool:
        return self.config.node.role in ("full", "rollout") and not self.recipe.is_outdated

    def founder_key(self) -> Identity | None:
        """Return the key of this swarm's founder, unless it is kept elsewhere."""
        try:
            key = Identity.load(self.home.founder)
        except ConfigError:
            return None
        return key if key.peer_id == self.rosters.founder else None

    def shuts_out(self, peer: str) -> bool:
        """Whether the owner has shut this peer out, so that nothing which it has sent may be trained on."""
        return self.members is not None and peer != self.me and self.members.shuts_out(peer)

    def now(self) -> float:
        """Monotonic seconds, for timeouts and pauses."""
        return self.clock.monotonic()

    def unix(self) -> float:
        """Unix seconds, for timestamps that are stored or sent."""
        return self.clock.unix()

    def sign_record(self, record: Wire) -> bytes:
        return codec.sign_record(record, self.identity, self.swarm)


def make_log(
    home: Home, recipe: Recipe, clock: Clock, events: EventBuffer | None = None, write: Write = write_line
) -> NodeLog:
    return NodeLog(
        clock, events or EventBuffer(), write, partial(as_typed, home_options=home.options, run=recipe.run_id)
    )


def make_context(
    home: Home,
    config: NodeConfig,
    recipe: Recipe,
    identity: Identity,
    clock: Clock,
    database: Database,
    make_transport: Callable[[NodeLog, Pause], Transport],
    *,
    events: EventBuffer | None = None,
    metrics: Metrics | None = None,
    write: Write = write_line,
    cpu: Callable[[], float] = lambda: 0.0,
) -> NodeContext:
    """Build the context. `write` outputs a log line, and `cpu` returns the CPU seconds used so far."""
    log = make_log(home, recipe, clock, events, write)
    pause = Pause(log, clock, home.limits_file)
    inner = make_transport(log, pause)
    home = home.of(recipe.swarm_id)
    members = Members(home, recipe.root_id) if recipe.invite_only else None
    rosters = Rosters(recipe, home.roster, clock, members)
    helpers = Helpers(recipe, home)
    trust = Trust(
        identity,
        recipe,
        clock,
        log,
        database,
        may_learn=rosters.may_learn,
        is_helper=helpers.is_trusted,
        network_of=inner.network,
    )
    transport = MeteredTransport(
        Gate(inner, members) if members else inner,
        clock,
        is_new=lambda peer: trust.standing(peer).is_new,
        limit_key=trust.limit_key,
        on_fault=lambda peer, error: log.blame(error, peer),
        up=config.swarm.up or None,
        down=config.swarm.down or None,
        cpu=cpu,
        may_stream=lambda method: method == LINEAGE or not pause.refuses_streams,  # Members must learn of a successor.
    )
    return NodeContext(
        identity=identity,
        clock=clock,
        transport=transport,
        log=log,
        config=config,
        recipe=recipe,
        rosters=rosters,
        helpers=helpers,
        trust=trust,
        lineage=Lineage(recipe, home),
        home=home,
        pause=pause,
        fitness=Fitness(clock),
        measures=Measures(metrics or Metrics()),
        may_score=may_score(recipe, home),
        members=members,
    )

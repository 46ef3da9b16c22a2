"""The owner of all that this node knows for or against a worker. It saves reputations and counts of trained groups."""

from collections.abc import Callable, Sequence

from p2prl.network.addresses import LAN
from p2prl.recipe import Recipe
from p2prl.records import Verdict
from p2prl.runtime.clock import Clock
from p2prl.runtime.database import Database, swarm_key
from p2prl.runtime.identity import Identity
from p2prl.telemetry.node_log import NodeLog
from p2prl.trust import reputation
from p2prl.trust.audits import Audits
from p2prl.trust.counter_check import CounterCheck
from p2prl.trust.judges import Judges
from p2prl.trust.logprob_check import LogprobCheck
from p2prl.trust.reputation import Reputation, Reputations, TrainedKeys, VerdictCounts
from p2prl.trust.reward_evidence import RewardEvidence

NEW_GROUPS = 10  # good rollout groups after which a key counts as proven instead of new


class Trust:
    """`may_learn` and `is_helper` tell whom the founder names, and `network_of` gives a peer's IP network."""

    def __init__(
        self,
        identity: Identity,
        recipe: Recipe,
        clock: Clock,
        log: NodeLog,
        database: Database,
        *,
        may_learn: Callable[[str], bool],
        is_helper: Callable[[str], bool],
        network_of: Callable[[str], str],
    ) -> None:
        self._me = identity.peer_id
        self._recipe = recipe
        self._clock = clock
        self._log = log
        self._database = database
        self._may_learn = may_learn
        self._is_helper = is_helper
        self._network_of = network_of
        self._trained_key = swarm_key("trained_keys", recipe.root_id)
        saved = database.run("SELECT value FROM marks WHERE name = ?", (self._trained_key,))
        self._trained = TrainedKeys(NEW_GROUPS, saved[0][0] if saved else b"")
        rows = database.run("SELECT peer, good, bad, at FROM standings")
        self._reputations = Reputations({peer: Reputation(*rest) for peer, *rest in rows})
        self.audits = Audits(identity.sign(b"p2prl audits 1\0" + recipe.swarm_id))
        self.logprobs = LogprobCheck()
        self.judges = Judges()
        self.rewards = RewardEvidence(recipe)
        self.counters = CounterCheck()

    def standing(self, peer: str) -> Standing:
        return Standing(self, peer)

    def limit_key(self, peer: str) -> str:
        """Return the key of the peer's rate limits. New peers of one IP network share theirs."""
        network = self._network_of(peer)
        return network if network not in ("", LAN) and self.standing(peer).is_new else peer

    def record_verdict(self, peer: str, verdict: Verdict) -> None:
        """Count a verdict of this node on a group of `peer`."""
        if peer != self._me and self._reputations.record_verdict(peer, verdict, self._clock.unix()):
            self._log.warning(
                "peer in quarantine: its groups are refused for a few hours", peer=peer, why=verdict.reason
            )

    def trained(self, workers: Sequence[bytes], step: int, back_to: int | None = None) -> None:
        """Count the groups of new versions up to `step`, from the short hash of each one's worker. Raises StoreError.

        After a rollback to the step `back_to`, `workers` are those of the whole chain. Keys that were not proven by then
        are counted anew, since the revoked learner may have credited any.
        """
        start = self._recipe.parent.generation << 32  # a successor may repeat its parent's steps
        if back_to is not None:
            self._trained.keep_proven_by(start + back_to)
        if self._recipe.learner.founder and (self._trained.add(workers, start + step) or back_to is not None):
            self._database.run(
                "INSERT OR REPLACE INTO marks VALUES (?, ?)", (self._trained_key, self._trained.to_bytes())
            )

    def is_audited_in_full(self, peer: str) -> bool:
        """Whether a key has had so few groups trained on that each is still audited, as a helper's are too."""
        is_audited = bool(self._recipe.learner.founder) and self._recipe.sampling.is_verifiable
        return is_audited and self._trained.count(peer) < NEW_GROUPS

    def num_checked(self, peer: str) -> int | None:
        """Return how many of its NEW_GROUPS a key has had audited and trained on, or None if it is not on that probation.

        Every node counts this from the manifests, also for its own key.
        """
        is_exempt = self._may_learn(peer) or self._is_helper(peer)
        return self._trained.count(peer) if self.is_audited_in_full(peer) and not is_exempt else None

    def save_reputations(self) -> None:
        """Save the reputations that changed. Raises StoreError."""
        if rows := [(peer, each.good, each.bad, each.at) for peer, each in self._reputations.take_changed().items()]:
            self._database.run_each("INSERT OR REPLACE INTO standings VALUES (?, ?, ?, ?)", rows)


class Standing:
    """A view of one worker. Each property is computed when it is read, since every request of a peer asks for one."""

    __slots__ = ("_peer", "_trust")

    def __init__(self, trust: Trust, peer: str) -> None:
        self._trust = trust
        self._peer = peer

    @property
    def is_stranger(self) -> bool:
        """Another node of a public swarm that is not one of its learners."""
        trust = self._trust
        return bool(trust._recipe.learner.founder) and self._peer != trust._me and not trust._may_learn(self._peer)

    @property
    def is_quarantined(self) -> bool:
        """All of its groups are refused for now."""
        trust = self._trust
        return self._peer != trust._me and reputation.quarantined(
            trust._reputations.of(self._peer), trust._clock.unix()
        )

    @property
    def is_new(self) -> bool:
        """A stranger in quarantine, or one with few good groups that is no helper. New keys share the network's limits.

        With verifiable sampling, admission earns nothing: it accepts forged completions too, which only audits find.
        """
        if not self.is_stranger:
            return False
        trust = self._trust
        num_good: float = NEW_GROUPS if trust._is_helper(self._peer) else trust._trained.count(self._peer)
        if not trust._recipe.sampling.is_verifiable:
            num_good = max(num_good, trust._reputations.num_good(self._peer, trust._clock.unix()))
        return num_good < NEW_GROUPS or self.is_quarantined

    @property
    def is_suspect(self) -> bool:
        """It has failed an audit, or cherry-picks its prompts."""
        return self._trust.audits.is_flagged(self._peer) or self._trust.counters.is_cherry_picking(self._peer)

    @property
    def progress(self) -> int:
        """The checked groups by which a new key goes before others. A suspect's don't count."""
        return 0 if self.is_suspect else self._trust.num_checked(self._peer) or 0

    @property
    def is_restricted(self) -> bool:
        """A new key, or a stranger that failed an audit or cherry-picks. These share one part of batches and scoring."""
        return self.is_new or (self.is_suspect and self.is_stranger)

    @property
    def score(self) -> float:
        """The expected share of good groups."""
        return reputation.score(self._trust._reputations.of(self._peer), self._trust._clock.unix())

    @property
    def verdicts(self) -> VerdictCounts:
        return self._trust._reputations.counts(self._peer)

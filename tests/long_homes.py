"""Write the homes that friends have after a long run of the built-in model with release 0.7.0, without training it."""

import random
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path

from p2prl import recipe as recipes
from p2prl.core.members import Members
from p2prl.core.runs import remember_run
from p2prl.evaluation.best import keep_if_best
from p2prl.evaluation.results import Score, score_metrics
from p2prl.models import builtin
from p2prl.models.state import state_hash
from p2prl.records import Manifest, Version, Vote
from p2prl.runtime import codec
from p2prl.runtime.database import Database
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.telemetry.figures import STEP_METRICS
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.contents import content_of
from p2prl.versions.chain.table import Journal, ManifestTable, Row
from p2prl.versions.store import is_milestone
from p2prl.versions.sync.follower import MAX_WHOLE
from p2prl.versions.transfer.partial import content_path

# A score is repeated unchanged by the versions that follow it, so none of its metrics may be drawn for each step.
OF_A_STEP = [name for name in STEP_METRICS.values() if not name.startswith("eval_")]
METRICS = [*OF_A_STEP, *(f"further_metric_{number}" for number in range(60 - len(OF_A_STEP)))]
NUM_GROUPS = 8
SCORE_EVERY = 20
STEP_S = 7.0
PEAK_SCORE = 0.99


def write_homes(file: Path, heads: Mapping[Path, int], peak: int) -> None:
    """`heads` has the newest step of each home. The first is the owner's, and the last has trained all versions.

    Only the heads have weights, and the best version at the step `peak`, in the homes that have reached it.
    """
    recipe = recipes.load(file)
    homes = {Home.locate(folder).of(recipe.swarm_id): step for folder, step in heads.items()}
    keys = []
    for home in homes:
        home.create()
        keys.append(Identity.create(home.identity))
        remember_run(home, recipe, file.read_text())
    owner, *friends = (Members(home, recipe.root_id) for home in homes)
    owner.found(keys[0], time.time(), b"")
    for friend in friends:
        friend.accept(owner.ticket)
    weights = {}
    for home, step in homes.items():
        weights[step] = _write_weights(home, step)
        if peak <= step:
            weights[peak] = _write_weights(home, peak)
            keep_if_best(home.states, Version(1, peak, state_hash(weights[peak])), weights[peak], PEAK_SCORE)
    rows = list(_signed_chain(recipe, keys, weights, peak))
    for home, step in homes.items():
        _store(home, recipe.swarm_id, rows[:step])


def _write_weights(home: Home, step: int) -> Path:
    data = bytearray(builtin.WEIGHTS.read_bytes())
    for bit in range(step.bit_length()):  # The lowest bits of the last weights tell the versions apart.
        data[-2 - 2 * bit] ^= step >> bit & 1
    staged = home.state / "staged"
    staged.write_bytes(data)
    path = content_path(home.states, state_hash(staged))
    path.parent.mkdir(parents=True, exist_ok=True)
    return staged.rename(path)


def _signed_chain(recipe, keys: list[Identity], weights: Mapping[int, Path], peak: int) -> Iterator[Row]:
    source = random.Random(0)
    swarm = recipe.swarm_id
    leader = keys[-1].peer_id
    vote = codec.sign_record(Vote(1, leader, leader, (leader,)), keys[-1], swarm)
    workers = tuple(short_peer_hash(keys[number % len(keys)].peer_id) for number in range(NUM_GROUPS))
    deleted = content_of(builtin.WEIGHTS, "anchor", None)
    last = max(weights)
    parent = recipe.start
    parent_id = codec.ZERO_HASH
    for step in range(1, last + 1):
        scored = (step - 1) // SCORE_EVERY * SCORE_EVERY
        score = Score(PEAK_SCORE if scored == peak else 0.1 + 0.5 * scored / last, 0.01)
        path = weights.get(step)
        manifest = Manifest(
            version=Version(1, step, state_hash(path) if path else source.randbytes(32)),
            parent=parent,
            parent_id=parent_id,
            learner=leader,
            contents=(content_of(path, "anchor", None) if path else deleted,),
            group_ids=tuple(source.randbytes(32) for _ in workers),
            group_rewards=tuple(source.random() for _ in workers),
            group_sizes=(8,) * NUM_GROUPS,
            num_groups=NUM_GROUPS * step,
            on_policy_ess=1.0,
            votes=(vote,) if step == 1 else (),
            metrics={name: source.random() / 100 for name in METRICS} | score_metrics(scored, score),
            published_at=time.time() - STEP_S * (last - step),
            workers=workers,
        )
        signed = codec.sign_record(manifest, keys[-1], swarm)
        parent = manifest.version
        parent_id = codec.signed_id(signed)
        yield Row(parent_id, signed, 1, step, b"")


def _store(home: Home, swarm: bytes, rows: list[Row]) -> None:
    def is_kept(row: Row) -> bool:
        return row.step >= len(rows) - MAX_WHOLE or is_milestone(row.step)

    Journal(home.own_manifests).write(row for row in rows if not is_kept(row))
    with closing(Database(home.database)) as database, database.transaction():
        table = ManifestTable(database, swarm)
        before = rows[0]
        for row in filter(is_kept, rows):
            table.save(row.id, row.signed, row.term, row.step, before.id if row.step > before.step + 1 else b"")
            before = row
        table.save_head(before.id)

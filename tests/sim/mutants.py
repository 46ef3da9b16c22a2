"""Planted bugs, which check the fault search itself: `bin/bench faults --mutants` fails unless it finds each one."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest import mock

from msgspec.structs import replace

from p2prl.core.fitness import Fitness
from p2prl.core.members import Members
from p2prl.evaluation.curves.curve_table import CurveTable, Source
from p2prl.evaluation.curves.curve_writer import CurveWriter
from p2prl.evaluation.loops.curve_exchange import CurveExchange
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.groups.admission_loop import AdmissionLoop
from p2prl.groups.reward_queue import ScoringLoop
from p2prl.groups.store import Groups
from p2prl.groups.table import GroupTable
from p2prl.groups.verdicts import Verdicts
from p2prl.leadership.heirs import Heirs
from p2prl.learner.batch import BatchBuilder
from p2prl.learner.suspects import Suspects
from p2prl.peers.loop import PeersLoop
from p2prl.telemetry.node_log import NodeLog
from p2prl.versions.store import Versions
from p2prl.versions.sync.attestation import ChainCheck
from p2prl.versions.weight_files import WeightStore
from tests.sim import best_versions, long_run_limits, scores
from tests.sim.fault_search import LIMIT_S, RETURNING, Result, check, with_speeds
from tests.sim.scenarios import (
    LEADER,
    BadJudge,
    Crash,
    Cut,
    Learning,
    Night,
    OwnFault,
    Pace,
    Remove,
    Rest,
    Rollback,
    Scenario,
    TakeTurns,
)

_LEARNING = Learning(groups_per_step=4, longest_wait_s=4.0, max_in_flight=4)
CALM = Scenario(3, LIMIT_S, 1, pace=Pace(step_s=2.0, generate_s=2.0), learning=_LEARNING, polls_rarely=True)
FORK = replace(CALM, events=(Cut(20.0, (2,), 60.0),))
SPLIT = replace(CALM, num_nodes=4, num_learners=1, events=(Cut(15.0, (2, 3), 31.0),))
OUTAGE = replace(
    CALM, num_learners=1, learning=replace(_LEARNING, scorers=(0,)), events=(BadJudge(20.0, 60.0, fails_one_in=1),)
)
CRASH = replace(CALM, pace=replace(CALM.pace, encode_s=1.8), events=(Crash(40.0, LEADER, 5.0), Crash(50.0, 2, 5.0)))
_TWO_LEARNERS = replace(CALM, num_learners=2, pace=Pace(step_s=5.0, generate_s=5.0))
BROKEN_JUDGE = replace(
    _TWO_LEARNERS, learning=replace(_LEARNING, scorers=(0, 1)), events=(OwnFault(30.0, LEADER, 330.0, "judge"),)
)
BROKEN_GRADER = replace(_TWO_LEARNERS, events=(OwnFault(30.0, LEADER, 20.0, "grader"),))
BROKEN_DRIVER = replace(_TWO_LEARNERS, num_learners=1, events=(OwnFault(30.0, LEADER, 90.0, "driver"),))
# Each must pass without a planted bug.
SCENARIOS = {"calm": CALM, "fork": FORK, "split": SPLIT, "outage": OUTAGE, "crash": CRASH}
SURPLUS = replace(
    CALM,
    pace=Pace(step_s=2.0, generate_s=0.1, group_s=0.05),
    learning=replace(_LEARNING, groups_per_step=2, group_size=4, is_dictated=True),
    events=(Crash(30.0, LEADER, 5.0),),
)
SCENARIOS |= {"surplus": SURPLUS}
SCENARIOS |= {"judge": BROKEN_JUDGE, "grader": BROKEN_GRADER, "driver": BROKEN_DRIVER}
UNEQUAL = with_speeds(replace(CALM, num_nodes=2, events=(Rest(30.0, 0, 20.0),)), (1.0, 0.2))
SCENARIOS |= {"unequal": UNEQUAL, "nan": replace(_TWO_LEARNERS, events=(OwnFault(30.0, LEADER, 330.0, "nan"),))}


_FRIENDS = replace(CALM, num_nodes=2)
SCENARIOS |= {"turns": replace(_FRIENDS, events=(TakeTurns(20.0, (1,), 60.0),))}
SCENARIOS |= {"removal": replace(_FRIENDS, events=(Remove(20.0, 1, 120.0), Crash(60.0, 0, 60.0)))}
_LONG = replace(
    CALM,
    shrinks_limits=True,
    learning=replace(_LEARNING, max_age=long_run_limits.MAX_AGE, eval_prompts=2, eval_every=4),
)
SCENARIOS |= {"night": replace(_LONG, num_learners=3, last_night=Night(0.0, (1, 2), long_run_limits.NIGHT_VERSIONS))}
SCENARIOS |= {"scored fork": replace(_LONG, events=FORK.events)}
_ROLLBACK = Rollback((1,), long_run_limits.NIGHT_VERSIONS, loses_deltas=True)
SCENARIOS |= {
    "rollback": replace(
        _LONG,
        num_nodes=2,
        learning=replace(_LONG.learning, surplus=1),
        pace=replace(_LONG.pace, memory_states=0),
        events=(Rest(40.0, 1, 1.0),),
        last_rollback=_ROLLBACK,
    )
}
_RECOVERING = replace(_LONG, collapses=(9,))
SCENARIOS |= {"collapse": replace(_RECOVERING, events=(Crash(40.0, LEADER, 30.0), Crash(110.0, LEADER, 10.0)))}


class Mutant(NamedTuple):
    """`bug` takes the place of a method, and gets that method as its first argument."""

    invariant: str  # that must break
    scenario: str
    owner: type
    method: str
    bug: Callable[..., Any]

    @contextlib.contextmanager
    def planted(self) -> Iterator[None]:
        original = getattr(self.owner, self.method)
        with mock.patch.object(self.owner, self.method, lambda *args: self.bug(original, *args)):
            yield

    def search(self) -> Result:
        with self.planted():
            return check(SCENARIOS[self.scenario])


def _remember_each_move(moved: Callable, groups: Groups, move: object) -> None:
    vars(groups).setdefault("_leak", []).append(move)
    moved(groups, move)


def _leave_a_task(moved: Callable, groups: Groups, move: object) -> None:
    asyncio.get_running_loop().create_task(asyncio.sleep(LIMIT_S))
    moved(groups, move)


def _refuse_half(reason: str, after_s: float = 0.0) -> Callable[..., None]:
    def refuse(admit: Callable, groups: Groups, group: Any, group_id: bytes, signed: bytes) -> None:
        admit(groups, group, group_id, signed)
        if group.counter % 2 and asyncio.get_running_loop().time() > after_s:
            groups.refuse(group_id, reason)

    return refuse


async def _give_up_at_once(score: Callable, loop: ScoringLoop, row: Any) -> object:
    scores = await score(loop, row)
    if scores and scores.is_unscored:
        loop._verdicts.refuse(row.worker, row.id, "unscored")
    return scores


def _blame_the_worker(record: Callable, verdicts: Verdicts, worker: str, verdict: Any) -> None:
    record(verdicts, worker, replace(verdict, admitted=False, reason="wrong_reward"))


def _convict_at_once(worked: Callable, suspects: Suspects, batch: Any) -> list[bytes]:
    worked(suspects, batch)
    return list(suspects._strikes)


def _forget_deltas(scan: Callable, files: WeightStore) -> None:
    scan(files)
    files._content_bytes.clear()


def _believe_unsure_scores(follow: Callable, table: CurveWriter, *chain: Any) -> None:
    follow(table, *chain)
    table._query("UPDATE curves SET score_source = ? WHERE score_source = ?", (Source.VERIFIED, Source.UNSURE))


_FALSE = "no group is given up for a false reason"
MUTANTS = {
    "a list grows with each version": Mutant("bounded tables", "calm", Groups, "_head_moved", _remember_each_move),
    "each version leaves a task": Mutant("bounded tables", "calm", Groups, "_head_moved", _leave_a_task),
    "half are refused as unknown_version": Mutant(_FALSE, "calm", Groups, "admit", _refuse_half("unknown_version")),
    "half are refused as weights_gone": Mutant(_FALSE, "calm", Groups, "admit", _refuse_half("weights_gone")),
    "half are refused as screened_out": Mutant(_FALSE, "calm", Groups, "admit", _refuse_half("screened_out")),
    "half are too_old after a fork": Mutant(_FALSE, "fork", Groups, "admit", _refuse_half("too_old", after_s=80.0)),
    "a judge's outage drops groups": Mutant(_FALSE, "outage", ScoringLoop, "_score", _give_up_at_once),
    "a notice is never cleared": Mutant("true status", "outage", NodeLog, "clear", lambda *_: False),
    "groups of a lost branch stay trained": Mutant(
        "no group is lost", "fork", GroupTable, "unmark_trained", lambda *_: None
    ),
    "honest workers are blamed": Mutant(
        "no honest peer is blamed", "calm", Verdicts, "record_verdict", _blame_the_worker
    ),
    "a failing grader is believed": Mutant(
        "no honest peer is blamed", "grader", AdmissionLoop, "_check_environment", lambda *_: asyncio.sleep(0)
    ),
    "the end of an outage convicts a group": Mutant(
        "no honest peer is blamed", "driver", Suspects, "worked", _convict_at_once
    ),
    "a broken leader stays": Mutant("one healthy learner makes versions", "judge", Fitness, "failed", lambda *_: None),
    "a leader without finite gradients stays": Mutant(
        "one healthy learner makes versions", "nan", Fitness, "failed", lambda *_: None
    ),
    "a slow leader stays": Mutant("the pace comes back", "unequal", Heirs, "choose", lambda *_: ""),
    "a restart does not find the deltas": Mutant("no version is lost", "crash", WeightStore, "scan", _forget_deltas),
    "a step reuses the groups of the one being published": Mutant(
        "no loop fails", "crash", BatchBuilder, "_unused", lambda _, batches: batches._groups.to_train()
    ),
    "a branch is dropped in silence": Mutant(
        "adopted versions stay, or their loss is reported", "turns", Versions, "_keep_dropped", lambda *_: None
    ),
    "a removal pins nothing": Mutant(
        "a removed node replaces nothing", "removal", Members, "unpinned", lambda *_: frozenset()
    ),
    "learners that were away deny the chain": Mutant(RETURNING, "night", ChainCheck, "_abstains", lambda *_: False),
    "versions are matched by their step": Mutant(
        scores.SCORED, "scored fork", CurveTable, "has", lambda _, table, version: bool(table.get(version.step).source)
    ),
    "scores from before an absence count": Mutant(
        best_versions.ANCESTOR, "rollback", CurveWriter, "follow", _believe_unsure_scores
    ),
    "gaps in the curves stay": Mutant(scores.WHOLE, "night", CurveExchange, "_fill", lambda *_: asyncio.sleep(0)),
    "a collapse goes on": Mutant(scores.UNDONE, "collapse", CollapseRecovery, "_suspicion", lambda *_: None),
    "later versions forget a recovery": Mutant(
        scores.UNDONE, "collapse", CollapseRecovery, "metrics", lambda real, it, made: real(it, made) if made else {}
    ),
    "lost peers are not searched for": Mutant(
        "one head", "split", PeersLoop, "search", lambda *_: asyncio.sleep(LIMIT_S)
    ),
}

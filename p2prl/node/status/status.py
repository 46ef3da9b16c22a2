"""Reads the state of a node for the page and the command line.

The leader is the elected learner, and a term is one leader's time in office. A peer's `held` is its head. A manifest lists
its version's weight files (`contents`).

Metrics, plots and the page are all made from these records.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import islice

import msgspec

from p2prl import __version__
from p2prl.allocation import bottleneck
from p2prl.core.pause import WHY
from p2prl.core.supervisor import Supervisor
from p2prl.errors import NotMember
from p2prl.evaluation.best import Best, find_best
from p2prl.evaluation.ranking import best_trained, score_name
from p2prl.evaluation.results import scores_by_step
from p2prl.leadership.store import NO_LEARNER, NONE_IS_ABLE
from p2prl.node.loops import Loops
from p2prl.node.notices import contribution
from p2prl.node.status.credit import Shares
from p2prl.node.status.helper_rows import own_state
from p2prl.node.status.peer_rows import probation_of
from p2prl.node.status.teamwork import Teamwork
from p2prl.node.stores import Stores
from p2prl.peers.meeting_loop import MeetingLoop
from p2prl.peers.reach import where_invite_works
from p2prl.planning.footprint import measured_pace
from p2prl.records import Version
from p2prl.runtime.accelerator import accelerator_bytes
from p2prl.step_records import FUNCTION_REWARD
from p2prl.telemetry import figures, status
from p2prl.telemetry.status import finite, rfc3339
from p2prl.versions.chain.credit import RECENT_VERSIONS, learner_rows
from p2prl.versions.chain.retention import RetentionRules
from p2prl.versions.disk_report import PendingDownload, VersionFiles, make_disk_report


def why_waiting(stores: Stores, code: str) -> str:
    """Say why a node generates no rollouts, and what it does instead; "" while it generates."""
    pause = stores.context.pause
    if pause.is_resting and (no_leader := why_no_leader(stores)):
        return no_leader
    if pause.current and code == pause.current.code:
        return pause.current.why
    if pause.reason or code not in WHY:
        return WHY.get(code, "")
    no_leader = why_no_leader(stores)
    if no_leader and stores.leadership.last_leader and code != "evaluating":  # the cause of any queue
        return no_leader
    instead = _other_activity(stores, code)
    if stores.leadership.leads and code not in ("finished", "catching_up"):
        return f"it has enough rollouts for now, so this node {instead}"
    return f"{WHY[code]}, so this node {instead}" if instead else WHY[code]


def _other_activity(stores: Stores, code: str) -> str:
    leadership = stores.leadership
    if code == "finished":
        return ""
    if code == "catching_up":
        return "waits"
    if code == "evaluating":
        return "evaluates a version"
    if leadership.leads:
        return "trains the model"
    me = stores.context.me
    has_work = "gradients" in _teamwork(stores).work_of(me)
    if leadership.is_in_committee(me) and has_work:
        return "helps to train the model"
    return "checks rollouts and stands by to train" if leadership.stands_by() else ""


def why_no_leader(stores: Stores) -> str:
    """Say that no leader is online, and what follows; "" if one is, or if none is expected yet."""
    leadership = stores.leadership
    if leadership.is_leader_online or stores.versions.is_finished:
        return ""
    if NotMember.code in stores.context.log.notices:
        return "the swarm refuses this node, so it hears of no leader"
    last = leadership.last_leader
    has_candidates = any(peer != last for peer in leadership.candidates())
    if not last:
        return "" if has_candidates else "no leader is online, so nothing is trained"
    state = "is offline" if stores.peers.is_absent(last) else "no longer leads"
    cause = f"the last leader, {stores.peers.name_of(last)}, {state}"
    if has_candidates:
        return f"{cause}, and another learner is about to take over"
    return f"{cause}, and nothing is trained until a learner is online"


MAX_VERSIONS = 32  # in a report, besides older ones that are still on this disk
BETWEEN_BATCHES = ("waiting_for_learner", "resting_until_more_groups_are_needed", "others_are_fresher", "evaluating")
FAILURES = {"rollout": "engine_failed", "train": "learner_failed"}  # loop -> code of its failure


class Rates(msgspec.Struct, frozen=True):
    """Means over the last minute; `started_at` is when the node started, in unix seconds."""

    started_at: float = 0.0
    tokens_per_s: float = 0.0
    up_bytes_per_s: float = 0.0
    down_bytes_per_s: float = 0.0


def make_status(stores: Stores, loops: Loops, rates: Rates) -> status.Status:
    context = stores.context
    supervisor = loops.supervisor
    rollout = loops.rollout
    learner = loops.learner
    waiting = rollout.waiting if rollout is not None else "outdated" if context.recipe.is_outdated else ""
    loaded = rollout.version if rollout is not None else None
    pause = context.pause.current
    if stores.versions.is_finished and waiting != "evaluating":
        waiting = "finished"
    waiting = context.pause.reason or waiting
    if waiting in BETWEEN_BATCHES and rates.tokens_per_s:  # of the last minute, so that the headline does not flicker
        waiting = ""
    last_step = learner.last if learner is not None else {}
    traffic = context.transport.traffic()
    manifest = stores.versions.manifest(stores.versions.head_id)
    if manifest is not None and (manifest.learner != context.me or not last_step):
        last_step = manifest.metrics
    metrics = finite(last_step)
    health = find_problems(stores, supervisor)
    state_name = _state_name(stores, health, loaded is not None)
    return status.Status(
        version=__version__,
        node=status.NodeStatus(
            peer_id=stores.context.me,
            name=stores.context.name,
            role=stores.context.config.node.role,
            boot_id=stores.peers.boot_id.hex(),
            started_at=rfc3339(rates.started_at),
            command=context.home.command,
            accelerator_bytes=accelerator_bytes(),
        ),
        swarm=_swarm(stores, loops.peers.meeting),
        state=status.StateStatus(
            now=state_name,
            is_idle=state_name == "working" and waiting in WHY and not _other_activity(stores, waiting),
            reasons=tuple(sorted({waiting, *(item.code for item in health)} - {""})),
            why=why_waiting(stores, waiting),
            until=rfc3339(pause.until) if pause and pause.until else None,
            loops=msgspec.convert(supervisor.health, dict[str, status.LoopStatus], from_attributes=True),
        ),
        policy=status.PolicyStatus(
            version=str(loaded) if loaded else "",
            step=loaded.step if loaded else 0,
            behind=max(0, stores.leadership.newest.step - loaded.step) if loaded else 0,
            staleness_p50=metrics.get("age_p50", metrics.get("age_mean", 0.0)),
            staleness_p95=metrics.get("age_p95", metrics.get("age_max", 0.0)),
        ),
        rates=_rates(stores, rates),
        lag=_lag(sorted(supervisor.lags)),
        given=_contributed(stores, rollout.num_tokens if rollout is not None else 0),
        training=_training(stores, metrics, loops.evaluator.pending_step() if loops.evaluator else None),
        traffic=status.TrafficStatus(
            sent=figures.bytes_by_kind(figures.IN_STATUS, traffic.sent),
            received=figures.bytes_by_kind(figures.IN_STATUS, traffic.received),
        ),
        failover=status.FailoverStatus(
            term_changed_at=tuple(status.TermChange(term=term, at=at) for term, at in stores.versions.term_changes)
        ),
        fetches=tuple(_fetches(stores)),
        health=health,
    )


def _swarm(stores: Stores, meeting: MeetingLoop) -> status.SwarmStatus:
    addresses = tuple(stores.context.transport.addresses())
    live = stores.peers.live()  # includes this node
    return status.SwarmStatus(
        id=stores.context.swarm.hex(),
        run=stores.context.recipe.run_id,
        recipe=stores.context.recipe.name,
        policy_version=str(stores.leadership.newest),
        term=stores.leadership.term,
        leader=stores.leadership.leader,
        role="leader" if stores.leadership.leads else "follower",
        peers_alive=len(live) - 1,
        peers_relayed=sum(map(stores.context.transport.is_relayed, live)),
        reachability=stores.peers.reachability,
        addresses=addresses,
        invite=meeting.invite(with_secrets=False),
        invite_scope=where_invite_works(addresses, stores.peers.reachability, stores.context.transport.meeting_state()),
        ipfs=meeting.state,
        start_step=stores.versions.base.step,
        generation=stores.context.recipe.parent.generation,
        num_nodes=stores.peers.num_members(),
        no_leader=why_no_leader(stores),
    )


def _rates(stores: Stores, rates: Rates) -> status.RateStatus:
    up_cap, down_cap = stores.context.transport.rates
    return status.RateStatus(
        rollout_tokens_per_s=0.0 if stores.context.pause.current else rates.tokens_per_s,
        up_bytes_per_s=rates.up_bytes_per_s,
        down_bytes_per_s=rates.down_bytes_per_s,
        up_cap_bytes_per_s=up_cap,
        down_cap_bytes_per_s=down_cap,
    )


def _contributed(stores: Stores, num_tokens: int) -> status.GivenStatus:
    # Screened-out groups count as used: they competed for a batch with groups whose rewards varied more.
    num_used = stores.groups.outbox.outcomes.num_trained + stores.groups.outbox.outcomes.num_screened_out
    shares = Shares(manifest for _, manifest in stores.versions.history())
    return status.GivenStatus(
        groups=stores.groups.outbox.counts.groups,
        admitted=max(stores.groups.outbox.counts.admitted, num_used),  # the leader's verdicts come late, or get lost
        trained=stores.groups.outbox.outcomes.num_trained,
        refused=dict(stores.groups.outbox.counts.refused),
        waiting=stores.groups.outbox.num_waiting(),
        too_old=stores.groups.outbox.counts.too_old,
        tokens=num_tokens,
        sent_bytes=sum(stores.context.transport.traffic().sent.values()),
        share=shares.of(stores.context.me),
        share_steps=shares.num_steps,
        screened_out=stores.groups.outbox.outcomes.num_screened_out,
        carried_over=stores.groups.outbox.counts.carried_over,
        use=_rollout_use(stores, shares),
        run_groups=stores.contributors.groups_of(stores.context.me),
        achievement=stores.achievement.text(),
        checked=probation_of(stores, stores.context.me) if stores.context.generates else None,
        helper=own_state(stores.context),
        rank=stores.contributors.rank_of(stores.context.me),
        active_s=stores.contributors.active_s,
        today_bytes=stores.context.pause.facts.day_bytes,
    )


def _rollout_use(stores: Stores, shares: Shares) -> str:
    """Return whether the swarm trains on this node's work: "used", "unused", "pending", or "" if it generates none."""
    context = stores.context
    if not context.generates or context.pause.reason:
        return ""
    # Any notice that our groups are lost or delayed, or that the swarm has no learner or refuses us.
    if {*contribution.CODES, NO_LEARNER, NONE_IS_ABLE, NotMember.code} & context.log.notices.keys():
        return "unused"
    outcomes = stores.groups.outbox.outcomes
    if stores.groups.outbox.is_on_duty is False and not stores.groups.outbox.num_waiting():
        return "used" if "gradients" in _teamwork(stores).work_of(context.me) else ""
    if 0 < context.recipe.warm_start_step == stores.versions.head.step:  # It lists a batch, and learns nothing from it.
        return "pending"
    # The outcomes begin anew at each start, whereas the last versions still name their workers.
    return "used" if outcomes.num_trained or outcomes.num_screened_out or shares.of(context.me) else "pending"


def _training(stores: Stores, metrics: dict[str, float], pending_step: int | None) -> status.TrainingStatus:
    recipe = stores.context.recipe
    ends = stores.versions.tree.first_last_rewards(stores.versions.head_id, after_step=recipe.warm_start_step)
    first, last = ends or (None, None)
    evaluations = stores.evaluation.results
    began_at = stores.context.measures.step_began_at
    evaluation = evaluations.newest
    base = evaluations.base
    unknown = [None] * evaluations.num_sets
    sets = zip(evaluation.score.sets if evaluation else unknown, base.sets if base else unknown, strict=True)
    is_training = stores.leadership.is_leader_online and not stores.versions.is_finished
    limit = bottleneck.stated_in(metrics if is_training else {})
    best = best_trained(stores.evaluation.ranked)
    step_s = _step_s(stores)
    at_start = stores.evaluation.history.reliable().get(recipe.start.step)
    functions_now = evaluation.score.functions if evaluation else {}
    functions_before = at_start.functions if at_start else {}
    warmed = stores.evaluation.comparable.get(recipe.warm_start_step) if recipe.warm_start_step else None
    team = _teamwork(stores)
    growth = team.batch_growth(recipe.learner)
    progress = recipe.progress(stores.versions.head.step, stores.versions.num_groups)
    steps_left = math.ceil(max(0, recipe.learner.last_version - progress) / growth)
    time_left_s = step_s * steps_left if step_s and recipe.learner.last_version else None
    return status.TrainingStatus(
        step=stores.versions.head.step,
        next_s=None if began_at is None else stores.context.now() - began_at,
        reward_mean=metrics.get("reward_mean"),
        reward_first=first,
        reward_last=last,
        eval_reward=evaluation.score.reward if evaluation else None,
        eval_error=evaluation.score.error if evaluation and evaluation.score.error else None,
        eval_unscored=evaluation.score.unscored if evaluation else 0.0,
        eval_version=str(evaluation.step) if evaluation else "",
        eval_nodes=evaluation.num_nodes if evaluation else 0,
        eval_spread=evaluation.spread if evaluation else 0.0,
        eval_base=base.reward if base else None,
        eval_sets={each.title: both for each, both in zip(stores.context.recipe.eval.sets, sets, strict=True)},
        reward_functions={name: metrics.get(FUNCTION_REWARD + name) for name in stores.context.recipe.reward.functions},
        num_groups=stores.versions.num_groups,
        counted_groups=stores.contributors.num_groups,
        buffered=len(stores.groups.to_train()),
        refused=dict(stores.groups.refused_here),
        last=metrics,
        learners=learner_rows(stores.versions.history()),
        bottleneck=limit.stage,
        advice=stores.context.log.as_typed(bottleneck.advice(limit, time_left_s, step_s)),
        eval_functions={
            name: (functions_now.get(name), functions_before.get(name)) for name in recipe.reward.functions
        },
        eval_pending=pending_step,
        best_step=best.step if best else None,
        best_score=best.reward if best else None,
        best_measure=score_name(recipe),
        last_version=recipe.learner.last_version,
        step_s=step_s,
        time_left_s=time_left_s,
        expected_last_version=recipe.learner.last_version and stores.versions.head.step + steps_left,
        speed_up=team.speed_up if step_s else None,
        step_speed_up=team.speed_up / team.examined_batches(recipe.learner) if step_s and team.speed_up else None,
        own_work=team.work_of(stores.context.me),
        warm_start=_warm_start(stores),
        warm_start_step=recipe.warm_start_step,
        eval_warm_start=warmed.reward if warmed else None,
    )


def _warm_start(stores: Stores) -> status.WarmStartProgress | None:
    is_next = stores.context.recipe.awaits_warm_start(stores.leadership.newest.step)
    return (stores.context.measures.warm_start or status.WarmStartProgress()) if is_next else None


def _teamwork(stores: Stores) -> Teamwork:
    return Teamwork(manifest for _, manifest in stores.versions.history())


def _step_s(stores: Stores) -> float | None:
    pace = measured_pace([manifest for _, manifest in islice(stores.versions.history(), RECENT_VERSIONS)][::-1])
    return pace.version_s if pace and stores.leadership.is_leader_online else None


def find_problems(stores: Stores, supervisor: Supervisor) -> tuple[status.HealthItem, ...]:
    """Return the problems that loops reported, and the loops that failed and have not recovered."""
    items = [
        status.HealthItem(
            code=code, level=notice.level, message=notice.message, fix=notice.fix, since=rfc3339(notice.since)
        )
        for code, notice in stores.context.log.notices.items()
    ]
    items += [
        status.HealthItem(
            code=FAILURES.get(name, "loop_failed"),
            level="error",
            message=f"the {name} loop failed lately, and starts again by itself: {health.error}",
            fix=stores.context.log.as_typed("see p2prl logs --level error"),
            since=rfc3339(health.failed_at),
        )
        for name, health in supervisor.health.items()
        if not health.ok
    ]
    return tuple(sorted(items, key=lambda item: (item.code, item.message)))


def _state_name(stores: Stores, health: tuple[status.HealthItem, ...], is_loaded: bool) -> str:
    if stores.context.pause.draining:
        return "draining"
    if any(item.level == "error" for item in health):
        return "degraded"
    if stores.context.pause.current is not None:
        return "paused"
    if stores.context.generates and not is_loaded:
        return "starting" if stores.peers.joined else "joining"
    if not stores.peers.joined and not stores.context.generates:
        return "joining"  # a node that generates goes on without peers, and has "no_peers" in `reasons`
    return "working"


def _lag(lags: list[float]) -> status.LagStatus:
    """Percentiles of sorted samples."""
    if not lags:
        return status.LagStatus()
    p50, p99 = (lags[min(len(lags) - 1, int(share * len(lags)))] for share in (0.5, 0.99))
    return status.LagStatus(p50_s=p50, p99_s=p99, max_s=lags[-1], num_samples=len(lags))


def _fetches(stores: Stores) -> Iterator[status.FetchStatus]:
    """Yield our downloads, the oldest version first. A file of several versions counts for the newest."""
    by_hash = {
        content.content_hash: (m.version, content) for m in stores.versions.manifests() for content in m.contents
    }
    running = [(*by_hash[name], progress) for name, progress in stores.versions.transfers.items() if name in by_hash]
    for version, content, progress in sorted(running, key=lambda each: (each[0].step, each[1].kind)):
        yield status.FetchStatus(
            version=str(version),
            kind=content.kind,
            num_bytes=progress.num_bytes,
            of_bytes=progress.of_bytes,
            bytes_per_s=progress.bytes_per_s,
            num_peers=progress.num_peers,
        )


def weights_report(stores: Stores) -> status.WeightsReport:
    """Report which versions are on this disk, as full weights or deltas, and which peers have them."""
    context = stores.context
    versions = stores.versions
    retention = RetentionRules(
        context.recipe.learner.max_age,
        versions.budget_bytes,
        states=frozenset(versions.in_use),
        contents=frozenset(versions.transfers),
        pulled=versions.uploads.now(context.now()),
        recoverable=versions.pins().recoverable,
    )
    manifests = [manifest for _, manifest in versions.history()]
    held = versions.files.held
    base_path = versions.state_path(versions.base)
    # Bytes so far of each unfinished download.
    arriving = dict(held.parts) | {name: progress.num_bytes for name, progress in versions.transfers.items()}
    files = msgspec.structs.replace(held, parts=arriving)
    on_disk = make_disk_report(
        manifests, files, retention, versions.base, versions.side_manifests(), context.rosters.newest
    )
    peers = {peer: info.held for peer, info in stores.peers.infos().items()}
    scores = scores_by_step(reversed(manifests))  # later versions know the scores of more nodes
    scores |= {step: score.reward for step, score in stores.evaluation.history.reliable().items()}
    shown = [each for number, each in enumerate(on_disk.versions) if number < MAX_VERSIONS or each.kept]
    return status.WeightsReport(
        head=str(versions.head),
        full_bytes=base_path.stat().st_size if base_path.exists() else 0,
        held_bytes=on_disk.num_bytes,
        budget_bytes=context.config.storage.cache,
        newest=sum(version.step >= versions.head.step for version in peers.values()),
        num_peers=len(peers),
        awaited=_awaited_row(on_disk.awaited),
        versions=tuple(_version_row(each, peers, scores.get(each.version.step)) for each in shown),
    )


def best_here(stores: Stores, rows: Iterable[status.VersionRow]) -> tuple[str, float] | None:
    """Return `best_on_disk` by the deciding scores, among this recipe's versions and those kept of earlier ones."""
    context = stores.context
    scores = {score.step: score.reward for score in stores.evaluation.ranked}
    kept = []
    for stage in stores.evaluation.curves().stages:
        best = find_best(context.home.of(stage.table.swarm).states)
        if best and best.version.step <= stage.last and best.version.step in scores and stage.table.has(best.version):
            kept.append(best._replace(reward=scores[best.version.step]))
    ranked = (msgspec.structs.replace(row, reward=scores.get(row.step)) for row in rows)
    return best_on_disk(ranked, stores.versions.base.step, max(kept, default=None))


def best_on_disk(
    rows: Iterable[status.VersionRow], start_step: int, saved_best: Best | None
) -> tuple[str, float] | None:
    """Return the best version that is on this disk or can be rebuilt from it, as `export --best` chooses."""
    available = {start_step}
    scored = [(saved_best.reward, saved_best.version.step, str(saved_best.version))] if saved_best else []
    for row in sorted(rows, key=lambda row: row.step):
        # Its full weights are here, or a delta from an available version is.
        if row.state_bytes or any(way.held and way.base_step in available for way in row.ways):
            available.add(row.step)
            if row.reward is not None:
                scored.append((row.reward, row.step, row.version))
    if not scored:
        return None
    reward, _, version = max(scored)
    return version, reward


def _awaited_row(awaited: PendingDownload | None) -> status.AwaitedRow | None:
    return awaited and status.AwaitedRow(
        version=str(awaited.version),
        num_files=awaited.total.num_files,
        whole_files=awaited.whole.num_files,
        num_bytes=awaited.total.num_bytes,
        here_bytes=awaited.here_bytes,
    )


def _version_row(files: VersionFiles, peers: dict[str, Version], reward: float | None) -> status.VersionRow:
    return status.VersionRow(
        step=files.version.step,
        version=str(files.version),
        published_at=files.published_at,
        ways=tuple(
            status.WayRow(kind=part.kind, base_step=part.base_step, num_bytes=part.num_bytes, held=part.is_held)
            for part in files.parts
        ),
        state_bytes=files.state_bytes,
        held_bytes=files.held_bytes,
        kept=files.kept,
        reward=reward,
        holders=tuple(sorted(peer for peer, held in peers.items() if held == files.version)),
    )

"""Read a run's report and its completions from its home. No node needs to run."""

import asyncio
from contextlib import closing
from dataclasses import dataclass

from p2prl.environments.client import EnvironmentClient
from p2prl.environments.display import Reading, TrainedSample
from p2prl.errors import ConfigError
from p2prl.groups.rewards import with_rewards
from p2prl.groups.samples import MAX_SEARCHED, compared, matching_samples
from p2prl.groups.table import MAX_SAMPLED, ORDERS, GroupTable
from p2prl.node.report import evaluated_near, make_report
from p2prl.node.startup.base_model import prepare_base
from p2prl.node.storage.stored_versions import StoredVersions, read_versions
from p2prl.operations.reporter import Reporter
from p2prl.records import Group, Rewards
from p2prl.runtime import codec
from p2prl.runtime.children import open_log
from p2prl.runtime.database import ReadOnlyDatabase
from p2prl.runtime.identity import friendly_name
from p2prl.runtime.paths import Home
from p2prl.telemetry.report import Report


@dataclass(frozen=True, kw_only=True)
class AnswersRequest:
    """The options of `p2prl answers`."""

    run: str = ""
    order: str = "newest"
    step: int | None = None
    beside: int | None = None
    peer: str = ""
    task: str = ""
    limit: int = 4


def read_report(home: Home, run: str = "") -> Report:
    return make_report(read_versions(home, run))


def stored_answers(home: Home, request: AnswersRequest, reporter: Reporter) -> Reading:
    """Return completions that this home has kept. The founder's code is not run."""
    if request.order not in ORDERS or request.limit < 1:
        raise ConfigError(f"ask for at least one group, in one of these orders: {', '.join(ORDERS)}")
    versions = read_versions(home, request.run)
    if request.beside is not None:
        baseline = evaluated_near(versions, request.beside)
        other = evaluated_near(versions, versions.head.step if request.step is None else request.step)
        return compared(versions.recipe, (baseline, other), (request.beside, request.step), request.task, request.limit)
    for each in versions.lineage() if versions.home.database.is_file() else ():
        if groups := _stored_groups(each, request):
            reporter.note(f"Reading the completions of {each.recipe.name} that this home has kept.")
            return Reading(groups=asyncio.run(_decoded(each, groups, request)))
    return Reading(note="this home has no such completions. A running node also asks the leader")


def _stored_groups(versions: StoredVersions, request: AnswersRequest) -> list[Group]:
    recipe = versions.recipe
    limit = MAX_SEARCHED if request.task else request.limit
    groups = []
    with closing(ReadOnlyDatabase(versions.home.database)) as database:
        table = GroupTable(database, recipe.swarm_id)
        for row in table.sample(request.order, request.step, "", MAX_SAMPLED):
            is_wanted = any(name.startswith(request.peer) for name in (row.worker, friendly_name(row.worker)))
            rewards = table.rewards(row.id)
            if not is_wanted or (recipe.has_reward_code and not rewards) or not (body := table.body(row.id)):
                continue
            group = codec.verify_record(body, Group, recipe.swarm_id).record
            if rewards:
                record = codec.verify_record(rewards, Rewards, recipe.swarm_id).record
                group = with_rewards(group, record, recipe.reward.functions)
            groups.append(group)
            if len(groups) == limit:
                break
    return groups


async def _decoded(versions: StoredVersions, groups: list[Group], request: AnswersRequest) -> tuple[TrainedSample, ...]:
    versions.home.create()
    await prepare_base(versions.recipe, versions.home)
    with open_log(versions.home) as log:
        environment = EnvironmentClient(versions.recipe, versions.home, log)
        try:
            await environment.start()
            return await matching_samples(environment, versions.recipe, {}, groups, request.task, request.limit)
        finally:
            await environment.stop()

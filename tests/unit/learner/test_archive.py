"""The archive of a learner's steps: what comes back, how much stays, and that no fault of the disk stops a learner."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from p2prl.config import NodeConfig
from p2prl.errors import StoreError
from p2prl.learner.archive import Archive, list_steps, read_steps
from p2prl.node.stores import Stores
from p2prl.records import Version
from p2prl.step_records import PartFile, StepInput, StepReport
from tests import factories
from tests.unit.conftest import MakeStores


def config(archive: str = "1GB", keep: str = "all") -> NodeConfig:
    return NodeConfig.model_validate({"learner": {"keep": keep}, "storage": {"archive": archive}})


def step_of(step: int, term: int = 1) -> tuple[StepReport, StepInput]:
    """The step that made version `step` from one group, whose answers differ from step to step."""
    group = factories.group(counter=step, step=step - 1, rewards=(step / 100, 0.0))
    parent, path = factories.version(step - 1), "/states/1"
    given = StepInput(
        (group,), (factories.signed(group)[0],), ((0,),), parent, term, 0.0, (group,), (PartFile(path, 1),)
    )
    return StepReport(factories.version(step, term), path, (), 0.75, {}, 2, 6, 1.0, ((0.0, 0.0),)), given


async def keep(stores: Stores, steps: Sequence[tuple[StepReport, StepInput]]) -> Path:
    archive = Archive(stores.context)
    for report, step in steps:
        await archive.keep(report, step)
    return stores.context.home.archive


def versions_in(folder: Path, chain: dict[int, Version] | None = None) -> list[Version]:
    return [version for version, _ in read_steps(folder, chain or {})]


async def test_a_step_comes_back_with_its_groups(open_node_stores: MakeStores) -> None:
    report, given = step_of(3)
    folder = await keep(open_node_stores(config=config()), [(report, given)])
    ((version, step),) = read_steps(folder, {})
    assert version == report.version
    assert (step.groups, step.group_ids, step.ages, step.parent) == (
        given.groups,
        given.group_ids,
        given.ages,
        given.parent,
    )
    assert (step.on_policy_ess, step.parts, step.fresh) == (0.75, (), ())  # paths of this machine are nobody's business


async def test_the_oldest_steps_go_when_the_space_is_used_up(open_node_stores: MakeStores) -> None:
    steps = [step_of(step) for step in range(1, 9)]
    folder = await keep(open_node_stores(config=config()), steps[:4])
    size = max(path.stat().st_size for path in list_steps(folder))
    await keep(open_node_stores(config=config(f"{3 * size + 20}B")), steps[4:])  # after a restart
    assert versions_in(folder) == [factories.version(step) for step in (6, 7, 8)]


async def test_steps_of_a_branch_that_lost_are_left_out(open_node_stores: MakeStores) -> None:
    folder = await keep(open_node_stores(config=config()), [step_of(1), step_of(2), step_of(2, term=2), step_of(3)])
    first, lost, won, last = (factories.version(*each) for each in ((1,), (2, 1), (2, 2), (3,)))
    assert versions_in(folder, {2: won, 3: last}) == [first, won, last]
    assert versions_in(folder, {2: lost}) == [first, lost, last]


async def test_without_the_setting_nothing_is_written(stores: Stores) -> None:
    assert not (await keep(stores, [step_of(1)])).exists()


async def test_a_disk_that_refuses_is_a_notice_and_stops_nobody(open_node_stores: MakeStores) -> None:
    stores = open_node_stores(config=config())
    stores.context.home.archive.parent.write_text("a file where the folder should be")
    await keep(stores, [step_of(1)])
    assert "storage.archive" in stores.context.log.notices["archive"].fix
    stores.context.home.archive.parent.unlink()
    await keep(stores, [step_of(2)])
    assert "archive" not in stores.context.log.notices


async def test_a_damaged_file_is_named(open_node_stores: MakeStores) -> None:
    folder = await keep(open_node_stores(config=config()), [step_of(1), step_of(2)])
    list_steps(folder)[0].write_bytes(b"nonsense")
    with pytest.raises(StoreError, match="000000001"):
        versions_in(folder)


async def test_the_limit_holds_for_all_recipes_together(open_node_stores: MakeStores) -> None:
    stores = open_node_stores(config=config())
    earlier = (await keep(stores, [step_of(1), step_of(2)])).rename(stores.context.home.of(bytes(32)).archive)
    size = max(path.stat().st_size for path in list_steps(earlier))
    folder = await keep(open_node_stores(config=config(f"{3 * size + 20}B")), [step_of(3), step_of(4)])
    assert (len(list_steps(earlier)), len(list_steps(folder))) == (1, 2)

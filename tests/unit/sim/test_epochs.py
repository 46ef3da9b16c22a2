"""A simulated run of one epoch has full batches and reaches the rows of its data."""

import asyncio

import pytest
from msgspec.structs import replace

from p2prl.groups.prompt_tables import PromptTables
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import play
from tests.unit.sim.test_screened_swarm import last_versions

LEARNING = Learning(groups_per_step=8, max_in_flight=8, longest_wait_s=5.0)
NUM_ROWS = 240


@pytest.mark.slow
@pytest.mark.parametrize(("num_nodes", "tool_turns", "share"), [(1, 0, 1.0), (3, 0, 0.8), (3, 2, 0.9)])
def test_an_epoch_reaches_the_rows_and_no_prompt_is_refused(monkeypatch, num_nodes, tool_turns, share):
    rows = []
    set_period = PromptTables.set_period
    advance_table = PromptTables.advance_table

    def record(self, parent, sample):
        rows.extend(group.prompt_index for group in sample)
        return advance_table(self, parent, sample)

    monkeypatch.setattr(PromptTables, "set_period", lambda self, period: set_period(self, NUM_ROWS))
    monkeypatch.setattr(PromptTables, "advance_table", record)

    async def program(swarm):
        await last_versions(swarm, 36, after=0)
        assert len(set(rows[:NUM_ROWS])) >= share * NUM_ROWS
        assert not swarm.recorder.lost

    learning = replace(LEARNING, tool_turns=tool_turns, scorers=(0,) if tool_turns else ())
    play(Scenario(num_nodes, 1e4, 1, learning=learning, num_learners=1, polls_rarely=True), program)


@pytest.mark.slow
@pytest.mark.parametrize(("judge_s", "is_full"), [(3.0, True), (30.0, False)])
def test_a_slow_judge_leaves_the_batches_full_or_the_status_says_so(monkeypatch, judge_s, is_full):
    async def program(swarm):
        await last_versions(swarm, 1, after=0)
        environment = swarm.lives[0].environment
        score = environment.run_reward_code

        async def slowly(item):
            await asyncio.sleep(judge_s)
            return await score(item)

        monkeypatch.setattr(environment, "run_reward_code", slowly)
        monkeypatch.setattr(environment, "num_reward_slots", 1)
        versions = await last_versions(swarm, 5, after=3)
        assert all(len(each.group_ids) == 8 for each in versions) == is_full
        assert any("longest_wait_s" in each.fix for each in swarm.lives[0].status().health) != is_full

    learning = replace(LEARNING, scorers=(0,))
    play(Scenario(1, 1e4, 1, pace=Pace(step_s=1.0), learning=learning, polls_rarely=True), program)

"""`bin/bench speed-up` and `bin/bench race` on the tiny model."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.harness.report import read_lines
from benchmarks.learning.race import race
from benchmarks.learning.speed_up import Arm, at_one_speed, speed_up, summary, time_to
from benchmarks.learning.speed_up_run import Point, Run
from p2prl.recipe import find


@pytest.fixture
def recipe(tmp_path):
    path = tmp_path / "small.toml"
    path.write_text(find("addition")[1].replace("groups_per_step = 32", "groups_per_step = 4\nsurplus = 16"))
    return str(path)


def run(command, *words):
    return json.loads(CliRunner().invoke(command, [*map(str, words), "--json"], catch_exceptions=False).stdout)


def test_the_time_to_a_reward_is_its_first_crossing():
    curve = [Point(0, 0.0, 0.1), Point(8, 10.0, 0.5), Point(16, 20.0, 0.2), Point(24, 30.0, 0.6)]
    assert [time_to(curve, reward) for reward in (0.3, 0.5, 0.55, 0.7)] == pytest.approx([5.0, 10.0, 28.75, None])


def test_a_run_on_a_slower_day_is_timed_as_on_the_first_arms_day():
    alone = Run("task", "alone", 0, held_out=[Point(8, 80.0, 0.5)], cpu_s={"load": 8.0})
    swarm = Run("task", "4", 0, held_out=[Point(16, 90.0, 0.5)], cpu_s={"load": 24.0})
    runs = at_one_speed({Arm("alone"): [alone], Arm("4"): [swarm]})
    assert [run.held_out[0].time_s for (run,) in runs.values()] == pytest.approx([80.0, 60.0])


@pytest.mark.parametrize("load_s", [20.0, 0.1])
def test_on_another_cpu_only_a_lone_run_at_another_rate_can_be_timed(load_s):
    def on_slow_cpu(arm):
        curve = [Point(0, 0.0, 0.1), Point(4, 70.0, 0.5), Point(8, 100.0, 0.9)]
        return [Run("task", arm.machines, 0, arm.changes, held_out=curve, cpu_s={"load": load_s}, cpu="slow")]

    alone = Run("task", "alone", 0, held_out=[Point(0, 0.0, 0.1), Point(8, 80.0, 0.5)], cpu_s={"load": 8.0}, cpu="fast")
    others = map(Arm.parse, ("alone:learner.learning_rate=1e-4", "alone:sampling.group_size=4", "4"))
    _, rows = summary(at_one_speed({Arm("alone"): [alone]} | {arm: on_slow_cpu(arm) for arm in others}), 8)
    assert [row["speed_up"] for row in rows] == [1.0, 2.0, None, None]


@pytest.mark.slow
def test_workers_runs_use_pools_and_audits_and_are_saved(recipe, tmp_path):
    raw = tmp_path / "runs.jsonl"
    words = [recipe, "--arms", "alone,16", "--steps", 8, "--prompts", 16, "--raw", raw, "--home", tmp_path / "home"]
    shown = run(speed_up, *words, "--plot", tmp_path / "plot.png")
    assert [arm["name"] for arm in shown["arms"]] == ["alone", "16 workers"]
    alone, swarm = read_lines(raw, Run)
    assert set(alone.metrics["age_mean"]) == {0} and "pool_size" not in alone.metrics
    assert max(swarm.metrics["pool_size"]) > 8 and "audit" in swarm.cpu_s
    assert (tmp_path / "plot.png").stat().st_size
    assert run(speed_up, *words) == shown and len(read_lines(raw, Run)) == 2


@pytest.mark.long
@pytest.mark.timeout(600)
def test_real_friends_take_over_generation_and_sample_pools(recipe, tmp_path):
    words = [recipe, "--minutes", 1, "--points", 1, "--raw", tmp_path / "races.jsonl", "--home", tmp_path / "home"]
    (result,) = run(race, *words, "--plot", tmp_path / "plot.png")["races"]
    assert max(result["together"]["metrics"]["pool_size"]) > 8 == max(result["alone"]["metrics"]["pool_size"])
    assert result["together"]["trained"]["friend"] > result["together"]["trained"]["founder"]

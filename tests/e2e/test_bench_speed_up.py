"""`bin/bench speed-up` and `bin/bench race` on the tiny model."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.harness.report import add_line, read_lines
from benchmarks.learning.race import Lap, Race, race, steps_to_evaluate
from benchmarks.learning.speed_up import Arm, speed_up, summary, time_to
from benchmarks.learning.speed_up_run import Point, Run, Schedule
from benchmarks.recipes import plain_recipe
from p2prl.recipe import find
from tests.e2e.recipe_files import write_recipe
from tests.unit.cli.test_demonstrations import sums, write
from tests.unit.cli.test_own_data import p2prl


@pytest.fixture
def recipe(tmp_path):
    path = tmp_path / "small.toml"
    path.write_text(find("addition")[1].replace("groups_per_step = 32", "groups_per_step = 4"))
    return str(path)


def run(command, *words):
    return json.loads(CliRunner().invoke(command, [*map(str, words), "--json"], catch_exceptions=False).stdout)


def test_the_time_to_a_reward_is_its_first_crossing():
    curve = [Point(0, 0.0, 0.1), Point(8, 10.0, 0.5), Point(16, 20.0, 0.2), Point(24, 30.0, 0.6)]
    assert [time_to(curve, reward) for reward in (0.3, 0.5, 0.55, 0.7)] == pytest.approx([5.0, 10.0, 28.75, None])


def test_training_rewards_count_at_the_time_of_the_version_that_sampled_them():
    metrics = {"batch": [48, 48, 96], "age_mean": [0, 0, 0.5], "reward_mean": [0.2, 0.4, 0.9]}
    stale = Run("task", "3", 0, held_out=[Point(0, 0.0, 0.1)], metrics=metrics, version_s=[10.0, 30.0, 99.0])
    assert [time_to(stale.curve, reward) for reward in (0.2, 0.6, 0.95)] == pytest.approx([2.5, 12.5, None])


def test_a_run_ends_at_a_gain_over_its_own_start():
    def is_done(*rewards):
        run = Run("task", "trl", 0, held_out=[Point(step, step, reward) for step, reward in enumerate(rewards)])
        return Schedule(60, 1, 400, 0, 0.05, above_start=True).is_done(run)

    assert is_done(0.4, 0.45) and not is_done(0.49, 0.53)


def test_times_from_another_cpu_are_not_compared():
    def runs(time_s, cpu):
        return [Run("task", "", 0, held_out=[Point(0, 0.0, 0.1), Point(8, time_s, 0.5)], cpu=cpu)]

    _, rows = summary({Arm("alone"): runs(80, "fast"), Arm("2"): runs(40, "fast"), Arm("4"): runs(20, "slow")}, 8)
    assert [row["speed_up"] for row in rows] == [1.0, 2.0, None]


@pytest.mark.slow
def test_workers_runs_use_audits_and_are_saved(recipe, tmp_path):
    raw = tmp_path / "runs.jsonl"
    words = [
        recipe,
        "--arms",
        "alone,16:helpers=0",
        "--steps",
        8,
        "--prompts",
        16,
        "--raw",
        raw,
        "--home",
        tmp_path / "home",
    ]
    shown = run(speed_up, *words, "--plot", tmp_path / "plot.png")
    assert [arm["name"] for arm in shown["arms"]] == ["alone", "16 workers, 0 helpers"]
    alone, swarm = read_lines(raw, Run)
    assert set(alone.metrics["age_mean"]) == {0}
    assert max(swarm.metrics["batch"]) == 4 and "audit" in swarm.cpu_s
    assert sum(swarm.leader_s.values()) == pytest.approx(swarm.held_out[-1].time_s, abs=0.5)
    assert (tmp_path / "plot.png").stat().st_size
    assert run(speed_up, *words) == shown and len(read_lines(raw, Run)) == 2


@pytest.mark.slow
def test_a_kept_warm_start_gives_the_same_run_as_a_new_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("sums.jsonl", sums(10, 90))
    write("solved.jsonl", sums(90, 92, "completion"))
    new = "recipe new sums --model builtin:addition --data sums.jsonl --demonstrations solved.jsonl"
    assert p2prl(tmp_path, *new.split()).exit_code == 0
    for raw in ("new.jsonl", "kept.jsonl"):
        words = ["--arms", "alone", "--steps", 3, "--prompts", 8, "--starts", "starts", "--raw", raw]
        run(speed_up, "sums.toml", *words, "--target", 2, "--home", "home")
    (new,), (kept,) = (read_lines(tmp_path / raw, Run) for raw in ("new.jsonl", "kept.jsonl"))
    assert sum(new.metrics["teaching"]) and kept.metrics == new.metrics
    assert kept.warm_start_s == new.warm_start_s and len([*(tmp_path / "starts").glob("*/")]) == 2


@pytest.fixture
def shared(tmp_path):
    path = tmp_path / "shared.toml"
    learner = "groups_per_step = 64\ncommittee = 4\npart_share = 1.0"
    path.write_text(plain_recipe("addition")[1].replace("groups_per_step = 32", learner))
    return str(path)


@pytest.mark.slow
def test_virtual_machines_share_steps_only_over_lines_that_allow_it(shared, tmp_path):
    raw = tmp_path / "runs.jsonl"
    words = [shared, "--arms", "3,3:up_mbit=0.01", "--steps", 2, "--prompts", 8, "--target", 2, "--raw", raw]
    shown = run(speed_up, *words, "--home", tmp_path / "home")
    assert [row["time_s_by_seed"] for row in shown["targets"]] == [[None], [None]]
    assert [sum(shares.values()) for shares in shown["leaders_time"].values()] == pytest.approx([1, 1])
    fast, slow = read_lines(raw, Run)
    # Adding can take too little time to be measured, and then has no share in the report.
    assert "adding gradients" in fast.leader_s and "adding gradients" not in slow.leader_s
    assert fast.metrics["learners"][1] > 1 and slow.metrics["learners"] == [1, 1]


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_each_real_friend_contributes_to_a_race(tmp_path):
    shared = write_recipe(tmp_path, {"learner.groups_per_step": 64, "learner.committee": 4, "learner.part_share": 1.0})
    words = [shared, "--minutes", 2, "--points", 1, "--raw", tmp_path / "races.jsonl", "--home", tmp_path / "home"]
    (result,) = run(race, *words, "--rival", "addition", "--plot", tmp_path / "plot.png")["races"]
    assert max(result["alone"]["metrics"]["batch"]) == 32 < max(result["together"]["metrics"]["batch"])
    assert len(result["alone"]["held_out"]) == len(result["together"]["held_out"]) == 2
    assert all(result["together"]["trained"][f"friend{number}"] for number in (1, 2, 3))
    assert result["together"]["groups_per_minute"] > 0 and result["alone"]["num_learners"] == 1


@pytest.mark.parametrize(
    ("kept", "steps"),
    [(range(332), [1, 165, 329]), ([0, *range(175, 333)], [175, 252, 329]), ([0, 330], [])],
    ids=["all", "the newest", "only later ones"],
)
def test_a_race_evaluates_only_versions_that_the_founder_still_has(kept, steps):
    assert steps_to_evaluate(kept, last_step=329, num_points=2) == steps


def test_a_race_times_a_reward_by_the_version_that_earned_it(tmp_path):
    def lap(step_s, ages):
        metrics = {"reward": [0.2, 0.2, 0.4, 0.8], "batch": [96] * 4, "age_mean": ages}
        return Lap([Point(4, 3 * step_s, 0.8)], {}, metrics, version_s=[step * step_s for step in range(4)])

    raw = tmp_path / "races.jsonl"
    add_line(raw, Race("addition", 4, alone=lap(10, [0, 0, 0, 0]), together=lap(4, [0, 1, 1, 1])))
    words = ["addition", "--finished", "--target", 0.6, "--target", 0.9, "--raw", raw, "--home", tmp_path / "home"]
    assert run(race, *words, "--target", 0.1)["targets"] == [
        {"target": 0.6, "alone_s": pytest.approx(15), "together_s": pytest.approx(2)},
        {"target": 0.9, "alone_s": None, "together_s": None},
        {"target": 0.1, "alone_s": 0, "together_s": 0},
    ]
    assert "the curve starts at version 4" in CliRunner().invoke(race, list(map(str, words))).output

"""The benchmarks that drive a node's processes in lockstep, on the tiny model."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.harness.report import Report, read_lines
from benchmarks.speed import version
from benchmarks.staleness.off_policy import Run, off_policy
from p2prl.recipe import find
from p2prl.runtime import fork_server
from p2prl.runtime.paths import Home

pytestmark = pytest.mark.slow


def test_off_policy_runs_are_paired_and_as_stale_as_they_say(tmp_path):
    raw = tmp_path / "runs.jsonl"
    words = ["addition", "--objectives", "gepo_token", "--steps", "4", "--staleness", "0,2,0+2", "--prompts", "8"]
    words += ["--raw", str(raw), "--home", str(tmp_path), "--json"]
    result = CliRunner().invoke(off_policy, words, catch_exceptions=False)
    fresh, stale, mixed = read_lines(raw, Run)
    assert (fresh.metrics["age_mean"], stale.metrics["age_mean"]) == ([0, 0, 0, 0], [0, 1, 2, 2])
    assert mixed.metrics["age_mean"] == pytest.approx([0, 0.5, 1, 1], abs=0.1)
    assert fresh.metrics["reward_mean"][0] == stale.metrics["reward_mean"][0] == mixed.metrics["reward_mean"][0]
    assert json.loads(result.stdout)["runs"][1]["held_out"]["4"]["by_seed"] == [stale.held_out[4]]

    plot = tmp_path / "plot.png"
    again = CliRunner().invoke(off_policy, [*words, "--plot", str(plot)], catch_exceptions=False)
    assert again.stdout == result.stdout
    assert len(read_lines(raw, Run)) == 3
    assert plot.read_bytes().startswith(b"\x89PNG")


async def test_a_version_counts_each_prompt_once_and_all_stages(tmp_path, monkeypatch):
    monkeypatch.delenv(fork_server.SOCKET, raising=False)  # only descendants' CPU time is counted
    recipe = find("addition")[0]
    result, prompts = await version.measure(Report(Home.locate(tmp_path), as_json=True), recipe, 1)
    generated = len(prompts) * recipe.sampling.group_size * result["completion_tokens"]["mean"]
    assert result["distinct_tokens"] == pytest.approx(sum(map(len, prompts)) + generated)
    assert len(result["stages_s"]) == 3 and result["cpu_s"] == pytest.approx(sum(result["stages_s"].values()))
    assert [version.recipe_of(case).sampling.max_new_tokens for case in version.CASES] == [32, 32, 32, 256]

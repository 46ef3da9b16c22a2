"""A few fixed seeds of the fault search, the scenarios that it once broke the swarm with, and the search's own tools."""

import asyncio
import json
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from benchmarks.swarms.faults import faults
from p2prl.peers.loop import PeersLoop
from tests.sim import fault_search
from tests.sim.fault_search import check, scenario_of
from tests.sim.mutants import MUTANTS
from tests.sim.scenarios import Cut, Learning, Pace, Scenario, Skew

REGRESSIONS = sorted(Path(fault_search.__file__).with_name("regressions").glob("*.json"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [2, 4, 8])
def test_a_fixed_seed_breaks_nothing(seed: int) -> None:
    assert check(scenario_of(seed)).violations == ()


@pytest.mark.slow
@pytest.mark.parametrize("path", REGRESSIONS, ids=lambda path: path.stem)
def test_what_the_search_found_stays_fixed(path: Path) -> None:
    assert check(msgspec.json.decode(path.read_bytes(), type=Scenario)).violations == ()


@pytest.mark.slow
def test_a_planted_fault_is_found_shrunk_saved_and_replayed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def never_search(loop: PeersLoop) -> None:
        await asyncio.Event().wait()

    events = (Skew(5.0, 0, 1.0, 1.0), Cut(15.0, (2, 3), 31.0))
    pace = Pace(step_s=4.0, generate_s=4.0)
    planted = Scenario(4, 1e4, 1, events=events, pace=pace, learning=Learning(), num_learners=1, polls_rarely=True)
    monkeypatch.setattr(PeersLoop, "search", never_search)
    monkeypatch.setattr(fault_search, "scenario_of", lambda seed: planted)
    monkeypatch.setattr(fault_search, "HEAL_VERSIONS", 0)
    monkeypatch.setattr(fault_search, "HEAL_S", 20.0)
    result = CliRunner().invoke(faults, ["--seeds", "7..7", "--shrink", "--json", "--save", str(tmp_path)])
    found = json.loads(result.stdout)
    assert result.exit_code == 1 and found["violations"][0][0] == "one head"
    assert msgspec.json.decode((tmp_path / "seed-7.json").read_bytes(), type=Scenario).events == events[1:]
    assert check(planted).digest == found["digest"]


@pytest.mark.parametrize("seeds", ["5..2", "a..b", "-1", ""])
def test_a_bad_range_of_seeds_is_explained(seeds: str) -> None:
    result = CliRunner().invoke(faults, ["--seeds", seeds])
    assert result.exit_code == 2 and "FIRST..LAST" in result.output


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        "a list grows with each version",
        "half are refused as unknown_version",
        "a branch is dropped in silence",
        "a removal pins nothing",
        "scores from before an absence count",
    ],
)
def test_a_planted_bug_breaks_its_invariant_alone(name: str) -> None:
    """`bin/bench faults --mutants` tries all of them."""
    assert [each.invariant for each in MUTANTS[name].search().violations] == [MUTANTS[name].invariant]

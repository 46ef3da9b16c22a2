"""The traffic that a volunteer is told follows the swarm's own versions."""

import json
import math

import msgspec
import pytest

from p2prl.models.shape import BUILTIN
from p2prl.node.public.swarm_news import News
from p2prl.planning.footprint import Pace, daily_traffic, learner_footprint, measured_pace, usual_plan, worker_footprint
from p2prl.runtime import codec
from tests.unit.cli.homes import RECIPE, add_versions, make_home
from tests.unit.cli.test_weights import p2prl

TIMES = (0.0, 2.0, 4.0, 30_000.0, 30_002.0, math.nan)


def test_plan_takes_the_pace_of_the_versions_here_and_a_night_does_not_lower_it(tmp_path):
    home = make_home(tmp_path)
    assert "a guess" in p2prl(home, "plan").output
    chain = add_versions(home, 6, (), over=lambda step: {"published_at": TIMES[step - 1]})
    plan = json.loads(p2prl(home, "plan", "--json").stdout)
    assert (plan["version_s"], plan["pace_is_measured"]) == (2.0, True)
    assert plan["daily_download_bytes"] == pytest.approx(43_200 * chain[0].contents[0].content_bytes, rel=0.01)
    assert "only just begun" in p2prl(home, "plan").output
    assert measured_pace(chain[:1]) is measured_pace(chain[::2]) is None


def test_uploads_are_rollouts_in_a_small_swarm_and_versions_in_a_large_one():
    small, large = (daily_traffic(RECIPE, Pace(10.0, 10**7, 4.0, num_nodes)) for num_nodes in (1, 99))
    assert 10**8 < small.up < small.down / 100
    assert large.up == pytest.approx(large.down, rel=0.05)


def test_news_may_lack_a_pace():
    assert codec.decode(msgspec.msgpack.encode([b"", b"", b"", 3]), News).pace is None
    assert codec.decode(codec.encode(News(b"", b"", b"", 3, 2.0, 900, 4.0)), News).pace == Pace(2.0, 900, 4.0, 3)


def test_the_estimate_is_within_a_factor_of_two_of_a_measured_worker():
    """A second node in a real `addition` swarm, with a version of 40 kB every 1.6 s."""
    pace = Pace(1.6, 40_000, 3.5, version_groups=32.0)
    use = worker_footprint(RECIPE, usual_plan(RECIPE, BUILTIN), pace, 10**10)
    for told, measured in ((use.traffic.down, 1.95e9), (use.traffic.up, 0.86e9), (use.memory_bytes, 664e6)):
        assert measured / 2 < told < 2 * measured
    assert "guess" not in f"{use.traffic} {use.disk_text}"


@pytest.mark.parametrize(
    ("num_groups", "pace", "measured"), [(32, Pace(0.62, 115_000, 3.6), 257e9), (8, Pace(0.22, 150_000, 3.6), 317e9)]
)
def test_a_leaders_daily_writes_are_within_a_factor_of_two_of_measured_ones(num_groups, pace, measured):
    """Real lone nodes after `swarm create addition`, by the kernel's count for all their processes."""
    learner = RECIPE.learner.model_copy(update={"groups_per_step": num_groups, "learning_rate": 0.0015})
    recipe = RECIPE.model_copy(update={"learner": learner})
    for known in (None, pace):
        told = learner_footprint(recipe, usual_plan(recipe, BUILTIN), known, 10**10).daily_write_bytes
        assert measured / 2 < told < 2 * measured


def test_the_guess_before_the_first_version_is_near_that_worker_too():
    use = worker_footprint(RECIPE, usual_plan(RECIPE, BUILTIN), None, 10**10)
    assert 1.95e9 / 2 < use.traffic.down < 2 * 1.95e9 and "guess" in str(use.traffic)

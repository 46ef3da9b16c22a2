"""The list of limits that only a long run reaches stays complete."""

import pkgutil
import re

from tests.sim.long_run_limits import PACKAGE, SHRUNK, UNCHANGED

DAEMON = ("allocation", "core", "evaluation", "groups", "leadership", "learner", "node", "peers", "trust", "versions")
LISTED = {*SHRUNK, *(limit for limits in UNCHANGED.values() for limit in limits)}


def value_of(limit):
    return pkgutil.resolve_name(f"p2prl.{limit}")


def test_every_long_period_of_the_daemon_is_listed():
    periods = {
        ".".join((*path.relative_to(PACKAGE).with_suffix("").parts, name))
        for package in DAEMON
        for path in (PACKAGE / package).rglob("*.py")
        for name in re.findall(r"^(\w+(?<!_PER)_S) = \w", path.read_text(), re.MULTILINE)
    }
    assert {limit for limit in periods if value_of(limit) >= 600} - LISTED == set()


def test_every_listed_limit_exists_and_shrinks():
    assert [limit for limit in LISTED if value_of(limit) <= SHRUNK.get(limit, 0)] == []

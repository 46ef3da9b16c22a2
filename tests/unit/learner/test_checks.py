"""Which gradients the leader recomputes, and whom their mismatches count against."""

import random

import pytest

from p2prl.learner.committee.checks import GradientChecks


@pytest.mark.slow
@pytest.mark.parametrize(("fails", "least", "most"), [(0.9, 2, 40), (0.002, 10_000, 10**9)], ids=["liar", "honest"])
def test_parts_until_a_trusted_member_is_put_out(fails: float, least: int, most: int) -> None:
    """`fails` is the share of its checks that fail, which `benchmarks.audits.part_checks` measures."""
    checks, source, num_partials = GradientChecks("leader"), random.Random(0), 50_000
    for _ in range(num_partials):
        checks.num_partials[peer := str(len(checks.barred))] = 100
        if checks.should_check(peer, "stranger", source.random()) and source.random() < fails:
            checks.record_failure(peer, "stranger")
    assert least <= num_partials / max(1, len(checks.barred)) <= most


@pytest.mark.parametrize(
    ("looks_old", "least", "most"), [(0.926, 33, 40), (0.161, 5000, 10**9)], ids=["liar", "honest"]
)
def test_parts_until_an_old_parent_is_found_in_bfloat16(looks_old: float, least: int, most: int) -> None:
    """`looks_old` is the share of its gradients that match the older weights better, at worst for the honest member."""
    checks, source, num_partials, num_found = GradientChecks("leader"), random.Random(0), 100_000, 0
    for _ in range(num_partials):
        checks.num_partials[peer := str(num_found)] = 100
        if checks.should_check(peer, "roster", source.random()):
            num_found += checks.record_staleness(peer, source.random() < looks_old)
    assert least <= num_partials / max(1, num_found) <= most


@pytest.mark.parametrize(
    ("standing", "results", "barred", "is_outvoted"),
    [
        ("friend", "ab", set(), False),
        ("friend", "aaaa", {"a"}, False),
        ("friend", "aaA", set(), False),
        ("friend", "abCab", {"a", "b"}, False),
        ("friend", "ABCabab", {"leader"}, True),
        ("friend", "ababA", set(), False),
        ("roster", "aaA", {"a"}, False),
        ("roster", "abab", {"a", "b"}, True),
        ("stranger", "abab", {"a", "b"}, False),
    ],
)
def test_mismatches_count_against_the_minority(standing, results, barred, is_outvoted):
    """Each letter is a check of that member, and a capital one has passed."""
    checks = GradientChecks("leader")
    for result in results:
        record = checks.record_match if result.isupper() else checks.record_failure
        record(result.lower(), standing)
    assert (checks.barred, checks.is_outvoted) == (barred, is_outvoted)

"""The lead goes to a learner that is clearly faster by measurement, and has stayed online."""

from types import SimpleNamespace

import pytest

from p2prl.leadership.heirs import KEPT_STEPS, MIN_STEPS, RETRIAL_S, STEADY_S, Heirs


def info(peer, planned_speed=100, uplink=0, num_setbacks=0):
    return SimpleNamespace(peer_id=peer, planned_speed=planned_speed, uplink=uplink, num_setbacks=num_setbacks)


def publish(heirs, learner, wall_s, num_steps=MIN_STEPS, **metrics):
    for _ in range(num_steps):
        heirs.on_version(
            SimpleNamespace(learner=learner, parts=(), metrics={"tokens": 1e3, "wall_s": wall_s} | metrics)
        )


def chosen_after_s(heirs, other, is_online=lambda now: True):
    for now in range(0, 4000, 5):
        heirs.observe(["other"] * is_online(now), now)
        if heirs.choose(info("me"), {"other": other}, now):
            return now
    return None


@pytest.mark.parametrize(("checked", "after_s"), [(False, STEADY_S), (True, None)])
def test_a_leader_that_is_too_slow_for_a_single_group_hands_over(checked, after_s):
    heirs = Heirs("me", token_bytes=100.0)
    part = SimpleNamespace(member="other", speed=100, num_groups=8, checked=checked)
    for _ in range(MIN_STEPS):
        heirs.on_version(SimpleNamespace(learner="me", parts=(part,), metrics={"wall_s": 10.0}))
    assert chosen_after_s(heirs, info("other")) == after_s


@pytest.fixture
def heirs():
    heirs = Heirs("me", token_bytes=100.0)
    publish(heirs, "me", 10.0)
    return heirs


@pytest.mark.parametrize(
    ("wall_s", "announced", "after_s"),
    [
        (7.0, {"planned_speed": 1}, STEADY_S),
        (9.0, {"planned_speed": 10**9}, None),
        (None, {"planned_speed": 200}, STEADY_S),
        (None, {"planned_speed": 190}, None),
        (1.0, {"uplink": 10**4}, None),
        (1.0, {"num_setbacks": 2}, 4 * STEADY_S),
    ],
)
def test_an_announced_speed_counts_only_until_one_is_measured(heirs, wall_s, announced, after_s):
    if wall_s:
        publish(heirs, "other", wall_s)
    assert chosen_after_s(heirs, info("other", **announced)) == after_s


def test_a_fast_learner_that_a_game_has_slowed_is_tried_again(heirs):
    publish(heirs, "other", 1.0)
    publish(heirs, "other", 30.0, KEPT_STEPS)
    assert chosen_after_s(heirs, info("other")) == RETRIAL_S


def test_a_new_leader_is_not_judged_by_its_last_turn(heirs):
    publish(heirs, "other", 5.0)
    publish(heirs, "me", 1.0, num_steps=1)
    assert chosen_after_s(heirs, info("other")) is None


def test_skipped_steps_prove_no_speed(heirs):
    publish(heirs, "other", 0.1, skipped=1.0)
    assert chosen_after_s(heirs, info("other")) is None


def test_a_leader_that_mostly_waits_for_groups_stays(heirs):
    publish(heirs, "me", 10.0, KEPT_STEPS, wait_s=50.0)
    publish(heirs, "other", 1.0)
    assert chosen_after_s(heirs, info("other")) is None


def test_a_learner_that_comes_and_goes_is_no_heir(heirs):
    publish(heirs, "other", 1.0)
    assert chosen_after_s(heirs, info("other"), lambda now: now % 100 < 80) is None


@pytest.mark.parametrize(("num_steps", "after_s"), [(MIN_STEPS, 4 * STEADY_S), (KEPT_STEPS, STEADY_S)])
def test_each_offer_doubles_the_wait_until_one_pays_off(heirs, num_steps, after_s):
    heirs.offered("other")
    heirs.offered("other")
    publish(heirs, "other", 1.0, num_steps)
    assert chosen_after_s(heirs, info("other")) == after_s

"""Announced groups: new once, pulled from one source at a time, bounded."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from p2prl.groups.pull_queue import MAX_CLASSIFIED, MAX_EXPIRED, MAX_SEEN, NUM_RECLASSIFIED, PullQueue, PullRules
from p2prl.records import Announcement, GroupHeader, Version
from p2prl.versions.chain.manifest import short_id


def header(i: int, step: int = 0) -> GroupHeader:
    return GroupHeader(i.to_bytes(8, "big") * 4, 1000, Version(1, step, bytes(32)), 8, 0.5)


def announce(queue: PullQueue, worker: str, *headers: GroupHeader, now: float = 0.0) -> tuple[GroupHeader, ...]:
    return queue.heard(Announcement(worker, headers), now)


def pulled(pulls) -> list[tuple[str, list[int]]]:
    return [(pull.peer, [int.from_bytes(h.id[:8], "big") for h in pull.headers]) for pull in pulls]


def known(queue: PullQueue) -> tuple[tuple[str, GroupHeader], ...]:
    return tuple((entry.worker, entry.header) for entry in queue._entries.values())


def test_a_header_is_new_once():
    queue = PullQueue()
    assert announce(queue, "a", header(1), header(2)) == (header(1), header(2))
    assert announce(queue, "a", header(2), header(3)) == (header(3),)
    assert header(1).id in queue and header(9).id not in queue and len(queue) == 3


def test_pulls_are_grouped_by_maker_newest_versions_first():
    queue = PullQueue()
    announce(queue, "a", header(1, step=3), header(2, step=5))
    announce(queue, "b", header(3, step=4))
    assert pulled(queue.to_pull(0.0, 10)) == [("a", [2, 1]), ("b", [3])]
    assert queue.to_pull(0.0, 10) == ()


def test_the_limit_counts_bodies_on_their_way():
    queue = PullQueue()
    announce(queue, "a", *(header(i) for i in range(5)))
    assert pulled(queue.to_pull(0.0, 2)) == [("a", [0, 1])]
    queue.have(header(0).id)
    assert pulled(queue.to_pull(0.0, 2)) == [("a", [2])]
    assert queue.num_waiting() == 4
    assert tuple(queue.missing(())) == (("a", header(0)),)


def test_requests_are_cut_into_batches():
    queue = PullQueue(PullRules(batch=2))
    announce(queue, "a", *(header(i) for i in range(5)))
    assert pulled(queue.to_pull(0.0, 10)) == [("a", [0, 1]), ("a", [2, 3]), ("a", [4])]


def test_after_a_failure_another_holder_is_asked_then_back_off_then_given_up():
    queue = PullQueue(PullRules(max_attempts=3, backoff_s=1.0))
    announce(queue, "a", header(1))
    queue.announced("b", "a", (header(1),), 0.0)
    assert pulled(queue.to_pull(0.0, 1)) == [("a", [1])]
    assert not queue.failed(header(1).id, "b", 0.1)  # not the one that was asked
    assert not queue.failed(header(1).id, "a", 0.1)
    assert pulled(queue.to_pull(0.1, 1)) == [("b", [1])]
    assert not queue.failed(header(1).id, "b", 0.2)
    assert queue.to_pull(2.1, 1) == ()
    assert pulled(queue.to_pull(2.2, 1)) == [("a", [1])]
    assert queue.failed(header(1).id, "a", 2.3)
    assert queue.to_pull(99.0, 1) == () and queue.num_waiting() == 0
    queue.announced("c", "a", [header(1)], 100.0)  # somebody turns up who has it
    assert pulled(queue.to_pull(100.0, 1)) == [("c", [1])]


def test_a_pull_without_an_end_fails_by_itself():
    queue = PullQueue(PullRules(pull_s=15.0))
    announce(queue, "a", header(1))
    queue.to_pull(0.0, 1)
    queue.announced("b", "a", (header(1),), 0.0)
    assert queue.to_pull(14.9, 1) == ()
    assert pulled(queue.to_pull(15.0, 1)) == [("b", [1])]


def test_a_thief_of_an_id_does_not_hide_its_maker():
    queue = PullQueue()
    announce(queue, "thief", header(1))
    announce(queue, "maker", header(1))
    assert pulled(queue.to_pull(0.0, 1)) == [("thief", [1])]
    queue.failed(header(1).id, "thief", 0.1)
    assert pulled(queue.to_pull(0.1, 1)) == [("maker", [1])]


def test_trained_groups_are_not_new_again_until_their_branch_loses():
    queue = PullQueue()
    announce(queue, "a", header(1))
    queue.forget([header(1).id])
    assert announce(queue, "a", header(1)) == () and len(queue) == 0
    queue.reopen([header(1).id])
    assert announce(queue, "a", header(1)) == (header(1),)


def test_old_ones_expire_by_time_and_by_version():
    queue = PullQueue()
    announce(queue, "a", header(1, step=1), header(2, step=9), now=0.0)
    announce(queue, "a", header(3, step=9), now=50.0)
    assert queue.expire(50.0, 60.0, min_step=5) == (header(1).id,)
    assert queue.expire(61.0, 60.0) == (header(2).id,)
    assert [h for _, h in known(queue)] == [header(3, step=9)]


def test_one_maker_cant_push_out_the_others():
    queue = PullQueue(PullRules(max_per_announcer=3, max_groups=10))
    announce(queue, "quiet", header(1))
    for i in range(10, 60):
        announce(queue, "loud", header(i))
    assert [h for worker, h in known(queue) if worker == "quiet"] == [header(1)]
    assert len(queue) == 4


def test_nobody_can_push_out_a_makers_groups_in_its_name():
    queue = PullQueue(PullRules(max_per_announcer=3))
    announce(queue, "maker", header(1))
    queue.announced("liar", "maker", [header(2)], 0.0)  # a group of the worker's that we had not heard of
    announce(queue, "maker", header(2))
    for i in range(10, 60):
        queue.announced("liar", "maker", [header(i)], 1.0)
    assert [h for _, h in known(queue)][:2] == [header(1), header(2)] and len(queue) == 5


def test_a_makers_own_header_counts_whatever_was_told_before():
    queue = PullQueue()
    lie = header(1, step=99)
    queue.announced("liar", "maker", [lie], 0.0)
    announce(queue, "maker", header(1))
    queue.announced("liar", "maker", [lie], 1.0)
    assert known(queue) == (("maker", header(1)),)


def test_a_crowd_pushes_out_its_own_first_and_nobodys_for_good():
    queue = PullQueue(PullRules(max_groups=8))
    announce(queue, "quiet", header(1))
    for i in range(10, 100):
        announce(queue, f"loud {i % 3}", header(i))
    assert known(queue)[0] == ("quiet", header(1)) and len(queue) == 8
    assert announce(queue, "loud 0", header(12)) == (header(12),)


def test_a_peer_that_answers_nothing_does_not_keep_others_bodies_waiting():
    queue = PullQueue(PullRules(max_asked=4))
    for i in range(100, 164):
        announce(queue, "silent", header(i, step=2**40))
    announce(queue, "honest", *(header(i) for i in range(3)))
    asked = dict(pulled(queue.to_pull(0.0, 6)))
    assert asked["honest"] == [0, 1, 2] and len(asked["silent"]) == 3
    assert len(dict(pulled(queue.to_pull(1.0, 60)))["silent"]) == 1


def test_own_groups_are_known_and_held():
    queue = PullQueue()
    queue.own("me", header(1), 0.0)
    assert queue.to_pull(0.0, 9) == () and tuple(queue.missing(())) == (("me", header(1)),)


@given(st.sets(st.integers(0, 200)), st.sets(st.integers(0, 200)))
def test_a_digest_exchange_finds_exactly_what_is_missing(ours, theirs):
    mine, other = PullQueue(), PullQueue()
    for queue, held in ((mine, ours), (other, theirs)):
        for i in sorted(held):
            queue.own("me", header(i), 0.0)
    assert [missing for _, missing in mine.missing(other.digest())] == [header(i) for i in sorted(ours - theirs)]


@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 40)), max_size=120))
def test_tables_are_bounded_whatever_is_announced(plan):
    queue = PullQueue(PullRules(max_groups=10, max_per_announcer=6, max_done=12, max_sources=2))
    for now, (worker, i) in enumerate(plan):
        announce(queue, worker, header(i), now=float(now))
        for pull in queue.to_pull(float(now), 4):
            queue.failed(pull.headers[0].id, pull.peer, float(now))
        assert len(queue) <= 10 and len(queue._done) <= 12
        assert all(len(entry.sources) <= 2 for entry in queue._entries.values())
        assert sum(map(len, queue._shares.ids.values())) == sum(map(len, queue._by_step.values())) == len(queue)


def test_new_tellers_have_a_quarter_of_the_pulls_and_those_of_one_network_one_place():
    queue = PullQueue()
    for number in range(40):  # "n0" to "n9" are new; the first eight share a network
        announce(queue, f"n{number % 10}", header(number))
    for number in range(40, 60):
        announce(queue, "old", header(number))
    pulls = queue.to_pull(0.0, 16, lambda peer: peer != "old", lambda peer: "crowd" if peer < "n8" else peer)
    counts = Counter({pull.peer: len(pull.headers) for pull in pulls})
    assert counts["old"] == 12 and counts.total() == 16
    assert counts["n8"] and counts["n9"], "the crowd of eight does not hide them"
    assert not queue.to_pull(0.0, 16, lambda peer: True)


def test_of_thousands_of_tellers_few_are_judged_at_once_and_each_in_its_turn():
    queue, judged, proven = PullQueue(), list[str](), {"k1999"}
    for number in range(2000):
        announce(queue, f"k{number}", header(number))

    def served_in(num_calls: int) -> set[str]:
        served = set[str]()
        for _ in range(num_calls):
            judged.clear()
            served |= {
                pull.peer for pull in queue.to_pull(0.0, 16, lambda key: judged.append(key) or key not in proven)
            }
            assert len(judged) <= MAX_CLASSIFIED
        return served

    assert served_in(2000 // (MAX_CLASSIFIED - NUM_RECLASSIFIED) + 1) == {"k0", "k1", "k2", "k3", "k1999"}
    proven.add("k1500")
    assert served_in(2000 // NUM_RECLASSIFIED + 1) == {"k1500"}


def test_a_crowd_of_new_keys_hides_no_group_from_calls_that_see_a_part_of_the_queue():
    queue = PullQueue()
    announce(queue, "proven", header(0, step=0))
    for number in range(1, 3 * MAX_SEEN):
        announce(queue, f"k{number}", header(number, step=1))
    pulls = [pull for _ in range(3) for pull in queue.to_pull(0.0, 16, lambda key: key != "proven")]
    assert len(pulls) == 5 and "proven" in {pull.peer for pull in pulls}


def test_many_old_groups_are_forgotten_in_parts():
    queue = PullQueue()
    for number in range(MAX_EXPIRED + 3):
        announce(queue, f"k{number}", header(number, step=int(number == 1)))
    assert [len(queue.expire(0.0, 60.0, min_step=1)) for _ in range(3)] == [MAX_EXPIRED, 2, 0]
    assert known(queue) == (("k1", header(1, step=1)),)


def test_a_group_with_a_trained_short_id_is_pulled_only_after_its_version_lost():
    queue, listed = PullQueue(), [short_id(header(1).id)]
    announce(queue, "a", header(1), header(2))
    queue.trained(listed)
    assert announce(queue, "a", header(1)) == () and pulled(queue.to_pull(0.0, 10)) == [("a", [2])]
    queue.reopen(listed)
    assert announce(queue, "a", header(1)) == (header(1),)

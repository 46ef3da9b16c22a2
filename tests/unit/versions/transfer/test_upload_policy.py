"""To whom a piece is uploaded, and to whom others are referred."""

from hypothesis import given
from hypothesis import strategies as st

from p2prl.versions.transfer import upload_policy
from p2prl.versions.transfer.upload_policy import HOLDER, LEARNER, UploadPolicy, UploadRules

X = bytes(32)
WIDE = UploadRules(copies=3, piece_at_once=99, peers_at_once=99)


def give(policy: UploadPolicy, index: int, peer: str, now: float, content: bytes = X) -> bool:
    """Whether the piece is served; then it is sent within 0.1 s."""
    if policy.refer(WIDE, content, index, peer, (), now) is not None:
        return False
    with policy.upload(content, index, peer, now) as upload:
        upload.given_at = now + 0.1
    return True


def is_served(policy: UploadPolicy, index: int, peer: str, without: tuple[str, ...], now: float) -> bool:
    return policy.refer(WIDE, X, index, peer, without, now) is None


def test_three_peers_get_a_piece_and_the_fourth_is_referred_to_them():
    policy = UploadPolicy(is_new=lambda peer: False)
    assert [give(policy, 0, peer, 0.0) for peer in "abcd"] == [True, True, True, False]
    assert policy.refer(WIDE, X, 0, "d", (), 1.0) == ("a", "b", "c")
    assert give(policy, 1, "d", 1.0), "no peer has another piece yet"


def test_more_copies_are_given_when_the_first_peers_are_useless():
    policy = UploadPolicy(is_new=lambda peer: False)
    for peer in "abc":
        give(policy, 0, peer, 0.0)
    assert not is_served(policy, 0, "d", ("a", "b", "c"), 1.0), "they may still be writing it to the disk"
    assert is_served(policy, 0, "d", ("a", "b", "c"), 4.0)
    assert not is_served(policy, 0, "d", (), 4.0)


def test_an_upload_that_was_broken_off_is_no_copy():
    policy = UploadPolicy(is_new=lambda peer: False)
    assert give(policy, 0, "a", 0.0) and give(policy, 0, "b", 0.0)
    with policy.upload(X, 0, "c", 0.0):
        assert not is_served(policy, 0, "d", (), 0.5)
    assert is_served(policy, 0, "d", (), 0.5)


def test_an_upload_that_stalls_delays_nobody():
    policy = UploadPolicy(is_new=lambda peer: False)
    with policy.upload(X, 0, "a", 0.0) as first, policy.upload(X, 0, "b", 0.0):
        for second in range(12):
            first.moved = float(second)
        assert policy.refer(LEARNER, X, 0, "c", (), 9.0) == ("a", "b")
        assert policy.refer(LEARNER, X, 0, "c", (), 11.0) == ("a",), "b makes no progress"
        first.moved = LEARNER.slow_s + 0.1
        assert policy.refer(LEARNER, X, 0, "c", (), LEARNER.slow_s + 0.1) is None, "a is too slow to wait for"


def test_few_peers_are_served_at_a_time():
    policy = UploadPolicy(is_new=lambda peer: False)
    with policy.upload(X, 0, "a", 0.0), policy.upload(X, 1, "b", 0.0), policy.upload(X, 2, "c", 0.0):
        assert policy.refer(LEARNER, X, 9, "d", (), 0.0) == ()
        assert policy.refer(LEARNER, X, 0, "b", (), 0.0) == ("a",), "this piece is being uploaded"
        assert policy.refer(LEARNER, X, 9, "a", (), 0.0) is None, "a is one of the three"
        assert policy.refer(LEARNER, bytes(31) + b"y", 0, "d", (), 0.0) is None, "another content"


def test_a_peer_has_a_limited_number_of_uploads_in_memory():
    policy = UploadPolicy(is_new=lambda peer: False)
    uploads = [policy.upload(bytes([number]) * 32, 0, "a", 0.0) for number in range(HOLDER.uploads_per_peer)]
    for upload in uploads:
        assert policy.refer(HOLDER, X, 0, "a", (), 0.0) is None
        upload.__enter__()
    assert policy.refer(HOLDER, X, 0, "a", (), 0.0) is not None
    assert policy.refer(HOLDER, X, 0, "b", (), 0.0) is None


def test_a_peer_that_takes_a_piece_again_and_again_delays_nobody():
    policy, now = UploadPolicy(is_new=lambda peer: False), 0.0
    with policy.upload(X, 0, "hog", now):
        assert policy.refer(LEARNER, X, 0, "b", (), now + 1) is not None, "the first time it may be honest"
    for _ in range(3):
        now += 9.0
        with policy.upload(X, 0, "hog", now):
            assert policy.refer(LEARNER, X, 0, "b", ("hog",), now + 1) is None


def test_a_starving_peer_is_served_after_a_while_whoever_has_the_piece():
    """More peers may have taken it than the starving one can name."""
    policy = UploadPolicy(is_new=lambda peer: False)
    for peer in "abc":
        give(policy, 0, peer, 0.0)
    assert not is_served(policy, 0, "d", ("d",), 1.0)
    assert not is_served(policy, 0, "d", ("d",), WIDE.patience_s)
    assert not is_served(policy, 0, "d", ("x",), 1.0 + WIDE.patience_s), "it gets pieces from others"
    assert is_served(policy, 0, "d", ("d",), 1.0 + WIDE.patience_s)


@given(st.lists(st.tuples(st.sampled_from("abcdef"), st.integers(0, 2), st.booleans()), max_size=60))
def test_a_learner_gives_at_most_three_copies_to_peers_that_name_nobody(requests: list):
    policy, now = UploadPolicy(is_new=lambda peer: False), 0.0
    holders: dict[int, set[str]] = {}
    for peer, index, is_whole in requests:
        now += 1.0
        referrals = policy.refer(LEARNER, X, index, peer, (), now)
        held = holders.setdefault(index, set())
        assert referrals is None or set(referrals) <= held - {peer}
        if referrals is None:
            with policy.upload(X, index, peer, now) as upload:
                upload.given_at = now if is_whole else None
            held.add(peer) if is_whole else held.discard(peer)
    assert all(len(held) <= 3 for held in holders.values())


def test_contents_that_take_turns_are_counted_each():
    policy = UploadPolicy(is_new=lambda peer: False)
    given_away = [
        give(policy, 0, f"peer {number}", float(number), bytes([each]) * 32)
        for number in range(20)
        for each in range(100)
    ]
    assert sum(given_away) == 3 * 100


def test_the_tables_are_bounded(monkeypatch):
    for name in ("MAX_PIECES", "MAX_COPIES", "MAX_REFUSED"):
        monkeypatch.setattr(upload_policy, name, 5)
    policy = UploadPolicy(is_new=lambda peer: False)
    for number in range(100):
        give(policy, 0, f"peer {number}", float(number))
    for number in range(100):
        with policy.upload(X, number, "a", 0.0), policy.upload(X, 0, f"other {number}", 0.0):
            pass
    assert len(policy._uploads) == len(policy._refused) == 5
    assert max(map(len, policy._uploads.values())) == 5 and not policy._running

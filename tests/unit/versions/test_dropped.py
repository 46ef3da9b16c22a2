"""Which versions count as dropped where the chain has gaps, and which dropped branches stay on a small disk."""

import pytest

from p2prl.node.notices.branch_notices import num_left_behind
from p2prl.records import Version
from p2prl.versions.chain.forks import Fork
from p2prl.versions.chain.tree import TreeNode
from p2prl.versions.dropped import DroppedBranch, to_evict


def link(term, step, learner):
    return TreeNode(id=b"", version=Version(term, step, bytes(32)), parent_id=b"", learner=learner, num_groups=step)


@pytest.mark.parametrize(
    ("first_new", "at_learner", "at_worker"),
    [((2, 65, "bob"), 6, 6), ((2, 128, "ann"), 0, 0), ((2, 128, "bob"), 6, 6), ((3, 128, "bob"), 6, 0)],
)
def test_a_long_absence_alone_is_no_loss(first_new, at_learner, at_worker):
    fork = Fork(64, tuple(link(2, step, "ann") for step in range(65, 71)), (link(*first_new),))
    assert (fork.num_dropped("ann"), fork.num_dropped("eve")) == (at_learner, at_worker)
    assert fork.is_exact == (first_new[1] == 65)


@pytest.mark.parametrize(("max_bytes", "evicted"), [(40, []), (30, [5]), (0, [5, 9])])
def test_the_longest_and_the_latest_branch_stay_however_small_the_disk_is(max_bytes, evicted):
    branches = [
        DroppedBranch(head=link(1, step, "").version, fork_step=0, is_exact=True, rival="", dropped_at=0, num_bytes=10)
        for step in (9, 50, 5, 3)
    ]
    assert [branch.num_versions for branch in to_evict(branches, max_bytes)] == evicted


@pytest.mark.parametrize(
    ("start_step", "ancestors", "num_lost"), [(4, "dcba", 0), (2, "ba", 2), (5, "zyxwa", 3), (9, "zy", 0), (1, "", 3)]
)
def test_a_successor_leaves_behind_what_its_first_version_does_not_descend_from(start_step, ancestors, num_lost):
    own = [(4, b"d"), (3, b"c"), (2, b"b"), (1, b"a")]
    assert num_left_behind(own, start_step, [name.encode() for name in ancestors]) == num_lost

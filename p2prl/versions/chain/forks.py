"""Find the versions that a node gives up when its head moves to another branch. Pure."""

from typing import NamedTuple

from p2prl.versions.chain.tree import TreeNode, VersionTree

MIN_REPORTED = 3  # versions; every failover may drop the one or two that were under way


class Fork(NamedTuple):
    """The two branches after their common ancestor, which has `step`, each with its oldest version first."""

    step: int
    old: tuple[TreeNode, ...]
    new: tuple[TreeNode, ...]
    is_revoked: bool = False  # The owner or founder has taken the whole old branch back.

    @property
    def is_exact(self) -> bool:
        """Whether the branches part right after `step`. Nodes forget old manifests, so they may also part later."""
        return self.is_revoked or all(
            branch[0].version.step == self.step + 1 for branch in (self.old, self.new) if branch
        )

    @property
    def ends_in_gap(self) -> bool:
        """Whether the old head lies in a gap of the new chain, as after a long absence. That chain may then contain it."""
        is_in_gap = bool(self.old and self.new) and self.new[0].version.step > self.old[-1].version.step
        return is_in_gap and not self.is_revoked

    @property
    def most_dropped(self) -> int:
        """How many versions are lost at most. None are if the old head's learner went on in the same term."""
        if not self.old:
            return 0
        head = self.old[-1]
        if self.ends_in_gap and (self.new[0].version.term, self.new[0].learner) == (head.version.term, head.learner):
            return 0
        return head.version.step - self.step

    def num_dropped(self, me: str) -> int:
        """Return `most_dropped`, or 0 if a later leader has probably built on the head that node `me` got from a peer."""
        if self.ends_in_gap and self.new[0].version.term > self.old[-1].version.term and self.old[-1].learner != me:
            return 0
        return self.most_dropped


def find_fork(tree: VersionTree, old_head: bytes, new_head: bytes) -> Fork:
    ancestor = tree.common_ancestor(old_head, new_head)
    old = tree.branch(ancestor, old_head)
    return Fork(
        step=tree.link(ancestor).version.step,
        old=tuple(map(tree.link, old)),
        new=tuple(map(tree.link, tree.branch(ancestor, new_head))),
        is_revoked=tree.is_valid(ancestor) and not any(map(tree.is_valid, old)) and bool(old),
    )

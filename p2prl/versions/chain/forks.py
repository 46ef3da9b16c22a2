"""Find the versions that a node gives up when its head moves to another branch. Pure."""

from typing import NamedTuple

from p2prl.versions.chain.tree import TreeNode, VersionTree

MIN_REPORTED = 3  # versions; every failover may drop the one or two that were under way


class Fork(NamedTuple):
    """The two branches after their common ancestor, which has `step`, each with its oldest version first."""

    step: int
    old: tuple[TreeNode, ...]
    new: tuple[TreeNode, ...]

    @property
    def is_exact(self) -> bool:
        """Whether the branches part right after `step`. Nodes forget old manifests, so they may also part later."""
        return all(branch[0].version.step == self.step + 1 for branch in (self.old, self.new) if branch)

    def num_dropped(self, me: str) -> int:
        """Return how many versions node `me` loses at most.

        After a long absence, its head lies in a gap of the new chain, and only the terms around the gap give a hint. If they
        leave it open whether the swarm built on that head, it counts as lost only for the node that trained it.
        """
        if not self.old:
            return 0
        head = self.old[-1]
        if self.new and self.new[0].version.step > head.version.step:
            later = self.new[0]
            is_same_turn = (later.version.term, later.learner) == (head.version.term, head.learner)
            if is_same_turn or (later.version.term > head.version.term and head.learner != me):
                return 0
        return head.version.step - self.step


def find_fork(tree: VersionTree, old_head: bytes, new_head: bytes) -> Fork:
    ancestor = tree.common_ancestor(old_head, new_head)
    return Fork(
        step=tree.link(ancestor).version.step,
        old=tuple(map(tree.link, tree.branch(ancestor, old_head))),
        new=tuple(map(tree.link, tree.branch(ancestor, new_head))),
    )

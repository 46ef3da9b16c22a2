"""Keeps the leader from training on rewards that it must not believe.

Waiting groups keep the rewards that an earlier leader signed, also when a rollback returns them. Those of a learner that
was revoked or stopped, or whose judge differs from this node's, are forgotten, and the groups are scored again. Episodes
can't be, so groups with a revoked host's receipt are refused, without blame for their workers.
"""

from p2prl.core.context import NodeContext
from p2prl.groups.store import Groups
from p2prl.groups.verdicts import Verdicts
from p2prl.records import Hash
from p2prl.runtime import codec


class RewardVetting:
    def __init__(self, context: NodeContext, groups: Groups, verdicts: Verdicts) -> None:
        self._context = context
        self._groups = groups
        self._verdicts = verdicts

    async def vet(self, group_ids: tuple[Hash, ...]) -> bool:
        """Return whether these groups may be trained on. If not, deal with all waiting groups like them."""
        if not self._context.recipe.has_reward_code:
            return True
        if not [group_id for group_id in group_ids if await self._reject(group_id)]:
            return True
        for row in self._groups.to_train():
            await self._reject(row.id)
        return False

    def _is_learner(self, peer: str) -> bool:
        return self._context.rosters.may_learn(peer) and not self._context.shuts_out(peer)

    async def _reject(self, group_id: Hash) -> bool:
        context = self._context
        for group in (await self._groups.load_one(group_id)).values() if context.recipe.has_tools else ():
            if not self._is_learner(codec.signer_of(group.receipt)):
                self._verdicts.refuse(group.worker, group_id, "unknown_host")
                return True
        signed = self._groups.signed_rewards(group_id)
        scorer = codec.signer_of(signed) if signed else ""
        if self._is_learner(scorer) and not context.trust.judges.differs(scorer):
            return False
        self._groups.forget_rewards(group_id)
        return True

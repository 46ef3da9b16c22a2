"""Lets a volunteer of a public swarm rest while the leader does not need it.

A node that is released first finishes its groups, and fetches the version that the swarm had then, so that its owner can
see the model. Then it pauses: it ends its engine and trainer, and follows no versions. It goes on asking the leader, whose
answer calls it back. Learners never rest, and neither does anybody under a leader whose release does not know the call.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from p2prl.errors import PeerError
from p2prl.leadership import duty
from p2prl.leadership.duty import Duty, DutyRequest
from p2prl.node.stores import Stores
from p2prl.rollout.loop import RolloutLoop
from p2prl.runtime import codec

POLL_S = 1.0
FINISH_S = 600.0  # A released node rests after this time, even if groups of it still wait.
NUM_JUDGED = 15  # A node counts as idle by the time of this many calls.
IDLE_SHARE = 0.5
UNDECIDED = Duty(generates=None)


class Resting:
    """`visit` calls some peers, which makes them neighbours."""

    def __init__(
        self, stores: Stores, rollout: RolloutLoop | None, visit: Callable[[Sequence[str]], Awaitable[None]]
    ) -> None:
        self._stores = stores
        self._context = stores.context
        self._rollout = rollout
        self._visit = visit
        self._idle_marks = deque[tuple[float, float]](
            maxlen=NUM_JUDGED
        )  # Each has a time, and the idle time until then.
        self._released: tuple[float, int] | None = None  # when, and the swarm's step then
        self._tokens_at_rest = 0  # The rollout loop had sampled so many when this node was last off duty.

    async def run(self) -> None:
        context = self._context
        leadership = self._stores.leadership
        asked = ""
        ask_at = -math.inf
        while True:
            leader = leadership.leader
            if context.rosters.may_learn(context.me):
                if asked or not self._stores.groups.outbox.is_on_duty:  # The roster has just named this node.
                    self._follow(UNDECIDED)
                asked = ""
            elif leader and context.pause.is_available and (leader != asked or context.now() >= ask_at):
                asked = leader
                ask_at = context.now() + await self._ask(leader)
            await asyncio.sleep(POLL_S)

    async def _ask(self, leader: str) -> float:
        """Ask the leader, act on its answer, and return the seconds until the next call."""
        context = self._context
        outbox = self._stores.groups.outbox
        is_idle = self._is_mostly_idle()
        is_judged = len(self._idle_marks) == NUM_JUDGED or self._rollout is None
        request = DutyRequest(
            is_on_duty=outbox.is_on_duty is not False,
            is_idle=is_idle and is_judged,
            can_generate=context.generates and not context.pause.disk_full,
            is_starting=self._num_tokens == self._tokens_at_rest or (is_idle and not is_judged),
        )
        try:
            answer = codec.decode(await context.transport.call(leader, duty.METHOD, codec.encode(request)), Duty)
        except PeerError as error:
            context.log.blame(error, leader)
            if outbox.is_on_duty is None:  # A leader that is slow to answer must not keep a new node from working.
                self._follow(UNDECIDED)
            return duty.ASK_S
        self._follow(answer)
        await self._visit((*answer.neighbours, *[leader] * (answer.helpers > context.helpers.number)))
        return max(answer.ask_in_s, duty.ASK_S)

    @property
    def _num_tokens(self) -> int:
        return self._rollout.num_tokens if self._rollout else 0

    def _is_mostly_idle(self) -> bool:
        if self._rollout is None:
            return True
        marks = self._idle_marks
        if not self._stores.groups.outbox.is_on_duty:
            marks.clear()
        marks.append((self._context.now(), self._rollout.idle_s))
        (began_at, before_s), (now, idle_s) = marks[0], marks[-1]
        return idle_s - before_s > IDLE_SHARE * (now - began_at)

    def _follow(self, answer: Duty) -> None:
        stores = self._stores
        generates = answer.generates is not False
        stores.groups.outbox.set_duty(generates, is_called=bool(answer.generates), step=answer.step)
        stores.leadership.set_appointed(answer.is_member)
        if generates or answer.is_member:
            self._released = None
        else:
            self._released = self._released or (self._context.now(), stores.leadership.newest.step)
        self._tokens_at_rest = self._tokens_at_rest if generates else self._num_tokens
        self._context.pause.rest(self._has_finished())

    def _has_finished(self) -> bool:
        if self._released is None:
            return False
        stores = self._stores
        released_at, step = self._released
        is_generating = self._rollout is not None and self._rollout.is_generating
        is_done = not is_generating and not stores.groups.outbox.num_waiting() and stores.versions.head.step >= step
        return is_done or self._context.pause.is_resting or self._context.now() - released_at >= FINISH_S

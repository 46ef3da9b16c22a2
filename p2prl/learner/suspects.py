"""Finds the group that makes steps fail, so that one message never stops a swarm. No I/O.

A batch that fails twice is halved until one group is left. After each failure of such a part comes a step of other groups,
which shows whether this machine works. A group is at fault only when it has failed alone, twice, between steps that worked.
An outage of the machine can't look like that, wherever it begins and ends.
"""

from collections.abc import Sequence

from p2prl.records import Hash

NUM_STRIKES = 2


class Suspects:
    def __init__(self) -> None:
        self._failed: frozenset[Hash] = frozenset()  # This is the last batch that failed outside a search.
        self._under_test: tuple[Hash, ...] = ()
        self._strikes: dict[Hash, int] = {}  # Only groups that have failed alone are listed.
        self._has_just_worked = False
        self._needs_control = False

    @property
    def is_searching(self) -> bool:
        return bool(self._under_test or self._strikes)

    def batch(self, chosen: Sequence[Hash], waiting: Sequence[Hash] = ()) -> tuple[Hash, ...]:
        """Return the groups to train on instead of `chosen`. During a search, `waiting` has all that could be."""
        if not chosen:
            return ()
        usable = dict.fromkeys((*chosen, *waiting))
        self._under_test = tuple(group_id for group_id in self._under_test if group_id in usable)
        self._strikes = {group_id: num for group_id, num in self._strikes.items() if group_id in usable}
        others = self._others(chosen) or self._others(waiting)[: len(chosen)]
        if self._needs_control and others:
            return others
        if self._under_test:
            return self._under_test[: max(1, len(self._under_test) // 2)]
        if self._strikes and (self._has_just_worked or not others):
            return (next(iter(self._strikes)),)
        return others

    def _others(self, group_ids: Sequence[Hash]) -> tuple[Hash, ...]:
        suspects = {*self._under_test, *self._strikes}
        return tuple(group_id for group_id in group_ids if group_id not in suspects)

    def failed(self, batch: Sequence[Hash]) -> None:
        """Note that training on `batch` failed."""
        are_suspects = not self._others(batch)
        if are_suspects and len(batch) == 1:
            self._strikes[batch[0]] = self._strikes.pop(batch[0], 0) + self._has_just_worked
            self._under_test = ()
        elif are_suspects:
            self._under_test = tuple(batch)
        elif not self._under_test:
            self._under_test = tuple(group_id for group_id in batch if group_id in self._failed)
            self._failed = frozenset(batch)
        if not are_suspects:  # The machine may be at fault.
            self._strikes = dict.fromkeys(self._strikes, 0)
        self._needs_control = are_suspects
        self._has_just_worked = False

    def worked(self, batch: Sequence[Hash]) -> list[Hash]:
        """Note that training on `batch` worked; return the groups that are now proven to break steps."""
        self._failed = self._failed - frozenset(batch)
        self._under_test = tuple(group_id for group_id in self._under_test if group_id not in batch)
        strikes = {group_id: num for group_id, num in self._strikes.items() if group_id not in batch}
        self._strikes = {group_id: num for group_id, num in strikes.items() if num < NUM_STRIKES}
        self._needs_control = False
        self._has_just_worked = True
        return [group_id for group_id in strikes if group_id not in self._strikes]

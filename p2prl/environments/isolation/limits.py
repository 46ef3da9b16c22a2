"""Call environment code within limits on time and memory.

The limits are for accidents: the node's owner installed the environment, and peers control only completions. Python can't
interrupt a call that stays inside C code, so the kernel ends the process (SIGPROF) when such a call has used `_GRACE_S` of
CPU time beyond its limit. The daemon then asks a new process, one completion at a time.

Invariants: a reward is a number in [0, 1]. Whatever the environment's code does, a call returns or raises RewardFailed.
That requires that no signal handler raises there: Ctrl-C must be ignored, or end the process.
"""

import resource
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Protocol, TypeGuard

import msgspec

from p2prl.environments.mixture import member_of
from p2prl.environments.protocol import (
    Answered,
    ChatEnvironment,
    Conversing,
    Environment,
    Replaying,
    TabularEnvironment,
)
from p2prl.errors import ConfigError, P2prlError


class RewardFailed(P2prlError):
    """The environment's code raised, ran too long or wanted too much memory."""


class RanTooLong(RewardFailed):
    pass


class Guard(Protocol):
    """Returns what `work` returns. Raises RewardFailed if `work` raises or passes its limits."""

    def __call__[T](self, work: Callable[[], T]) -> T: ...


class Guarded:
    """Wraps an environment, or a mixture of them, so that every call into its code runs under `guard`.

    A member is the environment of the mixture that a prompt index belongs to.
    """

    def __init__(self, environment: Environment, guard: Guard) -> None:
        self.environment = environment
        self._guard = guard
        self._implements_cache: dict[tuple[int, type], bool] = {}

    def _implements[P](self, member: Environment, protocol: type[P]) -> TypeGuard[P]:
        """A cached `isinstance`, since checking a runtime protocol takes as long as a simple reward."""
        key = id(member), protocol
        if key not in self._implements_cache:
            self._implements_cache[key] = isinstance(member, protocol)
        return self._implements_cache[key]

    def prompt(self, index: int) -> str:
        member, local_index = member_of(self.environment, index)
        return self._guard(lambda: member.prompt(local_index))

    def messages(self, index: int) -> list[dict[str, str]]:
        """Return the prompt as a chat; that of most environments is one user message."""
        member, local_index = member_of(self.environment, index)
        if self._implements(member, ChatEnvironment):
            return self._guard(lambda: member.messages(local_index))
        return [{"role": "user", "content": self.prompt(index)}]

    def columns(self, index: int) -> dict[str, object]:
        """Return what reward functions get beside the prompt: a row's columns, else the reference as `answer`."""
        member, local_index = member_of(self.environment, index)
        if self._implements(member, TabularEnvironment):
            return self._guard(lambda: member.columns(local_index))
        return dict.fromkeys(("answer", "reference"), next(iter(self.references(index)), None))

    def member(self, index: int) -> Environment:
        return member_of(self.environment, index)[0]

    def references(self, index: int) -> tuple[str, ...]:
        """Return one text per turn; none if the environment knows no reference."""
        member, local_index = member_of(self.environment, index)
        reference = self._guard(lambda: member.answer(local_index)) if self._implements(member, Answered) else None
        return () if reference is None else (reference,) if isinstance(reference, str) else tuple(reference)

    def respond(self, index: int, turns: Sequence[str]) -> str | None:
        """Return the reply to these answers, or None if the conversation is over."""
        member, local_index = member_of(self.environment, index)
        return (
            self._guard(lambda: member.respond(local_index, list(turns)))
            if self._implements(member, Conversing)
            else None
        )

    def responses(self, index: int, turns: Sequence[str]) -> Iterator[str | None]:
        """Yield the reply after each of these turns, computed in one pass if the environment can."""
        member, local_index = member_of(self.environment, index)
        if self._implements(member, Replaying):
            replies = self._guard(lambda: list(member.responses(local_index, list(turns))))
            yield from (replies[number] if number < len(replies) else None for number in range(len(turns)))
        else:
            yield from (self.respond(index, turns[:number]) for number in range(1, len(turns) + 1))

    def reward(self, index: int, turns: Sequence[str]) -> tuple[float, str]:
        member, local_index = member_of(self.environment, index)

        def work() -> tuple[float, str]:
            value, detail = member.reward(
                local_index, list(turns) if self._implements(member, Conversing) else turns[-1]
            )
            return float(value), str(detail)

        value, detail = self._guard(work)
        if not 0.0 <= value <= 1.0:  # true for NaN too
            raise RewardFailed(f"the environment gave {value}, which is not in 0 to 1")
        return value, detail


_REPEAT_S = 0.2  # between alarms, once the time is up
_GRACE_S = 3.0
_MAX_MESSAGE_CHARACTERS = 1000


class Limits(msgspec.Struct, frozen=True):
    """Limits of one call: seconds, and bytes of address space beyond what the process has when the call begins."""

    call_s: float = 5.0
    memory_bytes: int = 2 * 2**30


class _TimedOut(BaseException):
    """Not an Exception, so that `except Exception` in an environment's code does not swallow it."""


class LimitGuard:
    """Implements `Guard` with an alarm and an address-space limit, in the main thread of a child process."""

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self._budgets: list[tuple[float, float]] = []  # deadline and duration of each active `within`

    @contextmanager
    def within(self, seconds: float) -> Iterator[None]:
        """Give all guarded calls in the block one shared time budget. May be nested."""
        self._budgets.append((time.monotonic() + seconds, seconds))
        try:
            yield
        finally:
            self._budgets.pop()

    def __call__[T](self, work: Callable[[], T]) -> T:
        now = time.monotonic()
        call_s = self._limits.call_s
        alarm = _Alarm()
        left_s, budget_s = min([(call_s, call_s), *((end - now, whole) for end, whole in self._budgets)])
        too_long = RanTooLong(f"the environment ran longer than {budget_s:g} s")
        if left_s <= 0:
            raise too_long
        previous = signal.signal(signal.SIGALRM, alarm)
        try:
            with _address_space(self._limits.memory_bytes):
                try:
                    # The alarm repeats, for code that swallows the first one.
                    signal.setitimer(signal.ITIMER_REAL, left_s, _REPEAT_S)
                    signal.setitimer(signal.ITIMER_PROF, left_s + _GRACE_S)
                    result = self._call_catching(work)
                finally:
                    signal.setitimer(signal.ITIMER_REAL, 0)
            if alarm.rang:
                raise too_long
            return result
        except (_TimedOut, RewardFailed) as error:
            raise (too_long if alarm.rang else error) from None
        finally:
            # Again, because a late alarm may have skipped the first one; the next alarm is _REPEAT_S away.
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.setitimer(signal.ITIMER_PROF, 0)
            signal.signal(signal.SIGALRM, previous)

    def _call_catching[T](self, work: Callable[[], T]) -> T:
        try:
            return work()
        except ConfigError, _TimedOut:
            raise
        except MemoryError:
            raise RewardFailed(f"the environment wanted more than {self._limits.memory_bytes} bytes") from None
        except BaseException as error:  # third-party code; a timeout in a group of tasks is one too
            raise RewardFailed(f"the environment raised {type(error).__name__}: {_message(error)}") from error


class _Alarm:
    """A SIGALRM handler that raises on every alarm. If the code swallows these for `_GRACE_S`, the process is killed."""

    def __init__(self) -> None:
        self._num_left = round(_GRACE_S / _REPEAT_S)
        self.rang = False

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        self.rang = True
        self._num_left -= 1
        if self._num_left <= 0:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
        raise _TimedOut


def _message(error: BaseException) -> str:
    try:
        return str(error)[:_MAX_MESSAGE_CHARACTERS].encode("utf-8", "replace").decode()
    except _TimedOut:
        raise
    except BaseException as worse:  # noqa: BLE001  # third-party code, as above
        return f"(its text can't be made: {type(worse).__name__})"


@contextmanager
def _address_space(extra_bytes: int) -> Iterator[None]:
    if not sys.platform.startswith("linux"):
        yield  # elsewhere the limit isn't enforced or can't be lowered
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_AS)
    num_pages = int(Path("/proc/self/statm").read_bytes().split()[0])
    wanted = num_pages * resource.getpagesize() + extra_bytes
    ceilings = [limit for limit in (soft, hard) if limit != resource.RLIM_INFINITY]
    resource.setrlimit(resource.RLIMIT_AS, (min([wanted, *ceilings]), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, (soft, hard))

"""The guard stops any code. Code that hangs makes the alarm ring at once, so that no test waits for a limit."""

import asyncio
import signal
import subprocess
import sys
import time

import pytest

from p2prl.environments.isolation.limits import LimitGuard, Limits, RanTooLong, RewardFailed
from p2prl.environments.messages import Failed, Request, Result, ScoringItem
from p2prl.environments.process import serve
from p2prl.environments.scorer import Scorer
from p2prl.errors import ConfigError
from p2prl.models.chat.char_tokenizer import CharTokenizer
from p2prl.pipes import PipeClosed

GUARD = LimitGuard(Limits(call_s=60.0, memory_bytes=2**27))
# Zeros take no memory until they are written. So many, because a process reuses memory that earlier tests freed, which does
# not count against the limit.
MUCH = 2**32


def ring() -> None:
    """Make the guard's alarm ring now instead of after its limit; it repeats as it always does."""
    signal.setitimer(signal.ITIMER_REAL, 0.001, 0.2)


def hang() -> None:
    ring()
    time.sleep(60)


class Hostile:
    """An environment whose reward does what the answer says."""

    name = "hostile"
    version = "hostile==1"
    num_prompts = None

    def prompt(self, index: int) -> str:
        return "?" if index == 99 else f"{index}="

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        match answer:
            case "1":
                raise RuntimeError("broken")
            case "2":
                ring()
                while True:
                    pass
            case "3":
                return len(bytes(MUCH)), ""
            case "4":
                raise SystemExit(3)
            case "5":
                return float("nan"), ""
            case "6":
                return "one", ""  # pyright: ignore[reportReturnType]
            case "7":
                return None  # pyright: ignore[reportReturnType]
            case "8":
                return self.reward(index, answer)
            case "9":
                self.swallow()
        return 1.0, "right"

    def swallow(self) -> None:
        while True:
            try:
                hang()
            except Exception:  # noqa: BLE001  # what careless third-party code does
                continue


class Requests:
    """A pipe with requests that were sent and replies that came."""

    def __init__(self, *requests: Request) -> None:
        self.waiting = list(requests)
        self.replies: list = []

    def receive(self) -> Request:
        if not self.waiting:
            raise PipeClosed("the daemon closed the pipe")
        return self.waiting.pop(0)

    def send(self, record: object) -> None:
        self.replies.append(record)


def replies(*requests: Request) -> list:
    pipe = Requests(*requests)
    serve(Scorer(Hostile(), CharTokenizer(), GUARD), pipe)  # pyright: ignore[reportArgumentType]
    return pipe.replies


def test_any_fault_in_a_reward_gives_0_with_a_reason_and_the_loop_goes_on() -> None:
    encode = CharTokenizer().encode_prompt
    item = ScoringItem(4, tuple(encode("4=")), tuple(tuple(encode(str(number))) for number in range(10)))
    judged, prompts = replies(Request(1, groups=(item,)), Request(2, indices=(5,)))
    assert isinstance(judged, Result) and isinstance(prompts, Result)
    assert judged.results[0].prompt_ok
    assert judged.results[0].rewards == (1.0,) + (0.0,) * 9
    reasons = [
        "right", "RuntimeError: broken", "longer than 60 s", "more than 134217728 bytes", "SystemExit", "nan",
        "ValueError", "TypeError", "RecursionError", "longer than 60 s",
    ]  # fmt: skip
    for reason, detail in zip(reasons, judged.results[0].details, strict=True):
        assert reason in detail
    assert prompts.prompts[0].text == "5="


def test_a_prompt_the_model_cannot_read_fails_its_request_only() -> None:
    failed, made = replies(Request(1, indices=(99,)), Request(2, indices=(1,)))
    assert isinstance(failed, Failed) and failed.id == 1 and "'?'" in failed.message
    assert isinstance(made, Result) and made.prompts[0].text == "1="


def test_memory_may_be_used_again_after_a_call() -> None:
    with pytest.raises(RewardFailed):
        GUARD(lambda: bytes(MUCH))
    assert len(bytes(MUCH)) == MUCH


def test_the_alarm_is_set_for_the_limit_and_off_after_the_call() -> None:
    seconds, repeat = GUARD(lambda: signal.getitimer(signal.ITIMER_REAL))
    assert 0 < seconds <= 60.0 and 0 < repeat < 1.0
    for timer in (signal.ITIMER_REAL, signal.ITIMER_PROF):
        assert signal.getitimer(timer) == (0.0, 0.0)


def test_c_code_that_no_alarm_interrupts_ends_the_process() -> None:
    """A single call into C code that works for minutes; the daemon continues without it in the next process."""
    code = """
import hashlib
from p2prl.environments.isolation import limits as child_limits
child_limits._GRACE_S = 0.3
work = lambda: hashlib.pbkdf2_hmac("sha256", b"", b"", 10**9)
child_limits.LimitGuard(child_limits.Limits(call_s=0.2))(work)
"""
    done = subprocess.run([sys.executable, "-c", code], timeout=150, check=False)
    assert done.returncode == -signal.SIGPROF


def test_code_that_swallows_every_alarm_ends_with_its_process() -> None:
    code = """
import time
from p2prl.environments.isolation import limits as child_limits
child_limits._GRACE_S = 0.6
def work():
    while True:
        try:
            time.sleep(10)
        except BaseException:  # what is tested: code that catches everything
            pass
child_limits.LimitGuard(child_limits.Limits(call_s=0.1))(work)
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=150, check=False)
    assert done.returncode == -signal.SIGALRM


def test_a_config_error_passes() -> None:
    def refuse() -> None:
        raise ConfigError("no")

    with pytest.raises(ConfigError):
        GUARD(refuse)


class Unsayable(Exception):
    def __str__(self) -> str:
        raise KeyError("nested")


@pytest.mark.parametrize(
    ("error", "message"),
    [(ValueError("\ud800" + "x" * 10**6), r"\?xxx"), (Unsayable(), r"its text can't be made: KeyError")],
)
def test_every_exception_has_a_short_message(error: Exception, message: str) -> None:
    def work() -> None:
        raise error

    with pytest.raises(RewardFailed, match=message) as caught:
        GUARD(work)
    assert len(str(caught.value).encode()) < 2000


@pytest.mark.parametrize(
    "error",
    [
        SystemExit(3), KeyboardInterrupt(), GeneratorExit(), asyncio.CancelledError(), BaseException("bare"),
        BaseExceptionGroup("tasks", [KeyboardInterrupt(), ValueError()]),
    ],
)  # fmt: skip
def test_nothing_that_is_raised_ends_the_process(error: BaseException) -> None:
    def work() -> None:
        raise error

    with pytest.raises(RewardFailed, match=f"raised {type(error).__name__}") as caught:
        GUARD(work)
    assert not isinstance(caught.value, RanTooLong)


async def _waits_in_a_task(wait) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(wait())
        await asyncio.sleep(60)


async def _hangs() -> None:
    hang()


async def _turns_it_into_another() -> None:
    try:
        hang()
    except BaseException as error:
        raise ValueError("no answer") from error


@pytest.mark.parametrize("wait", [_hangs, _turns_it_into_another])
def test_a_timeout_in_a_group_of_tasks_is_a_timeout(wait) -> None:
    with pytest.raises(RanTooLong, match=r"longer than 60 s"):
        GUARD(lambda: asyncio.run(_waits_in_a_task(wait)))


class Hanging(Exception):
    def __str__(self) -> str:
        hang()
        return "never"


def test_a_timeout_that_is_swallowed_or_comes_while_a_message_is_made_is_a_timeout() -> None:
    def swallows() -> int:
        try:
            hang()
        except BaseException:  # noqa: BLE001, S110  # what is tested
            pass
        return 1

    def raises() -> None:
        raise Hanging

    for work in (swallows, raises):
        with pytest.raises(RanTooLong, match=r"longer than 60 s"):
            GUARD(work)


def test_calls_share_the_time_that_they_are_given_together() -> None:
    def left_s() -> float:
        return GUARD(lambda: signal.getitimer(signal.ITIMER_REAL)[0])

    with GUARD.within(50.0):
        with GUARD.within(30.0):
            first = left_s()
            time.sleep(0.01)
            assert left_s() <= first - 0.01 < 30.0
            with pytest.raises(RanTooLong, match=r"longer than 30 s"):
                GUARD(hang)
        with GUARD.within(0.0), pytest.raises(RanTooLong, match="longer than 0 s"):
            GUARD(lambda: pytest.fail("begun though there is no time"))
        assert 30.0 < left_s() <= 50.0
    with GUARD.within(90.0), pytest.raises(RanTooLong, match=r"longer than 60 s"):
        GUARD(hang)

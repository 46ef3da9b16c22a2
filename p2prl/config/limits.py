"""Decide whether a node may work, by the limits that its user set.

In: `Limits`, as typed by the user; `Facts` about the machine; unix seconds. Out: None to work, or a `Rest` with its reason
in words. Pure, except for the time zone.
"""

import re
from collections.abc import Sequence
from datetime import datetime, timedelta, tzinfo
from functools import lru_cache
from typing import NamedTuple

import msgspec

from p2prl.errors import ConfigError

FOREVER = 2.0**53  # the end of a pause that only the user ends
MAX_PAUSE_S = 366 * 86400.0
DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
SPAN = re.compile(
    r"(?:(?P<first>[a-z]{3})(?:-(?P<last>[a-z]{3}))?)? ?(?:(?P<start>\d\d?(?::\d\d)?)-(?P<end>\d\d?(?::\d\d)?))?"
)
DURATION = re.compile(r"(\d+(?:\.\d+)?) ?(s|m|min|h|d)")
AMOUNT = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([kMGT]i?)?B?(/s)?\s*")
UNITS = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12, "ki": 2.0**10, "Mi": 2.0**20, "Gi": 2.0**30, "Ti": 2.0**40}
MIN_PLAIN_BYTES = 1000  # fewer without a unit are a unit forgotten
SECONDS = {"s": 1.0, "m": 60.0, "min": 60.0, "h": 3600.0, "d": 86400.0}
OFF = ("", "off")


class Limits(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Each limit as the user typed it, "" for none. The comment is its help; `paused_until` is in unix seconds."""

    hours: str = ""
    idle: str = ""
    battery: str = "rest"
    share: str = ""
    temperature: str = ""
    daily_traffic: str = ""
    monthly_traffic: str = ""
    free_disk: str = ""
    paused_until: float = 0.0


HELP = {  # limit -> what it does, an example
    "hours": ("Work only at these times.", "mon-fri 22:00-07:00, sat-sun"),
    "idle": ("Work only when this machine was left alone for so long.", "10m"),
    "battery": ("What to do on battery: rest or work.", "rest"),
    "share": ("Work for this share of the time: less power and heat.", "50%"),
    "temperature": ("Rest while the processor or GPU is over so many degrees Celsius.", "80"),
    "daily_traffic": ("Rest for the day after so much traffic.", "2GB"),
    "monthly_traffic": ("Rest for the month after so much traffic.", "50GB"),
    "free_disk": ("Rest while less disk space is free.", "20GB"),
}


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """The machine as it tells. None: it does not, so that the limit has no effect."""

    unused_s: float | None = None  # since it was last used
    used_by: str = ""  # what used it last, in words
    sees_input: bool | None = None  # whether the system tells when somebody types
    on_battery: bool | None = None
    celsius: float | None = None  # of the hottest part, in the last minutes
    day_bytes: int = 0  # sent and received today
    month_bytes: int = 0
    free_disk_bytes: int | None = None


class Rest(msgspec.Struct, frozen=True):
    """A reason not to work: a code for programs, words for people, and the end in unix seconds where it is known."""

    code: str
    why: str
    until: float | None = None


CODES = ("user", "hours", "on_battery", "in_use", "hot", "traffic", "disk")


def decide(limits: Limits, facts: Facts, now: float, zone: tzinfo | None = None) -> Rest | None:
    """Return the first reason to rest, or None. `zone` is the system's where it is None."""
    if now < limits.paused_until:
        until = limits.paused_until if limits.paused_until < FOREVER else None
        return Rest("user", f"your pause lasts{_until(until, now, zone) or ' until you resume it'}", until)
    if limits.hours and not is_open(spans := parse_hours(limits.hours), now, zone):
        until = _opens_at(spans, int(now // 60), zone)
        return Rest("hours", f"outside of its working hours{_until(until, now, zone)}", until)
    if facts.on_battery and limits.battery != "work":
        return Rest("on_battery", "this machine runs on battery")
    idle_s = parse_duration(limits.idle)
    if idle_s and facts.unused_s is not None and facts.unused_s < idle_s:
        return Rest("in_use", f"{facts.used_by}; this node goes on when the machine was left alone for {limits.idle}")
    if limits.temperature and facts.celsius is not None and facts.celsius > float(limits.temperature):
        return Rest("hot", f"a part of this machine had {facts.celsius:.0f} °C; your limit is {limits.temperature} °C")
    if limits.monthly_traffic and facts.month_bytes >= parse_bytes(limits.monthly_traffic):
        return Rest("traffic", f"it sent and received {limits.monthly_traffic} this month", _month_end(now, zone))
    if limits.daily_traffic and facts.day_bytes >= parse_bytes(limits.daily_traffic):
        return Rest("traffic", f"it sent and received {limits.daily_traffic} today", _day_end(now, zone))
    free_bytes = facts.free_disk_bytes
    if limits.free_disk and free_bytes is not None and free_bytes < parse_bytes(limits.free_disk):
        return Rest("disk", f"less than {limits.free_disk} of disk space is free")
    return None


def changed(limits: Limits, changes: dict[str, str]) -> Limits:
    """Return the limits with some of them set anew; "off" takes one away. Raises ConfigError, with what to do."""
    if unknown := changes.keys() - HELP.keys():
        raise ConfigError(f"there is no limit {sorted(unknown)[0]!r}. There are: {', '.join(HELP)}")
    texts = {name: " ".join(text.split()) for name, text in changes.items()}
    made = msgspec.structs.replace(
        limits, **{name: "" if text.lower() in OFF else text for name, text in texts.items()}
    )
    made = msgspec.structs.replace(made, hours=made.hours.lower(), battery=made.battery.lower() or "work")
    check(made)
    for name in sorted(changes.keys() & {"daily_traffic", "monthly_traffic"}):
        if (text := getattr(made, name)) and not parse_bytes(text):
            raise ConfigError(f"with a traffic of {text} the node would never work. For no limit, write off")
    return made


def paused(limits: Limits, time: str, now: float, zone: tzinfo | None = None) -> Limits:
    """Return the limits with a pause: "2h", "until 22:00", or "" until the user resumes. Raises ConfigError."""
    text = " ".join(time.split())
    clock = text.removeprefix("until ")
    if not clock:
        until = FOREVER
    elif ":" in clock or clock != text:
        start = _minutes(clock)
        until = _opens_at((Span(frozenset(range(7)), start, start + 1),), int(now // 60), zone) or FOREVER
    else:
        until = now + parse_duration(clock)
    if clock and until > now + MAX_PAUSE_S:
        raise ConfigError("a pause of more than a year is no pause. Without a time, it lasts until `p2prl resume`")
    return msgspec.structs.replace(limits, paused_until=until)


def resumed(limits: Limits) -> Limits:
    """Return the limits without a pause."""
    return msgspec.structs.replace(limits, paused_until=0.0)


def check(limits: Limits) -> None:
    """Raise ConfigError for limits that are not understood or contradict each other."""
    parse_hours(limits.hours)
    if parse_duration(limits.idle) > 86400:
        raise ConfigError(f"idle = {limits.idle} is over a day: this node would hardly ever work. Try 10m")
    if limits.battery not in ("rest", "work"):
        raise ConfigError(f"battery is rest or work, not {limits.battery!r}")
    if limits.temperature and not re.fullmatch("[4-9][0-9]|10[0-9]", limits.temperature):
        raise ConfigError(f"temperature is a whole number from 40 to 109, such as 80, not {limits.temperature!r}")
    parse_share(limits.share)
    texts = (limits.daily_traffic, limits.monthly_traffic, limits.free_disk)
    day_bytes, month_bytes, _ = (parse_bytes(text) if text else 0.0 for text in texts)
    if month_bytes and day_bytes > month_bytes:
        raise ConfigError(
            f"a daily traffic of {limits.daily_traffic} is more than the {limits.monthly_traffic} of a month. "
            "Lower the first, or raise the second"
        )


def parse_duration(text: str) -> float:
    """Return the seconds of 90s, 10m, 2h or 1d; 0 for "". Raises ConfigError."""
    if not text:
        return 0.0
    found = DURATION.fullmatch(text.lower())
    if found is None or float(found[1]) == 0:
        raise ConfigError(f"{text!r} is no duration. Write it like 30m, 2h or 1d")
    return float(found[1]) * SECONDS[found[2]]


def parse_share(text: str) -> float:
    """Return 0.5 for 50%, and 1.0 for "". Raises ConfigError."""
    if not text:
        return 1.0
    found = re.fullmatch(r"(\d{1,3}) ?%?", text)
    if found is None or not 10 <= int(found[1]) <= 100:
        raise ConfigError(f"a share is from 10% to 100%, not {text!r}")
    return int(found[1]) / 100


def parse_bytes(text: str, example: str = "20GB") -> float:
    """Return the bytes in a text like `example`. Raises ConfigError."""
    found = AMOUNT.fullmatch(text)
    if found is None or (found[3] and "/s" not in example):
        raise ConfigError(f"{text!r} is not understood. Write it like {example}")
    if not found[2] and 0 < float(found[1]) < MIN_PLAIN_BYTES:
        raise ConfigError(f"{text!r} has no unit. Write it like {example}")
    return float(found[1]) * UNITS[found[2] or ""]


# -- hours of the week ------------------------------------------------------------------------------------------------


class Span(NamedTuple):
    """A time on some days, in minutes since midnight. It ends the next day where `end` is over 24 hours."""

    days: frozenset[int]
    start: int
    end: int


@lru_cache(maxsize=16)
def parse_hours(text: str) -> tuple[Span, ...]:
    """Read spans like "mon-fri 22:00-07:00, sat-sun"; a span belongs to the day on which it starts. Raises ConfigError."""
    return tuple(_span(part.strip()) for part in text.split(",")) if text else ()


def _span(text: str) -> Span:
    found = SPAN.fullmatch(text)
    first, last = (found["first"], found["last"]) if found and text else (None, None)
    if found is None or not text or not {first or "mon", last or "mon"} <= set(DAYS):
        raise ConfigError(
            f"{text!r} is no time of the week. Write it like 22:00-07:00 or mon-fri 18:00-23:30 or sat-sun"
        )
    begin = DAYS.index(first) if first else 0
    length = (DAYS.index(last or first) - begin) % 7 + 1 if first else 7
    days = frozenset((begin + number) % 7 for number in range(length))
    if found["start"] is None:
        return Span(days, 0, 1440)
    start = _minutes(found["start"])
    end = _minutes(found["end"])
    if start == end:
        raise ConfigError(f"{text!r} has no length: the node would never work then. For whole days, leave the time out")
    return Span(days, start, end if end > start else end + 1440)


def _minutes(text: str) -> int:
    hours, _, minutes = text.partition(":")
    if not re.fullmatch(r"\d\d?(:\d\d)?", text) or int(minutes or 0) > 59 or 60 * int(hours) + int(minutes or 0) > 1440:
        raise ConfigError(f"{text!r} is no time of day. Write it like 22:00")
    return 60 * int(hours) + int(minutes or 0)


def is_open(spans: Sequence[Span], now: float, zone: tzinfo | None = None) -> bool:
    """Whether the clock on the wall is within a span."""
    wall = datetime.fromtimestamp(now, zone)
    minute = 60 * wall.hour + wall.minute
    today = wall.weekday()
    yesterday = (wall.weekday() - 1) % 7
    return any(
        (today in span.days and span.start <= minute < span.end)
        or (yesterday in span.days and span.start <= minute + 1440 < span.end)
        for span in spans
    )


@lru_cache(maxsize=4)
def _opens_at(spans: tuple[Span, ...], minute: int, zone: tzinfo | None) -> float | None:
    """Return when the next span begins. Tried minute by minute, which is right on days when the clock changes too."""
    return next(
        (60.0 * later for later in range(minute + 1, minute + 8 * 1440) if is_open(spans, 60.0 * later, zone)), None
    )


def _day_end(now: float, zone: tzinfo | None) -> float:
    return (_midnight(now, zone) + timedelta(days=1)).timestamp()


def _month_end(now: float, zone: tzinfo | None) -> float:
    return (_midnight(now, zone).replace(day=1) + timedelta(days=32)).replace(day=1).timestamp()


def _midnight(now: float, zone: tzinfo | None) -> datetime:
    return datetime.fromtimestamp(now, zone).replace(hour=0, minute=0, second=0, microsecond=0)


def _until(until: float | None, now: float, zone: tzinfo | None) -> str:
    """Return " until 22:00", with the day where that is not within a day."""
    if until is None:
        return ""
    return datetime.fromtimestamp(until, zone).strftime(
        " until %H:%M" if until - now < 86400 else " until %a %d %b, %H:%M"
    )

"""Decide whether a node may work, by the limits that its user set. Pure, except for the time zone."""

import re
from datetime import datetime, timedelta, tzinfo

import msgspec

from p2prl.config.hours import WEEK, Span, is_open, opens_at, parse_hours
from p2prl.config.units import parse_bytes, parse_clock, parse_duration
from p2prl.errors import ConfigError

FOREVER = 2.0**53  # the end of a pause that only the user ends
MAX_PAUSE_S = 366 * 86400.0
OFF = ("", "off")


class Limits(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Each limit as the user typed it, "" for none; `HELP` explains them. `paused_until` is in unix seconds."""

    hours: str = ""
    idle: str = ""
    battery: str = "rest"
    share: str = ""
    temperature: str = ""
    daily_traffic: str = ""
    monthly_traffic: str = ""
    free_disk: str = ""
    paused_until: float = 0.0
    helper: str = ""


HELP = {  # limit -> what it does, an example
    "hours": ("Work only at these times.", "mon-fri 22:00-07:00, sat-sun"),
    "idle": ("Work only when nobody has used this machine for this long.", "10m"),
    "battery": ("What to do on battery: rest (pause) or work.", "rest"),
    "share": ("Work for this share of the time, to save power and heat.", "50%"),
    "temperature": ("Pause while the processor or GPU is hotter than this, in °C.", "80"),
    "daily_traffic": ("Pause for the day after this much traffic.", "2GB"),
    "monthly_traffic": ("Pause for the month after this much traffic.", "50GB"),
    "free_disk": ("Pause while less disk space than this is free.", "20GB"),
    "helper": ("Offer to compute gradients in a public swarm; `plan` shows the cost.", "yes"),
}


class SensorReadings(msgspec.Struct, frozen=True, kw_only=True):
    """Sensor readings. None: the system does not report it, so its limit has no effect."""

    unused_s: float | None = None  # since it was last used
    used_by: str = ""  # what used it last, in words
    sees_input: bool | None = None  # whether the system tells when somebody types
    on_battery: bool | None = None
    celsius: float | None = None  # of the hottest part, in the last minutes
    day_bytes: int = 0  # sent and received today
    month_bytes: int = 0
    free_disk_bytes: int | None = None


class PauseReason(msgspec.Struct, frozen=True):
    """A pause: its reason as a code and as text, and its end in Unix seconds if known."""

    code: str
    why: str
    until: float | None = None


# All codes of a `PauseReason`. `core.pause` sets "successor" when the swarm moved to a recipe that this node can't follow,
# and "not_needed" while a public swarm has enough workers.
CODES = ("user", "hours", "on_battery", "in_use", "hot", "traffic", "disk", "successor", "not_needed")


def decide(limits: Limits, facts: SensorReadings, now: float, zone: tzinfo | None = None) -> PauseReason | None:
    """Return the first reason to pause, or None. `zone` defaults to the system's."""
    if now < limits.paused_until:
        until = limits.paused_until if limits.paused_until < FOREVER else None
        return PauseReason("user", f"your pause lasts{_until(until, now, zone) or ' until you resume it'}", until)
    if limits.hours and not is_open(spans := parse_hours(limits.hours), now, zone):
        until = opens_at(spans, int(now // 60), zone)
        return PauseReason("hours", f"outside of its working hours{_until(until, now, zone)}", until)
    if facts.on_battery and limits.battery != "work":
        return PauseReason("on_battery", "this machine runs on battery")
    idle_s = parse_duration(limits.idle)
    if idle_s and facts.unused_s is not None and facts.unused_s < idle_s:
        return PauseReason(
            "in_use", f"{facts.used_by}; the node resumes once the machine has been idle for {limits.idle}"
        )
    if limits.temperature and facts.celsius is not None and facts.celsius > float(limits.temperature):
        return PauseReason(
            "hot", f"a part of this machine had {facts.celsius:.0f} °C; your limit is {limits.temperature} °C"
        )
    if limits.monthly_traffic and facts.month_bytes >= parse_bytes(limits.monthly_traffic):
        return PauseReason(
            "traffic",
            f"it has reached your traffic limit of {limits.monthly_traffic} this month",
            _month_end(now, zone),
        )
    if limits.daily_traffic and facts.day_bytes >= parse_bytes(limits.daily_traffic):
        return PauseReason(
            "traffic", f"it has reached your traffic limit of {limits.daily_traffic} today", _day_end(now, zone)
        )
    free_bytes = facts.free_disk_bytes
    if limits.free_disk and free_bytes is not None and free_bytes < parse_bytes(limits.free_disk):
        return PauseReason("disk", f"less than {limits.free_disk} of disk space is free")
    return None


def changed(limits: Limits, changes: dict[str, str]) -> Limits:
    """Return the limits with `changes` applied; "off" removes a limit. Raises ConfigError."""
    if unknown := changes.keys() - HELP.keys():
        raise ConfigError(f"there is no limit {sorted(unknown)[0]!r}. There are: {', '.join(HELP)}")
    texts = {name: " ".join(text.split()) for name, text in changes.items()}
    updated = msgspec.structs.replace(
        limits, **{name: "" if text.lower() in OFF else text for name, text in texts.items()}
    )
    updated = msgspec.structs.replace(
        updated,
        hours=updated.hours.lower(),
        battery=updated.battery.lower() or "work",
        helper={"no": "", "false": "", "on": "yes", "true": "yes"}.get(updated.helper.lower(), updated.helper.lower()),
        temperature=re.sub(r"(?<=\d) ?(?:[°º]|degrees)? ?(?:c|celsius)?$", "", updated.temperature.lower()),
    )
    if "hours" in changes:
        parse_hours(updated.hours, strict=True)
    check(updated)
    for name in sorted(changes.keys() & {"daily_traffic", "monthly_traffic"}):
        if (text := getattr(updated, name)) and not parse_bytes(text):
            raise ConfigError(f"with a traffic of {text} the node would never work. For no limit, write off")
    return updated


def paused(limits: Limits, time: str, now: float, zone: tzinfo | None = None) -> Limits:
    """Return the limits with a pause: "2h", "until 22:00", or "" until the user resumes. Raises ConfigError."""
    text = " ".join(time.lower().split()).removeprefix("for ")
    clock = re.sub(r"^(?:until|till) ", "", text)
    if not clock:
        until = FOREVER
    elif clock != text or re.search(r":|[ap]\.?m\.?$", clock):  # a time of day, not a duration
        start = parse_clock(clock)
        until = opens_at((Span(WEEK, start, start + 1),), int(now // 60), zone) or FOREVER
    else:
        until = now + parse_duration(clock)
    if clock and until > now + MAX_PAUSE_S:
        raise ConfigError("a pause of more than a year is too long. Without a time, it lasts until `p2prl resume`")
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
        raise ConfigError(f"battery is rest or work, not {limits.battery!r}. With rest, the node pauses on battery")
    if limits.helper not in ("", "yes"):
        raise ConfigError(f"helper is yes or no, not {limits.helper!r}")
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


def parse_share(text: str) -> float:
    """Return 0.5 for 50%, and 1.0 for "". Raises ConfigError."""
    if not text:
        return 1.0
    match = re.fullmatch(r"(\d{1,3}) ?%?", text)
    if match is None or not 10 <= int(match[1]) <= 100:
        raise ConfigError(f"a share is from 10% to 100%, not {text!r}")
    return int(match[1]) / 100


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

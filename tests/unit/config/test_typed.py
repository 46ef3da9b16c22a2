"""Typed values mean what people mean, and what could mean two things is refused."""

from datetime import UTC
from pathlib import Path

import pytest

from p2prl import config, recipe
from p2prl.config.hours import describe_hours, parse_hours
from p2prl.config.limits import Limits, changed, check, paused
from p2prl.config.units import parse_bytes
from p2prl.errors import ConfigError
from p2prl.operations.defaults.gpus import parse_gpus

NIGHT = "from 22:00 to 07:00 of the next day"
WORKDAYS = "Mon, Tue, Wed, Thu, Fri"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("mon,wed,fri 22:00-07:00", f"Mon, Wed, Fri {NIGHT}"),
        ("mon-wed,fri 22-7", f"Mon, Tue, Wed, Fri {NIGHT}"),
        ("sat, sun 10:00-18:00", "Sat, Sun from 10:00 to 18:00"),
        ("Saturday and Sunday from 10am to 6pm", "Sat, Sun from 10:00 to 18:00"),
        ("mon, tue, 22-7", f"Mon, Tue {NIGHT}"),
        ("10pm-7am", f"every day {NIGHT}"),
        ("22:00 \u2013 07:00", f"every day {NIGHT}"),
        ("noon-midnight", "every day from 12:00 to 00:00 of the next day"),
        ("1-2, 5-6", "every day from 01:00 to 02:00; every day from 05:00 to 06:00"),
        ("mon-fri 22:00-07:00, sat-sun", f"{WORKDAYS} {NIGHT}; Sat, Sun all day"),
        ("sat-sun, mon-fri 22:00-07:00", f"Sat, Sun all day; {WORKDAYS} {NIGHT}"),
        ("weekends all day, weekdays 22.00-7.00", f"Sat, Sun all day; {WORKDAYS} {NIGHT}"),
        ("sat; sun 22-7", f"Sat all day; Sun {NIGHT}"),
    ],
)
def test_hours(typed: str, meant: str) -> None:
    assert describe_hours(parse_hours(changed(Limits(), {"hours": typed}).hours)) == meant


@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("mon-wed, fri 22-7", "all day"),
        ("9-5pm", "am or pm"),
        ("mon 1-2, 5-6", "which days"),
        ("13pm-1am", "not a valid time"),
    ],
)
def test_hours_with_two_readings_are_refused(typed: str, says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        changed(Limits(), {"hours": typed})


def test_saved_hours_with_two_readings_keep_their_meaning() -> None:
    saved = Limits(hours="sat-sun, 22-7")
    check(changed(saved, {"idle": "10m"}))
    assert describe_hours(parse_hours(saved.hours)) == f"Sat, Sun all day; every day {NIGHT}"


@pytest.mark.parametrize(
    ("typed", "hours"),
    [
        *{"2 hours": 2, "1h30m": 1.5, "1 hour and 30 minutes": 1.5, "1,5h": 1.5, "for an hour": 1, "2H": 2}.items(),
        *{
            "until 10pm": 22,
            "till 10:30 PM": 22.5,
            "10pm": 22,
            "until noon": 12,
            "until 12am": 24,
            "1 week": 168,
        }.items(),
    ],
)
def test_pauses(typed: str, hours: float) -> None:
    assert paused(Limits(), typed, 0.0, UTC).paused_until == 3600 * hours


def test_sizes_rates_and_temperatures() -> None:
    assert [parse_bytes(text) for text in ("2gb", "2 Gb", "1,5GB", "500KB", "1gib")] == [2e9, 2e9, 1.5e9, 5e5, 2**30]
    assert [parse_bytes(text, "5MB/s") for text in ("500KB/s", "40Mbit/s", "40 Mbps", "5MBps")] == [5e5, 5e6, 5e6, 5e6]
    for text, says in (("5Mb/s", "bits or bytes"), ("1,500MB", "1500 or 1.500")):
        with pytest.raises(ConfigError, match=says):
            parse_bytes(text, "5MB/s")
    assert {changed(Limits(), {"temperature": text}).temperature for text in ("80°C", "80 c", "80°", "80")} == {"80"}
    with pytest.raises(ConfigError):
        changed(Limits(), {"temperature": "80°F"})


@pytest.mark.parametrize("line", ["storage.cache=50", "swarm.up=5", "rollout.memory=8", "swarm.down=2.5"])
def test_a_forgotten_unit_is_refused(tmp_path: Path, line: str) -> None:
    file = tmp_path / "config.toml"
    with pytest.raises(ConfigError, match="has no unit"):
        config.load(file, {}, [line])
    file.write_text(line)
    with pytest.raises(ConfigError, match="has no unit"):
        config.load(file, {})


def test_files_of_windows_editors_are_read(tmp_path: Path) -> None:
    file = tmp_path / "saved.toml"
    file.write_text("[web]\nport = 1\n", "utf-8-sig", newline="\r\n")
    assert config.load(file, {})[0].web.port == 1
    shipped, text = recipe.find("addition")
    file.write_text(text, "utf-8-sig", newline="\r\n")
    assert recipe.find(str(file)) == (shipped, text)
    file.write_text(text, "utf-16")
    with pytest.raises(ConfigError, match="saved.toml.*UTF-8"):
        config.load(file, {})


def test_a_deeply_nested_config_is_an_error_of_the_user(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text("a = " + "[" * 5000 + "]" * 5000)
    with pytest.raises(ConfigError, match="can't read"):
        config.load(tmp_path / "config.toml", {})


@pytest.mark.parametrize(
    ("typed", "sizes"),
    [
        *{"RTX 4060 Ti 16GB": [16], "RTX 3090 + RTX 3060": [24, 12], "2 RTX 4090": [24, 24], "12gb": [12]}.items(),
        *{"RTX 3060 12GB": [12], "A100 80GB": [80], "A100-80G": [80], "rtx4090": [24], "24 GB": [24]}.items(),
        *{"2080 Ti": [11], "3080ti": [12], "NVIDIA GeForce RTX 4070 Ti SUPER": [16], "3060 Ti": [8]}.items(),
        *{"4090 x2": [24, 24], "2x T4 and L40S": [16, 16, 48], "2x24GB": [24, 24], "RX 7900 XTX (24 GB)": [24]}.items(),
    ],
)
def test_cards(typed: str, sizes: list[int]) -> None:
    cards = parse_gpus(typed)
    assert [card.hardware.machine.free_bytes / 1e9 for card in cards for _ in range(card.number)] == sizes


@pytest.mark.parametrize("typed", ["RTX 4090 Laptop", "RTX 3090 RTX 3060"])
def test_a_card_whose_memory_is_not_certain_is_refused(typed: str) -> None:
    with pytest.raises(ConfigError, match="Write its memory"):
        parse_gpus(typed)

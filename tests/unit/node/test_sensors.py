"""The sensors understand the system's own tools, in their words, and count the traffic of a day."""

import math
import os
from pathlib import Path

import pytest

from p2prl.config.limits import Limits
from p2prl.node.sensors import CpuTimes, Sensors, busy_on_gpu, input_ended_at, measure_cpu, others_share
from p2prl.node.stores import Stores

PMON = """# gpu         pid   type     sm    mem    enc    dec    jpg    ofa    command
# Idx           #    C/G      %      %      %      %      %      %    name
    0       1234     C     97     60      -      -      -      -    python
    0       2001     G      3      1      -      -      -      -    gnome-shell
    0       4242     G     {use}     30      -      -      -      -    doom eternal
    1          -     -      -      -      -      -      -      -    -
"""


def test_a_game_is_told_from_our_engine_and_the_desktop() -> None:
    assert busy_on_gpu(PMON.format(use=55), {1234}) == "doom eternal"
    assert busy_on_gpu(PMON.format(use="-"), {1234}) is None
    assert busy_on_gpu(PMON.format(use="-"), set()) == "python"
    assert busy_on_gpu("Not supported on the device(s)", set()) is None


def test_the_login_manager_tells_when_somebody_typed() -> None:
    # Of systemd 252: `loginctl show-session -p IdleHint -p IdleSinceHint`.
    assert input_ended_at("IdleHint=yes\nIdleSinceHint=1797618514632790\n") == 1797618514.63279
    assert input_ended_at("IdleHint=no\nIdleSinceHint=1797618514632790\n") == math.inf
    assert input_ended_at("IdleHint=no\nIdleSinceHint=0\n") is None, "this desktop has never reported"
    assert input_ended_at("") is None


def test_use_by_a_person_holds_until_the_machine_was_left_alone(
    stores: Stores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = tmp_path / "said"
    (tmp_path / "loginctl").write_text(f"#!/bin/sh\ncat {said}\n")
    (tmp_path / "loginctl").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    sensors, limits = Sensors(stores.context), Limits(idle="10m")
    said.write_text("IdleHint=no\nIdleSinceHint=1797618514632790\n")
    stores.context.pause.limit({"idle": "10m"})
    stores.context.pause.update_readings(sensors.read(limits))
    assert stores.context.pause.reason == "in_use" and "somebody uses" in stores.context.pause.report().rests
    said.write_text(f"IdleHint=yes\nIdleSinceHint={int((stores.context.unix() - 700) * 1e6)}\n")
    facts = Sensors(stores.context).read(limits)
    assert facts.sees_input and 699 < (facts.unused_s or 0) < 760
    assert sensors.read(Limits()).unused_s is None, "without the limit, nobody is watched"


def test_traffic_is_counted_by_day_and_kept(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    sensors, traffic = Sensors(stores.context), stores.context.transport.traffic()
    traffic.sent["group"], traffic.received["weights"] = 700, 300
    monkeypatch.setattr(stores.context.transport, "traffic", lambda: traffic)
    assert sensors.read(Limits()).day_bytes == 1000
    assert sensors.read(Limits()).month_bytes == 1000, "counted once"
    sensors.save()
    traffic.sent["group"], traffic.received["weights"] = 0, 5  # a new run
    again = Sensors(stores.context)
    assert again.read(Limits()).day_bytes == 1005
    assert again.daily_traffic() == 5, "a first download is no reason to warn of the daily traffic"


def test_the_processor_time_of_our_own_processes_is_no_use_by_others() -> None:
    before = CpuTimes(1000.0, 400.0, {1: 50.0, 2: 10.0})
    after = CpuTimes(1010.0, 409.0, {1: 55.0, 3: 1.0})  # 2 has ended, 3 is new
    assert others_share(before, after) == pytest.approx(0.3)
    assert others_share(before, after._replace(ended=12.0)) == pytest.approx(0.1), "2 s by processes that ended"
    found = measure_cpu()
    assert found.whole > found.busy > 0 and os.getpid() in found.ours


MOUSE = {"type": "Battery", "scope": "Device", "status": "Discharging"}
BATTERY = {"type": "Battery", "status": "Discharging"}


@pytest.mark.parametrize(
    ("supplies", "expected"),
    [
        ([], None),
        ([MOUSE], None),
        ([MOUSE, BATTERY | {"status": "Full"}], False),
        ([BATTERY, {"type": "Mains", "online": "0"}, MOUSE | {"online": "1"}], True),
        ([BATTERY, {"type": "USB", "online": "1"}], False),
    ],
)
def test_only_the_machines_own_battery_counts(stores, tmp_path, monkeypatch, supplies, expected) -> None:
    monkeypatch.setattr("p2prl.node.sensors.POWER_SUPPLIES", tmp_path / "supplies")  # missing without any
    for number, attributes in enumerate(supplies):
        (folder := tmp_path / "supplies" / str(number)).mkdir(parents=True)
        for name, value in attributes.items():
            (folder / name).write_text(f"{value}\n")
    assert Sensors(stores.context).read(Limits()).on_battery is expected


def test_a_failing_thermometer_leaves_the_other_limits_working(stores, monkeypatch) -> None:
    monkeypatch.setattr("psutil.sensors_temperatures", lambda: Path("/missing").read_text())
    monkeypatch.setattr("p2prl.node.sensors.output_of", lambda *command: "")
    facts = Sensors(stores.context).read(Limits(temperature="80", free_disk="1GB"))
    assert facts.celsius is None and facts.free_disk_bytes


def test_what_the_network_process_passes_on_counts_against_the_limit(
    stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    traffic = stores.context.transport.traffic()
    traffic.received["weights"] = own = 500_000
    monkeypatch.setattr(stores.context.transport, "traffic", lambda: traffic)
    relayed = 2_000_000
    stores.context.pause.limit({"daily_traffic": "2MB"})
    stores.context.pause.update_readings(Sensors(stores.context, lambda: 2 * own + relayed).read(Limits()))
    assert stores.context.pause.facts.day_bytes == own + relayed
    assert stores.context.pause.reason == "traffic"


def test_a_laptops_card_is_not_woken_and_gets_time_to_fall_asleep(
    stores: Stores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = tmp_path / "calls"
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\necho asked >> {calls}\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr("p2prl.node.sensors.NVIDIA_CARDS", tmp_path)
    power = tmp_path / "0000:01:00.0" / "power"
    power.mkdir(parents=True)

    def num_calls(status: str, suspended_ms: int) -> int:
        (power / "runtime_status").write_text(f"{status}\n")
        (power / "runtime_suspended_time").write_text(f"{suspended_ms}\n")
        calls.write_text("")
        sensors = Sensors(stores.context)
        for _ in range(3):
            sensors.read(Limits(idle="10m", temperature="80"))
        return len(calls.read_text().split())

    assert [num_calls("suspended", 900), num_calls("active", 900), num_calls("active", 0)] == [0, 2, 6]

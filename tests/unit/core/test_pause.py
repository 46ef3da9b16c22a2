"""A full disk and its user's limits hold a node back, and it says so."""

import pytest

from p2prl.config.limits import SensorReadings
from p2prl.core.pause import Pause, read_limits
from p2prl.errors import ConfigError
from p2prl.node.storage import disk
from p2prl.node.stores import Stores


def test_a_full_disk_is_told_once_and_until_there_is_room(stores: Stores, told) -> None:
    pause, notices = stores.context.pause, stores.context.log.notices
    full, free = disk.assess(0, 0), disk.assess(2**40, 0)
    pause.disk(free.full, free.message, "free some space")
    assert pause.reason == "" and told == []
    for _ in range(3):
        pause.disk(full.full, full.message, "free some space")
    assert pause.reason == "disk_full" and [level for level, _, _ in told] == ["error"]
    notice = notices["disk_full"]
    assert notice.level == "error" and "the disk is full" in notice.message
    pause.disk(free.full, free.message, "")
    assert pause.reason == "" and "disk_full" not in notices
    assert told[-1][:2] == ("info", "the disk has room again")
    pause.disk(full.full, full.message, "free some space")
    assert notices["disk_full"].since >= notice.since
    pause.drain()
    assert pause.reason == "draining"


def test_a_pause_and_limits_are_kept_over_a_restart_and_damaged_ones_stop_it(stores: Stores) -> None:
    pause, file = stores.context.pause, stores.context.home.limits_file
    pause.limit({"idle": "10m"})
    pause.pause("2h")
    assert pause.reason == "user" and pause.saves_traffic
    again = Pause(stores.context.log, stores.context.clock, file)
    assert again.limits == pause.limits and again.reason == "user"
    with pytest.raises(ConfigError, match="not a valid duration"):
        again.limit({"idle": "soon"})
    again.resume()
    assert again.reason == "" and read_limits(file).idle == "10m"
    again.update_readings(SensorReadings(unused_s=3.0, used_by="doom uses the GPU"))
    assert again.reason == "in_use" and "doom" in again.report().rests
    file.write_text('{"idle": "so')
    with pytest.raises(ConfigError, match="Delete the file"):
        Pause(stores.context.log, stores.context.clock, file)


def test_a_pause_that_cannot_be_saved_applies_and_is_saved_later(stores: Stores) -> None:
    pause, file, notices = stores.context.pause, stores.context.home.limits_file, stores.context.log.notices
    file.mkdir(parents=True)
    pause.pause("2h")
    assert pause.reason == "user" and "a restart would undo it" in notices["limits_unsaved"].message
    file.rmdir()
    pause.disk(False, "", "")
    assert read_limits(file) == pause.limits and not notices


def test_a_pause_that_was_saved_during_the_start_applies(stores):
    context = stores.context
    Pause(context.log, context.clock, context.home.limits_file).pause("")
    assert not context.pause.reason
    context.pause.read_again()
    assert context.pause.reason

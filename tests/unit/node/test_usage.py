"""What the node view shows: the use of the machine and of the node's work, the best version, the demo's sums."""

import os

import psutil

from p2prl.environments.display import DecodedCompletion, DecodedGroup, Turn, readable
from p2prl.node.sensors import measure_cpu
from p2prl.node.status.status import best_on_disk
from p2prl.node.status.usage import UsageMeter, parse_gpus
from p2prl.recipe import find
from p2prl.telemetry.status import GpuUsage, VersionRow, WayRow
from tests.stores import status_of


def test_the_meter_sees_this_process():
    usage = UsageMeter().read()
    assert usage.memory_bytes > psutil.Process().memory_info().rss / 2
    assert 0 <= usage.cpu_share <= 1 <= usage.num_cpus
    assert os.getppid() in measure_cpu([os.getppid()]).ours.keys() - measure_cpu().ours.keys()


def test_what_a_gpu_does_not_report_stays_unknown():
    assert parse_gpus(
        "RTX 3060, 97, 1024, 12288, 163.52, 170.00\nGB10, [N/A], [N/A], [N/A], [N/A], [N/A]\nNo devices were found"
    ) == (
        GpuUsage(name="RTX 3060", busy_share=0.97, memory_bytes=2**30, total_memory_bytes=12 * 2**30, watts=163.52),
        GpuUsage(name="GB10"),
    )


def test_the_status_says_whether_the_work_is_used(stores):
    assert status_of(stores, {}).given.use == "pending"
    stores.groups.outbox.outcomes.trained(now=1.0, flight_s=1.0)  # before the leader's verdict has arrived
    given = status_of(stores, {}).given
    assert (given.use, given.admitted, given.trained) == ("used", 1, 1)
    stores.context.log.notice("groups_lost", "too old", "")
    assert status_of(stores, {}).given.use == "unused"
    stores.context.pause.pause("")
    assert status_of(stores, {}).given.use == ""


def test_a_refused_node_is_not_told_to_wait_for_a_learner_and_its_advice_names_its_home(stores):
    home = stores.context.home.command
    fix = f"p2prl run 'INVITE', or {home} doctor; update p2prl with p2prl --install tasks"
    stores.context.log.notice("not_member", "a peer refuses this node", fix)
    status = status_of(stores, {})
    assert "refuses" in status.swarm.no_leader and status.given.use == "unused" and "--home" in home
    assert [item.fix for item in status.health] == [fix.replace("p2prl run", f"{home} run")]


def test_the_best_version_is_one_that_can_be_rebuilt_here():
    rows = [
        VersionRow(step=step, version=str(step), reward=step / 10, ways=(WayRow(base_step=step - 1, held=step != 3),))
        for step in (4, 3, 2, 1)
    ]
    assert best_on_disk(rows, 0, None) == ("2", 0.2)
    assert best_on_disk(rows[:2], 0, None) is None


def test_only_the_demos_sums_are_turned_around_and_their_tokens_stay():
    shown = DecodedGroup(0, "18+22=", (DecodedCompletion((Turn("14"),), 0.0, "expected 04", 3, "stop"),))
    demo, _ = find("addition")
    (answer,) = readable(shown, demo).answers
    assert answer.readable_text == "41" and answer.readable_detail.startswith("expected 40,")
    assert answer.turns == (Turn("14"),)
    other = demo.model_copy(update={"environment": demo.environment.model_copy(update={"name": "dataset:sums.jsonl"})})
    assert readable(shown, other) == shown


def test_watts_far_above_the_power_limit_are_dropped():
    idle, busy = parse_gpus("RTX 4060 Laptop, 0, 1, 8188, 593.51, 80.00\nRTX 4090, 100, 1, 24564, 452.10, 450.00")
    assert (idle.watts, busy.watts) == (None, 452.1)

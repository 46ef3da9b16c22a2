"""A committee of real nodes: all members hang, then die, then the leader does. No group is lost or trained on twice."""

import time

import psutil
import pytest

from p2prl.allocation.gradients import FORCE_SHARING
from p2prl.node.storage.stored_versions import read_versions
from p2prl.recipe import find, presets
from p2prl.runtime import fork_server
from p2prl.runtime.paths import Home
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_chaos import address, agree, chain_of, check_chains

# Sharing saves no time where the learners compete for busy cores. So each pass waits, as if for a GPU of its own.
OWN_DEVICE = """
import sys, time

if "p2prl.trainer.process" in sys.orig_argv:
    import torch

    backward = torch.autograd.backward
    torch.autograd.backward = lambda *args, **options: time.sleep(0.5) or backward(*args, **options)
"""


def goes_on(node, after: str) -> None:
    """Wait for two more versions, and print how long each took, which depends on the machine."""
    step, began = node.step(), time.monotonic()
    for more in (1, 2):
        node.wait(lambda more=more: node.step() >= step + more, f"version after {after}")
        print(f"{after}: version {step + more} after {time.monotonic() - began:.1f} s")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_committee_outlives_all_of_its_learners(monkeypatch, make_node, wait_gone, tmp_path) -> None:
    """The built-in model trains as a founder's does: with LoRA, the default objective, shared steps and screening."""
    monkeypatch.setenv(FORCE_SHARING, "1")
    learner = {"training": "lora", "committee": 3}
    learner |= {"groups_per_step": 6, "micro_batch_tokens": 64}  # Training sets the pace, so groups are to spare.
    path = write_recipe(tmp_path, {"learner": learner, "objective.name": presets.HUB_OBJECTIVE["name"]})
    assert find(path)[0].objective.options == presets.HUB_OBJECTIVE["options"]
    leader = make_node("leader").start(recipe=path)
    leader.wait(leader.step, "first version")
    members = [make_node(name).start("--join", address(leader), recipe=path) for name in ("one", "other")]
    leader.wait(lambda: len(leader.status().get("training", {}).get("learners", ())) == 3, "parts of three learners")
    goes_on(leader, "nothing")

    hanging = [each for node in members for each in (psutil.Process(node.process.pid), *node.descendants())]
    try:
        for process in hanging:
            process.suspend()
        goes_on(leader, "all members hang")
    finally:
        for process in hanging:
            process.resume()
    goes_on(leader, "they are back")
    leader.wait(lambda: any(each.screened_out for each in chain_of(leader)), "screened batch")
    left = [child for node in members for child in node.kill()]
    goes_on(leader, "all members die")

    def num_copies() -> int:
        return sum(node.log.count("copied the leader's optimiser") for node in members)

    before, step = num_copies(), leader.step()
    for node in members:
        node.start("--join", address(leader), recipe=path)
    leader.wait(lambda: num_copies() > before and agree(members, step), "standby with the optimiser")
    goes_on(leader, "they are back")
    left += leader.kill()
    goes_on(members[0], "the leader dies")

    newest = members[0].step()
    members[0].wait(lambda: agree(members, newest + 2), "one leader")
    for node in members:
        left += node.descendants()
        assert node.end() == 0
    wait_gone(left)
    check_chains(members, newest, dead=[leader])
    chain = chain_of(members[0])
    assert not any(each.metrics["skipped"] for each in chain)
    assert any(each.parts and each.version.hash != each.parent.hash for each in chain)
    assert not [text for node in (leader, *members) for text in ("can't be used", "corrupt") if text in node.log]


@pytest.mark.slow
def test_the_standby_of_a_single_learner_goes_on_with_its_optimiser(make_node, wait_gone) -> None:
    leader = make_node("leader").start()
    leader.wait(leader.step, "first version")
    standby = make_node("standby").start("--join", address(leader))
    standby.wait(lambda: standby.log.count("copied the leader's optimiser") > 2, "third copy")
    print(*(line for line in standby.log.splitlines() if "copied the" in line), sep="\n")
    before = standby.log.count("optimiser taken from the checkpoint")
    left = leader.kill()
    # Its step says little before that: even as the leader, it may still adopt versions that it has downloaded.
    standby.wait(lambda: standby.log.count("optimiser taken from the checkpoint") > before, "step with that optimiser")
    goes_on(standby, "the leader dies")
    assert standby.status()["swarm"]["role"] == "leader" and "corrupt" not in standby.log
    left += standby.descendants()
    assert standby.end() == 0
    wait_gone(left)


@pytest.mark.long
def test_a_leader_shares_steps_while_it_has_a_member(monkeypatch, make_node, wait_gone, tmp_path) -> None:
    (tmp_path / "sitecustomize.py").write_text(OWN_DEVICE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delenv(fork_server.SOCKET, raising=False)  # A forked trainer would not read that file.
    # With tiny micro-batches, training sets the pace.
    learner = {"training": "lora", "committee": 2, "micro_batch_tokens": 64, "max_in_flight": 64}
    path = write_recipe(tmp_path, {"learner": learner, "objective.name": "gepo_token"})
    leader = make_node("leader").start(recipe=path)
    leader.wait(leader.step, "first version")
    member = make_node("member").start("--join", address(leader), recipe=path)
    leader.wait(lambda: len(leader.status().get("training", {}).get("learners", ())) == 2, "shared step")
    goes_on(leader, "nothing")
    left = member.kill()
    leader.wait(lambda: not read_versions(Home.locate(leader.home)).chain[-1].parts, "lone step")
    goes_on(leader, "the member dies")
    assert leader.end() == 0
    wait_gone(left)
    chain = read_versions(Home.locate(leader.home)).chain
    assert not chain[0].parts and any(len({part.member for part in each.parts}) == 2 for each in chain)
    assert not any(each.metrics["skipped"] for each in chain) and "can't be used" not in leader.log

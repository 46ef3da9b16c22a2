"""An invite is all that a newcomer needs: the recipe comes from a peer."""

import json
import subprocess
import sys

import pytest


@pytest.mark.slow
def test_an_invite_is_enough_to_join(make_node) -> None:
    host = make_node("host").start()
    host.wait(lambda: host.step() >= 1, "first version")
    command = [sys.executable, "-m", "p2prl", "--home", str(host.home), "--json", "invite"]
    shown = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
    invite = json.loads(shown.stdout)["invite"]
    guest = make_node("guest").start(recipe=invite)
    guest.wait(lambda: guest.step() > 1, "versions at the guest")
    assert guest.status()["swarm"]["id"] == host.status()["swarm"]["id"]
    host_id = host.status()["node"]["peer_id"]
    guest.wait(lambda: guest.status()["swarm"]["leader"] == host_id, "the host's lease")
    assert "other peers see:     this machine's network address" in guest.log
    assert "others can reach it: yes" in guest.log

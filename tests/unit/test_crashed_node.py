"""A script can start a node again after the one that it started has crashed."""

import json
import os
import subprocess

import pytest

import p2prl
from p2prl.errors import NoDaemon
from p2prl.runtime.paths import Home


def test_a_killed_child_is_no_running_node(tmp_path):
    home = Home.locate(tmp_path)
    home.create()
    home.token.write_text("token")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        home.node_file.write_text(json.dumps({"pid": child.pid, "url": "http://127.0.0.1:1"}))
        assert p2prl.attach(home).pid == child.pid
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(NoDaemon):
            p2prl.attach(home)

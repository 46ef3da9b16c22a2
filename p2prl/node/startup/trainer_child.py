"""Make the trainer's process, for a node or for `recipe try`."""

from typing import IO

from p2prl.rollout.engine_client import child_environ
from p2prl.runtime.children import Child
from p2prl.runtime.paths import Home
from p2prl.trainer import protocol


def trainer_child(threads: int, home: Home, log: IO[bytes]) -> Child:
    environ = child_environ(threads) | protocol.ENVIRON | home.compile_environ
    return Child("p2prl.trainer.process", (), protocol.Reply, environ=environ, stderr=log)

"""Normalise a founder's images in a child process that has neither the user's files nor a network."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial

from p2prl.data.gallery import Normalise
from p2prl.environments.isolation.confinement import python_rights, restrict_for_scoring
from p2prl.environments.isolation.limits import LimitGuard, Limits, RewardFailed
from p2prl.errors import ConfigError
from p2prl.pipes import BlockingPipe, PipeClosed
from p2prl.runtime import confine
from p2prl.runtime.seccomp import ESCAPES

LIMITS = Limits(call_s=60.0, memory_bytes=4 * 2**30)
Reply = tuple[bytes, int, int, bool] | str  # A text says what is wrong with the image.


@contextmanager
def confined_decoder(*, gives_rgb: bool = False) -> Iterator[Normalise]:
    """The process starts at the first image."""

    @cache
    def start() -> BlockingPipe[Reply]:
        ours, theirs = socket.socketpair()
        with theirs:
            command = (sys.executable, "-P", "-m", __name__, *["rgb"] * gives_rgb)
            child = stack.enter_context(subprocess.Popen(command, stdin=theirs.fileno(), stderr=subprocess.DEVNULL))
        stack.callback(child.kill)
        return BlockingPipe(stack.enter_context(ours), Reply)

    def normalise(content: bytes, max_pixels: int) -> tuple[bytes, int, int, bool]:
        try:
            start().send((content, max_pixels))
            reply = start().receive()
        except PipeClosed:
            reply = "has ended the process that decodes images; replace it"
        if isinstance(reply, str):
            raise ConfigError(reply)
        return reply

    with ExitStack() as stack:
        yield normalise


def main() -> None:
    from p2prl.data.pictures import normalise, normalise_to_rgb

    work = normalise_to_rgb if sys.argv[1:] else normalise
    pipe: BlockingPipe[tuple[bytes, int]] = BlockingPipe.inherited(sys.stdin.fileno(), tuple[bytes, int])
    confine.restrict(python_rights(), ESCAPES)
    restrict_for_scoring()
    guard = LimitGuard(LIMITS)
    with suppress(PipeClosed):
        while True:
            try:
                pipe.send(guard(partial(work, *pipe.receive())))
            except ConfigError as error:
                pipe.send(str(error))
            except RewardFailed as error:
                pipe.send(f"can't be decoded ({str(error).removeprefix('the environment ')[:200]}); replace it")


if __name__ == "__main__":
    main()

"""Messages between the daemon and the reward process. Its replies are checked like a peer's: it runs foreign code."""

import msgspec

from p2prl.environments.messages import RewardInput


class Setup(msgspec.Struct, frozen=True, tag=True):
    """`readable` and `devices` are paths beyond Python's own; `keep` names the environment variables that stay."""

    path: str  # of the stored copy of the reward file
    name: str  # its original name, for tracebacks
    hash: str
    functions: tuple[str, ...]
    is_chat: bool
    scratch: str  # the only writable folder
    readable: tuple[str, ...]
    devices: tuple[str, ...]
    keep: tuple[str, ...]
    network: bool
    memory_bytes: int


class Score(msgspec.Struct, frozen=True, tag=True):
    id: int
    input: RewardInput


class Ready(msgspec.Struct, frozen=True, tag=True):
    pass


class Scored(msgspec.Struct, frozen=True, tag=True):
    """`values[c][f]` is what function `f` gave completion `c`. `errors[c]` is "" unless a function failed on it."""

    id: int
    values: tuple[tuple[float | None, ...], ...]
    errors: tuple[str, ...]


class Failed(msgspec.Struct, frozen=True, tag=True):
    message: str
    id: int = -1


Request = Setup | Score
Reply = Ready | Scored | Failed

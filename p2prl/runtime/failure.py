"""An error on its way from a child process to its parent, which raises it again with the same type and exit code."""

from enum import StrEnum

import msgspec

from p2prl import errors
from p2prl.errors import P2prlError
from p2prl.runtime.text import escape


class FailureKind(StrEnum):
    """Why a child's request failed, as far as the daemon acts on that."""

    OTHER = "other"
    OUT_OF_MEMORY = "out_of_memory"


class Failure(msgspec.Struct, frozen=True, tag=True):
    kind: str  # a class of `p2prl.errors`
    message: str

    @classmethod
    def of(cls, error: P2prlError) -> "Failure":
        kind = next(kind for kind in type(error).__mro__ if kind.__module__ == errors.__name__)
        return cls(kind.__name__, escape(str(error), keep="\n"))

    def line(self) -> str:
        """Return this as one line of JSON, for the child to print in place of its reply."""
        return msgspec.json.encode(self).decode()

    def error(self) -> P2prlError:
        """Return the error to raise. The child may have run foreign code, so `kind` can be anything."""
        kind = getattr(errors, self.kind, None)
        is_ours = isinstance(kind, type) and issubclass(kind, P2prlError)
        return kind(self.message) if kind is not None and is_ours else P2prlError(self.message)


def raise_failure(reply: str | bytes) -> None:
    """Raise the error that a child's reply holds, if it is one."""
    try:
        failure = msgspec.json.decode(reply, type=Failure)
    except (msgspec.DecodeError, UnicodeError):
        return
    raise failure.error()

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
    # vLLM's core ended without a reason. On a home GPU, another program usually took its memory.
    UNEXPLAINED = "unexplained"
    DEVICE = "device"
    STOPPED = "stopped"  # A service manager sends SIGTERM to a node's children too.


# A mere mention of "cuda" is no such fault: an error about a tensor's type or device has that too.
_DEVICE_FAULTS = (
    "cuda error",
    "cuda driver error",
    "illegal memory access",
    "cublas",
    "cudnn",
    "hip error",
    "hipblas",
    "miopen",
)
# torch, cuBLAS, cuDNN, HIP, vLLM and other packages' engines raise plain errors, which only their wording tells apart.
_FOREIGN_WORDS = {
    FailureKind.OUT_OF_MEMORY: (
        *("allocate memory", "out of memory", "_alloc_failed", "outofmemory", "bad_alloc"),
        *("free memory on device", "available memory on node"),  # vLLM checks these at its start.
    ),
    FailureKind.UNEXPLAINED: ("enginecore encountered an issue", "engine core initialization failed"),
    FailureKind.DEVICE: ("cuda", *_DEVICE_FAULTS),
}
_MAX_CAUSES = 8


class ChildFailed(P2prlError):
    """A child process has failed, in a way that was classified where the exception was caught."""

    def __init__(self, message: str, kind: FailureKind = FailureKind.OTHER) -> None:
        super().__init__(message)
        self.kind = kind


def kind_of(error: BaseException) -> FailureKind:
    """Classify an error by its type and its causes."""
    chain = [error]
    while len(chain) < _MAX_CAUSES and (cause := chain[-1].__cause__) is not None:
        chain.append(cause)
    for each in chain:
        if isinstance(each, ChildFailed) and each.kind is not FailureKind.OTHER:
            return each.kind
        if isinstance(each, MemoryError | errors.OutOfMemory) or type(each).__name__ == "OutOfMemoryError":
            return FailureKind.OUT_OF_MEMORY
    return kind_of_text(" ".join(map(str, chain)))


def kind_of_text(message: str) -> FailureKind:
    """Classify another package's error by its wording."""
    text = message.lower()
    found = (kind for kind, phrases in _FOREIGN_WORDS.items() if any(phrase in text for phrase in phrases))
    return next(found, FailureKind.OTHER)


def is_out_of_memory(error: BaseException) -> bool:
    return kind_of(error) is FailureKind.OUT_OF_MEMORY


def is_device_error(error: BaseException) -> bool:
    """Whether a GPU or one of its libraries has failed. cuBLAS and cuDNN raise plain errors, also on a full card."""
    is_named = any(phrase in str(error).lower() for phrase in _DEVICE_FAULTS)
    return isinstance(error, RuntimeError) and is_named and kind_of(error) is FailureKind.DEVICE


class Failure(msgspec.Struct, frozen=True, tag=True):
    kind: str  # a class of `p2prl.errors`
    message: str

    @classmethod
    def of(cls, error: P2prlError) -> Failure:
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
    except msgspec.DecodeError, UnicodeError:
        return
    raise failure.error()

"""Carry an error from a p2prl process to the script that started it, with its type."""

import contextlib
import errno
from collections.abc import Generator
from pathlib import Path

import msgspec

from p2prl.errors import P2prlError, PreflightFailed, Refused
from p2prl.runtime.failure import Failure


@contextlib.contextmanager
def explained_file_errors() -> Generator[None]:
    """Turn a missing permission or a full disk into an error with a remedy."""
    try:
        yield
    except OSError as error:
        path = error.filename or "a file"
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
            why = "The file belongs to another user, or its disk is read-only"
            raise Refused(f"can't use {path}: {error.strerror}. {why}") from error
        if error.errno == errno.ENOSPC:
            raise PreflightFailed(f"the disk is full: can't write {path}. Free some space, then try again") from error
        raise


@contextlib.contextmanager
def recorded_failure(path: Path) -> Generator[None]:
    """Write an error that ends the block to `path`, and raise it again."""
    try:
        with explained_file_errors():
            yield
    except P2prlError as error:
        with contextlib.suppress(OSError):  # the reader then reports the exit code
            path.write_text(Failure.of(error).line(), "utf-8")
        raise


def read_failure(path: Path, otherwise: str) -> P2prlError:
    """Return the recorded error, or one with the message `otherwise` if the process died without recording any."""
    try:
        failure = msgspec.json.decode(path.read_bytes(), type=Failure)
    except OSError, msgspec.DecodeError:
        return P2prlError(otherwise)
    return failure.error()

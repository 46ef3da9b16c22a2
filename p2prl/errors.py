"""All exceptions of the package.

A message says what happened, why, and what to do. `exit_code` is the exit code of the command line.
"""


class P2prlError(Exception):
    exit_code = 1


class ConfigError(P2prlError, ValueError):
    """The user's file, option, address or recipe is wrong."""

    exit_code = 2


class NoDaemon(P2prlError):
    exit_code = 3


class Refused(P2prlError):
    """The token is wrong or a permission is missing."""

    exit_code = 5


class PreflightFailed(P2prlError):
    """This machine can't run the node now: a port is in use, the disk is full, the clock is off."""

    exit_code = 6


class HomeLocked(P2prlError):  # another node uses this data directory
    exit_code = 7


class SwarmUnreachable(P2prlError):
    exit_code = 75


class HubUnreachable(P2prlError):
    """A model's files can't be had from the Hugging Face Hub now."""

    exit_code = 75


class TrafficUsedUp(P2prlError):
    """The owner's limits on traffic have no room for a download now, but will have on a later day."""

    exit_code = 75


class EngineError(P2prlError):
    """Generation failed: out of memory, a hang, bad weights."""


class LearnerError(P2prlError):
    """Training failed."""


class OutOfMemory(P2prlError):
    """A child process lacked the memory for a request, and can serve further ones."""


class BatchError(LearnerError, ValueError):
    """A batch contradicts itself or holds numbers that are not finite."""


class DeltaError(P2prlError):
    """Two weight files have different tensors, so there is no delta between them."""


class StoreError(P2prlError):
    """One of the node's own files can't be read or written."""


class PeerError(P2prlError):
    """Another peer is at fault: counted against `peer`, never fatal. `code` is sent back as the reason."""

    code = "peer_error"

    def __init__(self, message: str, *, peer: str = "") -> None:
        super().__init__(message)
        self.peer = peer


class Unreachable(PeerError):
    """No reply, a dead connection, or a timeout."""

    code = "unreachable"


class NotMember(Unreachable):
    """One side has not proved the current secret of a swarm that admits by invite only."""

    code = "not_member"


class Truncated(PeerError):
    code = "truncated"


class TooLarge(PeerError):
    """The data is over a size limit, which is checked before decoding."""

    code = "too_large"


class BadRecord(PeerError):
    """The record can't be decoded or breaks its own rules."""

    code = "bad_record"


class UnknownKind(PeerError):
    """A record that only a newer release knows. It is skipped."""

    code = "unknown_kind"


class BadSignature(PeerError):
    code = "bad_signature"


class WrongSwarm(PeerError):
    code = "wrong_swarm"


class Stale(PeerError):  # the record is out of date, or this node is
    code = "stale"


class OverQuota(PeerError):
    code = "over_quota"

"""Keep the last version of each branch that this node gave up, so that its owner can still export it.

A branch has a folder that is laid out like a home's cache, with hard links to the state and the deltas that rebuild that
version. Keeping it therefore copies nothing, and the retention of the running chain needs no exception for it.
"""

import contextlib
import os
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from p2prl.errors import StoreError
from p2prl.records import Manifest, Version
from p2prl.runtime.clock import utc_date
from p2prl.runtime.paths import Home, replace_file
from p2prl.versions.chain.forks import MIN_REPORTED
from p2prl.versions.chain.recovery import Recovery
from p2prl.versions.transfer.partial import content_path

KEEP_DAYS = 7
DAY_S = 86400
MAX_BRANCHES = 16
MAX_CACHE_SHARE = 0.5
RECORD = "branch.json"
MANIFESTS = "manifests"


class DroppedBranch(msgspec.Struct, frozen=True, kw_only=True):
    head: Version
    fork_step: int
    is_exact: bool  # otherwise the fork may be later
    rival: str  # the learner of the branch that won; "" if a roster took this one back
    dropped_at: float
    num_bytes: int = 0
    is_kept: bool = False
    is_unlikely: bool = False  # The swarm has probably built on it, so it is not reported until peers show otherwise.

    @property
    def num_versions(self) -> int:
        return self.head.step - self.fork_step

    @property
    def expires_at(self) -> float:
        """The end of the day that `how_to_export` names."""
        return (self.dropped_at // DAY_S + KEEP_DAYS + 1) * DAY_S

    def how_to_export(self, home: Home) -> str:
        until = utc_date(self.expires_at - 1)
        return f"until {until}, you can save version {self.head.step}: {home.command} export DIR --dropped {self.head}"


def home_of(home: Home, branch: DroppedBranch) -> Home:
    """Return a view of a swarm's home that has only the branch's files."""
    return replace(home, branch=home.dropped / str(branch.head))


def read_dropped(home: Home) -> list[DroppedBranch]:
    """Return the kept branches of a swarm, in the order in which they were dropped."""
    branches = filter(None, map(_read_record, home.dropped.glob("*")))
    return sorted(branches, key=lambda branch: branch.dropped_at)


def read_manifests(home: Home, branch: DroppedBranch) -> list[Manifest]:
    """Raises StoreError."""
    path = home_of(home, branch).weights / MANIFESTS
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=list[Manifest])
    except (OSError, msgspec.MsgspecError) as error:
        raise StoreError(f"can't read {path}: {error}; check the disk") from None


def to_evict(branches: Sequence[DroppedBranch], max_bytes: float) -> list[DroppedBranch]:
    """Return the shortest branches beyond the limits. The longest and the last one stay in any case."""
    shortest_first = sorted(branches, key=lambda branch: branch.num_versions)
    num_bytes = sum(branch.num_bytes for branch in branches)
    evicted: list[DroppedBranch] = []
    for branch in shortest_first[:-1]:
        is_over = num_bytes > max_bytes or len(branches) - len(evicted) > MAX_BRANCHES
        if is_over and branch != branches[-1]:
            evicted.append(branch)
            num_bytes -= branch.num_bytes
    return evicted


class DroppedBranches:
    """The dropped branches of the running swarm. `branches` also has those whose files could not be kept."""

    def __init__(self, home: Home, base: Version, cache_bytes: int) -> None:
        self._home = home
        self._base = base
        self._max_bytes = MAX_CACHE_SHARE * cache_bytes
        self.branches = read_dropped(home)

    def add(self, branch: DroppedBranch, recovery: Recovery | None, manifests: Sequence[Manifest]) -> None:
        for replaced in (branch, *(each for each in self.branches if each.is_unlikely and branch.is_unlikely)):
            self.forget(replaced)
        if recovery is not None:
            with contextlib.suppress(OSError, StoreError):  # the node must follow its swarm even so
                branch = self._save(branch, recovery, manifests)
        self.branches.append(branch)
        for evicted in to_evict([each for each in self.branches if not each.is_unlikely], self._max_bytes):
            self.forget(evicted)

    def locate_fork(self, step: int, *, is_exact: bool) -> None:
        """Note that the swarm has the versions up to `step` that this node had before an absence; if exact, no later one."""
        in_doubt = [each for each in self.branches if not each.is_exact and each.fork_step <= step <= each.head.step]
        for branch in in_doubt[-1:]:
            is_unlikely = branch.is_unlikely and not is_exact
            located = msgspec.structs.replace(branch, fork_step=step, is_exact=is_exact, is_unlikely=is_unlikely)
            self.branches[self.branches.index(branch)] = located
            if located.num_versions < MIN_REPORTED:
                self.forget(located)
            elif located.is_kept:
                replace_file(home_of(self._home, located).weights / RECORD, msgspec.json.encode(located))

    def forget(self, branch: DroppedBranch) -> None:
        self.branches = [other for other in self.branches if other.head != branch.head]
        shutil.rmtree(home_of(self._home, branch).weights, ignore_errors=True)

    def expire(self, now: float) -> None:
        """Delete the branches whose time is over, and those that a crash left incomplete, in all swarms of the home."""
        self.branches = [branch for branch in self.branches if now < branch.expires_at]
        for folder in list(self._home.of(b"").dropped.glob("*/*")):
            branch = _read_record(folder)
            if branch is None or now >= branch.expires_at:
                shutil.rmtree(folder, ignore_errors=True)

    def _save(self, branch: DroppedBranch, recovery: Recovery, manifests: Sequence[Manifest]) -> DroppedBranch:
        home = self._home
        folder = home_of(home, branch).weights
        files = {content_path(home.blobs, delta.content_hash) for delta in recovery.deltas}
        if recovery.root.hash != self._base.hash:
            files.add(content_path(home.states, recovery.root.hash))
        elif home.start.exists():
            files.add(home.start)
        for file in files:
            link = folder / file.relative_to(home.weights)
            link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            os.link(file, link)
        kept = msgspec.structs.replace(branch, is_kept=True, num_bytes=sum(file.stat().st_size for file in files))
        replace_file(folder / MANIFESTS, msgspec.msgpack.encode(manifests))
        replace_file(folder / RECORD, msgspec.json.encode(kept))
        return kept


def _read_record(folder: Path) -> DroppedBranch | None:
    try:
        return msgspec.json.decode((folder / RECORD).read_bytes(), type=DroppedBranch)
    except OSError, msgspec.MsgspecError:
        return None

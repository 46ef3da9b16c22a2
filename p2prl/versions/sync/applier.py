"""Apply deltas to a state (a file with full weights), and find the cause when that fails. Blocking: call it in a thread.

A source is a delta with the version that it gives. Several are applied in one pass, and all passes write one file. A damaged
file of ours is deleted and no peer is blamed; otherwise the first source that gives a wrong result is refused.
"""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

from p2prl.errors import BadRecord, StoreError, Unreachable
from p2prl.records import Hash, Version
from p2prl.versions.chain.download_plan import WeightSource
from p2prl.versions.deltas import delta
from p2prl.versions.weight_files import WeightStore, why_content_invalid, why_state_invalid

MAX_REWRITES = 4  # limits the work of one pass, in multiples of all weights: even a small delta can change them all
Pass = Sequence[WeightSource]


class _PassFailed(Exception):
    def __init__(self, number: int, cause: BadRecord | StoreError) -> None:
        self.number = number
        self.cause = cause


class Applier:
    """`refuse` bars a source and raises BadRecord. `made` is called before a state gets a new file."""

    def __init__(
        self,
        files: WeightStore,
        base: Version,
        base_path: Path,
        refuse: Callable[[WeightSource, str], NoReturn],
        made: Callable[[Hash], None],
    ) -> None:
        self._files = files
        self._base = base
        self._base_path = base_path
        self._refuse = refuse
        self._made = made

    def apply(
        self, staged: Path, base: Version, sources: Sequence[WeightSource], is_wanted: Callable[[], bool]
    ) -> None:
        """Build the last source's state in `staged`, while it `is_wanted`. Raises PeerError or StoreError."""
        try:
            passes = list(self._passes(sources))
            try:
                self._run(self._state_path(base), passes, staged, is_wanted)
            except _PassFailed as failure:
                self._find_fault(base, passes, failure, staged, is_wanted)
            self._keep(staged, sources[-1].version)
        except BaseException:  # re-raised
            self._files.unstage(staged)
            raise

    def patch(self, staged: Path, sources: Sequence[WeightSource], is_wanted: Callable[[], bool]) -> None:
        """Turn the state in `staged` into the last source's, or into an earlier one if that is no longer wanted.

        A failure raises Unreachable and blames nobody, since the state that it began with can't be checked any more. The next
        attempt starts from the disk, and finds the cause.
        """
        try:
            for one_pass in self._passes(sources):
                reached = one_pass[-1].version
                try:
                    self._run(staged, [one_pass], staged, lambda: True)  # half a pass would leave no version at all
                except _PassFailed as failure:
                    raise Unreachable(f"version {reached} can't be made in place: {failure.cause}") from None
                if not is_wanted() or reached == sources[-1].version:
                    self._keep(staged, reached)
                    return
        except BaseException:  # re-raised
            self._files.unstage(staged)
            raise

    def _keep(self, staged: Path, version: Version) -> None:
        self._made(version.hash)
        self._files.add_state(staged, version.hash)

    def _state_path(self, version: Version) -> Path:
        return self._base_path if version.hash == self._base.hash else self._files.state_path(version.hash)

    def _run(self, parent: Path, passes: Sequence[Pass], staged: Path, is_wanted: Callable[[], bool]) -> None:
        for number, sources in enumerate(passes):
            paths = [self._files.content_path(source.content.content_hash) for source in sources]
            expected = sources[-1].version.hash
            try:
                delta.apply_into(staged if number else parent, paths, staged, expected=expected, is_wanted=is_wanted)
            except (BadRecord, StoreError) as error:
                raise _PassFailed(number, error) from error

    def _passes(self, sources: Sequence[WeightSource]) -> Iterator[Pass]:
        begin = 0
        rewrites = 0.0
        for end, source in enumerate(sources):
            more = self._rewrites(source)
            if end > begin and (rewrites + more > MAX_REWRITES or end - begin == delta.MAX_MERGED):
                yield sources[begin:end]
                begin = end
                rewrites = 0.0
            rewrites += more
        yield sources[begin:]

    def _rewrites(self, source: WeightSource) -> float:
        """Share of the weights that a delta claims to change; `delta.apply` refuses one that changes more."""
        try:
            header = delta.read_header(self._files.content_path(source.content.content_hash))
        except BadRecord, StoreError:
            return 1.0  # applying it will find the cause
        return header.num_changed / max(1, header.num_parameters)

    def _find_fault(
        self, base: Version, passes: Sequence[Pass], failure: _PassFailed, staged: Path, is_wanted: Callable[[], bool]
    ) -> NoReturn:
        """Raise the cause: a lost or damaged file of ours, our disk, or the delta that gives a wrong result."""
        if damaged := self._drop_damaged(base, passes[failure.number]):
            raise Unreachable(f"{damaged} was lost or damaged on this machine and is downloaded again")
        if isinstance(failure.cause, BadRecord):
            one_by_one = [*passes[: failure.number], *([source] for source in passes[failure.number])]
            try:
                self._run(self._state_path(base), one_by_one, staged, is_wanted)
            except _PassFailed as again:
                if isinstance(again.cause, BadRecord) and again.number >= failure.number:
                    self._refuse(one_by_one[again.number][0], str(again.cause))
                raise again.cause from None
        raise failure.cause

    def _drop_damaged(self, base: Version, sources: Pass) -> str:
        """Delete the first file whose contents don't match its name, and return a description of it."""
        if why_state_invalid(self._state_path(base), base.hash):
            if base.hash == self._base.hash:
                raise StoreError(f"the model {self._base_path} was changed or damaged; delete it and start again")
            self._files.drop_state(base.hash)
            return f"the state of version {base}"
        for source in sources:
            name = source.content.content_hash
            if why_content_invalid(self._files.content_path(name), name):
                self._files.drop_content(name)
                return f"a delta to version {source.version}"
        return ""

"""Go through a file's rows several times, and read them only once.

A conversion looks ahead at splits, columns and numbers, and reading costs most of each pass. The rows wait in a temporary
file, since a data set need not fit into memory.
"""

import itertools
import os
import pickle
import tempfile
from array import array
from collections.abc import Generator, Iterator
from pathlib import Path

from p2prl.data.encoding import MAX_BYTES
from p2prl.data.readers import Row
from p2prl.errors import ConfigError


class Replay:
    """Passes may be nested. The source is read only as far as the furthest of them has come."""

    def __init__(self, source: Generator[Row], folder: Path) -> None:
        self._source = source
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115  `close` ends it
        self._offsets = array("Q", [0])
        self._error: ConfigError | None = None  # A later pass must not take a failed source for a finished one.

    def __iter__(self) -> Iterator[Row]:
        for index in itertools.count():
            if index + 1 < len(self._offsets):
                yield self._stored(index)
            elif (row := self._next()) is not None:
                yield row
            else:
                return

    def close(self) -> None:
        self._source.close()
        self._file.close()

    def _stored(self, index: int) -> Row:
        self._file.flush()
        start = self._offsets[index]
        return Row(*pickle.loads(os.pread(self._file.fileno(), self._offsets[index + 1] - start, start)))

    def _next(self) -> Row | None:
        if self._error:
            raise self._error
        try:
            if (row := next(self._source, None)) is not None:
                self._store(row)
        except ConfigError as error:
            self._error = error
            raise
        return row

    def _store(self, row: Row) -> None:
        stored = pickle.dumps(tuple(row))
        end = self._offsets[-1] + len(stored)
        if end > MAX_BYTES:
            raise ConfigError(f"the data passes {MAX_BYTES:,} bytes at {row.where}; take fewer rows or columns")
        self._file.write(stored)
        self._offsets.append(end)

"""Track the weight files (contents) that peers are downloading from us, to keep them until slow peers finish. Pure.

After its last byte was sent, a content is kept for as long again as the upload took, within bounds, so that a
slow peer may pause. No content is kept for longer than a day in a row. The table is bounded. The budget of `retention` bounds
the bytes.
"""

import math

from p2prl.records import Hash
from p2prl.runtime.bounded import BoundedDict

MAX_CONTENTS = 256
MIN_S = 5.0
MAX_S = 120.0  # after the last byte
MAX_IN_A_ROW_S = 24 * 3600.0


class RecentUploads:
    def __init__(self) -> None:
        self._times = BoundedDict[Hash, tuple[float, float]](MAX_CONTENTS)  # when the first and last bytes were sent
        self.last_at = -math.inf

    def sent(self, content: Hash, now: float) -> None:
        self.last_at = now
        began, last = self._times.pop(content, (now, now))
        self._times[content] = (began if now <= _until(began, last) else now), now

    def now(self, now: float) -> frozenset[Hash]:
        """Return the contents to keep."""
        times = self._times.items()
        return frozenset(
            name for name, (began, last) in times if now <= _until(began, last) and now - began <= MAX_IN_A_ROW_S
        )


def _until(began: float, last: float) -> float:
    return last + min(max(last - began, MIN_S), MAX_S)

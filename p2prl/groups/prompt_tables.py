"""Look up which rows of a data set a version has visited, and make the table of the next one. `row_order.py` defines it."""

from collections import deque
from collections.abc import Sequence

from p2prl.core.context import NodeContext
from p2prl.groups.row_order import RowOrder
from p2prl.records import Group, Manifest, Version
from p2prl.versions.store import Versions

MAX_UNSCORED_ROWS = 4096


class PromptTables:
    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._num_rows = 0
        self._unscored_rows = deque[int](maxlen=MAX_UNSCORED_ROWS)  # since the last version

    def set_period(self, period: int | None) -> None:
        """Note after how many indices the prompts repeat, which the environment tells at its start."""
        self._num_rows = period or 0

    def knows_prompts(self, version: Version) -> bool:
        """Whether this node can tell which prompts are sampled under a version."""
        return self._num_rows <= 1 or version.step == self._versions.base.step or self._manifest_of(version) is not None

    def row_order(self, version: Version) -> RowOrder | None:
        """Return None where prompts are generated. Without the version's manifest, it is the order that a run begins with."""
        if self._num_rows <= 1:
            return None
        manifest = self._manifest_of(version)
        return RowOrder(self._context.recipe, self._num_rows, manifest.difficulty if manifest else b"")

    def skip_row(self, prompt_index: int) -> None:
        """Let this pass over the data skip a row whose group could not be scored, or fits no learner's memory."""
        self._unscored_rows.append(prompt_index)

    def advance_table(self, parent: Version, sample: Sequence[Group]) -> bytes:
        """Return the prompt table of the version after `parent`. `sample` is its batch before screening."""
        order = self.row_order(parent)
        unscored = list(self._unscored_rows)
        self._unscored_rows.clear()
        return b"" if order is None else order.after(sample, parent.step + 1, unscored)

    def _manifest_of(self, version: Version) -> Manifest | None:
        return self._versions.manifest(self._versions.tree.find(version) or b"")

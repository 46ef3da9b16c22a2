"""Look up the prompt table of a version, and make that of the next one.

A table says which prompts are sampled, and how many completions of each. `difficulty.py` and `row_order.py` define it.
"""

from collections import deque
from collections.abc import Sequence

from p2prl.core.context import NodeContext
from p2prl.groups.difficulty import Difficulty
from p2prl.groups.row_order import has_row_order
from p2prl.records import Group, Hash, Manifest, Version
from p2prl.versions.store import Versions

MAX_UNSCORED_ROWS = 4096


class PromptTables:
    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._period: int | None = None
        self._unscored_rows = deque[int](maxlen=MAX_UNSCORED_ROWS)  # since the last version

    def set_period(self, period: int | None) -> None:
        """Note after how many indices the prompts repeat, which the environment tells at its start."""
        self._period = period

    def knows_difficulty(self, version: Version) -> bool:
        """Whether this node can tell which prompts are sampled under a version, and how many completions of each."""
        recipe = self._context.recipe
        is_fixed = not recipe.sampling.by_difficulty and not has_row_order(recipe, self._period)
        return is_fixed or version.step == self._versions.base.step or self._manifest_of(version) is not None

    def difficulty(self, version: Version) -> Difficulty:
        """Return a version's table; without its manifest, the one that a run begins with."""
        if (manifest := self._manifest_of(version)) is None:
            return Difficulty(self._context.recipe, self._period)
        return Difficulty(self._context.recipe, self._period, manifest.difficulty)

    def skip_row(self, prompt_index: int) -> None:
        """Let this pass over the data skip a row whose group could not be scored, or fits no learner's memory."""
        self._unscored_rows.append(prompt_index)

    def advance_table(self, parent: Version, sample: Sequence[Group]) -> bytes:
        """Return the prompt table of the version after `parent`. `sample` is its batch before screening."""
        difficulty = self.difficulty(parent)
        unscored = list(self._unscored_rows)
        self._unscored_rows.clear()
        if difficulty.row_order is None:
            return difficulty.after(sample)
        return difficulty.row_order.after(sample, parent.step + 1, unscored)

    def chances(self, group_ids: Sequence[Hash], groups: Sequence[Group]) -> dict[Hash, float]:
        """Return `StepInput.chances`: the sampling probability of each group's prompt, relative to uniform."""
        tables = {version: self.difficulty(version) for version in {group.versions[0] for group in groups}}
        chances = (tables[group.versions[0]].chance(group.prompt_index) for group in groups)
        return dict(zip(group_ids, chances, strict=True))

    def _manifest_of(self, version: Version) -> Manifest | None:
        return self._versions.manifest(self._versions.tree.find(version) or b"")

"""Find out from a teacher's rewards which completions are right, at any scale. Pure.

A function *grades* if it pays the same completion differently for different rows, as one that compares with a reference
answer does. The others judge only the form, and a wrong completion may earn all that they pay. A completion is right if it
has the highest value of each grading function. That is taken as full marks only if it is 1, or above 1 and the better of
two values. Of -1 and 0, the better one may be what a well-formed wrong answer earns.
"""

from collections.abc import Iterable, Mapping, Sequence

Values = Mapping[str, float | None]  # of one completion, by function
TOLERANCE = 1e-6
MAX_LEVELS = 4  # Only a function's highest values are remembered.


class PassMarks:
    def __init__(self, functions: Iterable[str], *, all_grade: bool) -> None:
        """`functions` have positive weights. `all_grade`: their completions can't be scored for other rows."""
        self._levels: dict[str, list[float]] = {name: [] for name in functions}
        self._grading = set(self._levels) if all_grade else set[str]()

    def see(self, values: Values) -> None:
        for name, levels in self._levels.items():
            if (value := values.get(name)) is not None:
                levels[:] = sorted({*levels, round(value, 6)})[-MAX_LEVELS:]

    def see_across_rows(self, rows: Sequence[Values]) -> None:
        """Take the values of one completion for several rows."""
        self._grading |= {name for name in self._levels if len({row.get(name) for row in rows} - {None}) > 1}
        for values in rows:
            self.see(values)

    @property
    def marks(self) -> dict[str, float]:
        return {name: levels[-1] for name, levels in self._levels.items() if name in self._grading and levels}

    def passes(self, values: Values) -> bool:
        """A function may abstain, as one for another kind of task does, but one must have graded."""
        graded = [
            value >= mark - TOLERANCE for name, mark in self.marks.items() if (value := values.get(name)) is not None
        ]
        return bool(graded) and all(graded)

    @property
    def partial_credit(self) -> str:
        """Say which function may pay more for a better completion than any that was seen, or return ""."""
        for name, mark in self.marks.items():
            levels = self._levels[name]
            if mark != 1 and (len(levels) > 2 or 0 < mark < 1 or levels[0] < mark <= 0):
                return f"{name} pays values like {', '.join(f'{level:g}' for level in levels)}, which may be partial credit"
        return ""

    @property
    def doubt(self) -> str:
        """Say why the marks may let wrong completions pass, or return ""."""
        for name, levels in self._levels.items():
            is_flat = len(levels) == 1
            if is_flat and (levels[0] <= 0 or (name in self._grading and levels[0] != 1)):
                return f"{name} gave every completion {levels[0]:g}"
        return (
            self.partial_credit
            if self.marks
            else "the best completions earn as much for other prompts as for their own"
        )

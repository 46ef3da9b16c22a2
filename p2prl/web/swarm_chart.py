"""Draws a run's reward for the public page: as HTML with SVG, and as a PNG for link previews, which take no SVG."""

import math
import struct
import zlib
from collections.abc import Sequence
from itertools import pairwise

MAX_POINTS = 150
PREVIEW_SIZE = (1200, 630)
PREVIEW_MARGIN = 60
PALETTE = bytes.fromhex("fbfbf9 d9dbde 0b62c4 b3541e")  # background, grid, training, held-out
Point = tuple[int, float]  # step, reward


def ticks(low: float, high: float, min_gap: float = 0.0) -> list[float]:
    """Return up to seven round, distinct values that enclose the range."""
    if math.isclose(low, high, rel_tol=1e-4, abs_tol=1e-9):
        margin = max(abs(low) / 10, 0.1)
        low -= margin
        high += margin
    smallest_gap = max((high - low) / 5, min_gap)
    power = 10.0 ** math.floor(math.log10(smallest_gap))
    gap = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= smallest_gap)
    return [number * gap for number in range(math.floor(low / gap), math.ceil(high / gap) + 1)]


class Chart:
    """`training` must not be empty. `marks` are the steps at which the recipe changed. The axis includes `quoted`."""

    def __init__(
        self,
        training: Sequence[Point],
        held_out: Sequence[Point],
        marks: Sequence[int] = (),
        quoted: Sequence[float] = (),
    ) -> None:
        self._lines = {"steps": _downsampled(training), "held-out": _downsampled(held_out)}
        self._marks = marks
        self._last = max(1, training[-1][0], *marks)
        values = [value for points in self._lines.values() for _, value in points] + [*quoted]
        self._levels = ticks(min(values), max(values))

    def _x(self, step: float) -> float:
        """Percent from the left."""
        return 100 * min(1.0, step / self._last)

    def _y(self, value: float) -> float:
        """Percent from the top."""
        return 100 * (self._levels[-1] - value) / (self._levels[-1] - self._levels[0])

    def html(self) -> str:
        """The labels are HTML, so that they keep their size on a phone."""
        labels = []
        shapes = []
        for level in self._levels:
            y = self._y(level)
            labels.append(f'<span class="y" style="top:{y:.1f}%">{level:.7g}</span>')
            shapes.append(f'<line x2="100" y1="{y:.1f}" y2="{y:.1f}"/>')
        for step in ticks(0, self._last, min_gap=1):
            if step <= self._last:
                labels.append(f'<span class="x" style="left:{self._x(step):.1f}%">{step:,.0f}</span>')
        for x in map(self._x, self._marks):
            shapes.append(f'<line class="mark" x1="{x:.1f}" x2="{x:.1f}" y2="100"/>')
        for name, points in self._lines.items():
            # The first point is doubled, so that a single point still makes a line.
            coordinates = " ".join(
                f"{self._x(step):.1f},{self._y(value):.1f}" for step, value in (*points[:1], *points)
            )
            shapes.append(f'<polyline class="{name}" points="{coordinates}"/>')
        return (
            f'<div class="chart" role="img" aria-label="Reward over {self._last} steps">{"".join(labels)}'
            f'<svg viewBox="0 0 100 100" preserveAspectRatio="none">{"".join(shapes)}</svg></div>'
        )

    def png(self) -> bytes:
        width, height = PREVIEW_SIZE
        rows = [bytearray(width) for _ in range(height)]

        def pixel(point: Point) -> complex:  # x + yj, for vector arithmetic
            x = self._x(point[0]) / 100 * (width - 2 * PREVIEW_MARGIN)
            y = self._y(point[1]) / 100 * (height - 2 * PREVIEW_MARGIN)
            return complex(PREVIEW_MARGIN + x, PREVIEW_MARGIN + y)

        def stroke(points: Sequence[Point], colour: int, thickness: int) -> None:
            for begin, end in pairwise(map(pixel, points)):
                length = int(abs(end - begin)) + 1
                for position in (begin + (end - begin) * offset / length for offset in range(length)):
                    left = int(position.real) - thickness // 2
                    top = int(position.imag) - thickness // 2
                    for row in rows[top : top + thickness]:
                        row[left : left + thickness] = [colour] * thickness

        for level in self._levels:
            stroke([(0, level), (self._last, level)], colour=1, thickness=2)
        for colour, points in enumerate(self._lines.values(), 2):
            stroke(points, colour, thickness=6)
        chunks = (
            b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, 3, 0, 0, 0),  # 8 bits a pixel, from a palette
            b"PLTE" + PALETTE,
            b"IDAT" + zlib.compress(b"".join(b"\0" + row for row in rows)),  # each row starts with filter type 0
            b"IEND",
        )
        framed = ((len(chunk) - 4).to_bytes(4) + chunk + zlib.crc32(chunk).to_bytes(4) for chunk in chunks)
        return b"\x89PNG\r\n\x1a\n" + b"".join(framed)


def _downsampled(points: Sequence[Point]) -> list[Point]:
    """Return at most MAX_POINTS means of neighbours, evenly spread over the steps."""
    width = max((step for step, _ in points), default=0) // MAX_POINTS + 1
    parts: dict[int, list[Point]] = {}
    for point in points:
        parts.setdefault(point[0] // width, []).append(point)
    return [(part[-1][0], sum(value / len(part) for _, value in part)) for part in parts.values()]

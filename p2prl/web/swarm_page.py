"""Make the static page of a public swarm: one HTML file for any web host, without scripts or other files.

In: what the swarm's founder and its nodes say about it. Out: HTML, in which all these words are text.
"""

import html
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from string import Template

import msgspec

from p2prl.runtime.text import escape

WIDTH = 600
HEIGHT = 200
MAX_POINTS = 150
Point = tuple[int, float]  # step, reward


class Swarm(msgspec.Struct, frozen=True, kw_only=True):
    """The words and numbers of a page. `steps` are mean rewards of all versions, `held_out` those on held-out tasks."""

    name: str
    task: str
    founder: str
    invite: str
    card: str
    facts: dict[str, str] = {}
    members: Sequence[Sequence[str]] = ()  # name, role, accepted groups
    steps: Sequence[Point] = ()
    held_out: Sequence[Point] = ()


def make_page(swarm: Swarm, now: float) -> str:
    folder = Path(__file__).parent
    facts = "".join(f"<dt>{_text(name)}</dt><dd>{_text(value)}</dd>" for name, value in swarm.facts.items())
    return Template((folder / "swarm_page.html").read_text("utf-8")).substitute(
        style=(folder / "static" / "style.css").read_text("utf-8"),
        name=_text(swarm.name),
        task=_text(swarm.task or swarm.name),
        founder=_text(swarm.founder),
        invite=_text(swarm.invite),
        card=_text(swarm.card),
        chart=_chart(swarm.steps, swarm.held_out),
        facts=facts,
        members=_members(swarm.members),
        written=time_text(now),
    )


def time_text(unix: float) -> str:
    return datetime.fromtimestamp(unix, UTC).strftime("%Y-%m-%d at %H:%M UTC")


def _text(text: str) -> str:
    return html.escape(escape(text))


def _members(members: Sequence[Sequence[str]]) -> str:
    if not members:
        return ""
    rows = "".join(
        f'<tr><td class="text">{_text(name)}</td><td>{_text(role)}</td><td class="num">{_text(number)}</td></tr>'
        for name, role, number in members
    )
    return (
        '<section><h2>Members</h2><p class="dim">with the number of their groups of answers that learners accepted</p>'
        '<div class="scroll"><table><tr><th>Name</th><th>Role</th><th class="num">Accepted</th></tr>'
        f"{rows}</table></div></section>"
    )


def _chart(steps: Sequence[Point], held_out: Sequence[Point]) -> str:
    """Draw the rewards; words beside the drawing say the same."""
    if not steps:
        return "<p>There is no version yet.</p>"
    lines = {"steps": _thinned(steps), "held-out": _thinned(held_out)}
    values = [value for points in lines.values() for _, value in points]
    low = min(0.0, *values)
    high = max(1.0, *values)
    last = steps[-1][0]

    def drawn(points: Sequence[Point]) -> str:
        places = ((step / last * WIDTH, HEIGHT * (1 - (value - low) / (high - low))) for step, value in points)
        return " ".join(f"{x:.1f},{y:.1f}" for x, y in places)

    grid = "".join(f'<line x1="0" x2="{WIDTH}" y1="{y}" y2="{y}"/>' for y in range(0, HEIGHT + 1, HEIGHT // 4))
    drawing = "".join(f'<polyline class="{name}" points="{drawn(points)}"/>' for name, points in lines.items())
    first = lines["steps"][0][1]
    newest = lines["steps"][-1][1]
    key = "<i></i> reward of the answers that each version learned from"
    if held_out:
        key += f'<br><i class="other"></i> reward on held-out tasks, {held_out[-1][1]:.2f} at last'
    return (
        f"<p>Mean reward of its answers: {first:.2f} at first, {newest:.2f} now.</p>"
        f'<div class="chart"><span>{high:.2g}</span><span>{low:.2g}</span><svg viewBox="0 0 {WIDTH} {HEIGHT}" '
        f'preserveAspectRatio="none" role="img" aria-label="Reward over {last} versions">{grid}{drawing}</svg></div>'
        f'<p class="dim ends"><span>version 0</span><span>version {last}</span></p><p class="dim">{key}</p>'
    )


def _thinned(points: Sequence[Point]) -> list[Point]:
    """Return at most MAX_POINTS means of neighbours."""
    size = -(-len(points) // MAX_POINTS) or 1
    parts = [points[begin : begin + size] for begin in range(0, len(points), size)]
    return [(part[-1][0], sum(value for _, value in part) / len(part)) for part in parts]

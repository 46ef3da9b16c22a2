"""The static page of a public swarm: one HTML file. All text from the founder and peers is escaped."""

import base64
import hashlib
import html
import shlex
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from string import Template

import msgspec

from p2prl.runtime.text import escape
from p2prl.telemetry.status import Change
from p2prl.web.swarm_chart import Chart, Point

PREVIEW = "preview.png"
# The page's policy allows this script alone, by its hash. Without it, a click selects a command.
COPY_SCRIPT = """
for (const command of navigator.clipboard ? document.querySelectorAll('.command') : []) {
  const button = Object.assign(document.createElement('button'), { textContent: 'Copy' });
  button.onclick = () => navigator.clipboard.writeText(command.textContent).then(() => { button.textContent = 'Copied'; });
  command.after(button);
}
"""


class Swarm(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the page."""

    name: str
    task: str
    founder: str  # the name of the swarm's administrator
    invite: str
    card: str  # the swarm's signed listing, as text for `p2prl swarms add`
    full_name: str = ""  # NAME@FOUNDER
    url: str = ""  # of this page
    source: str = ""  # of the repository that p2prl is cloned from
    facts: dict[str, str] = {}
    costs: dict[str, str] = {}
    runs_completions: bool = False  # whether nodes execute the model's code to grade it
    members: Sequence[Sequence[str]] = ()  # name, role, trained groups
    steps: Sequence[Point] = ()  # training reward
    held_out: Sequence[Point] = ()
    first_last: tuple[float, float] | None = None  # training reward at the current recipe's start, and now
    changes: Sequence[Change] = ()  # of the recipe


def make_page(swarm: Swarm, now: float) -> str:
    folder = Path(__file__).parent
    programs = "The model writes programs, and your node runs them in a sandbox. " if swarm.runs_completions else ""
    return Template((folder / "swarm_page.html").read_text("utf-8")).substitute(
        style=(folder / "static" / "style.css").read_text("utf-8"),
        script=COPY_SCRIPT,
        script_hash=base64.b64encode(hashlib.sha256(COPY_SCRIPT.encode()).digest()).decode(),
        preview=_preview_tags(swarm),
        name=_text(swarm.name),
        task=_text(swarm.task or swarm.name),
        founder=_text(swarm.founder),
        install=_install(swarm.source),
        join=_join(swarm),
        card=_text(swarm.card),
        progress=_progress(swarm),
        facts=_definitions(swarm.facts),
        costs=_definitions(swarm.costs),
        programs=programs,
        members=_members(swarm.members),
        written=time_text(now),
    )


def time_text(unix: float) -> str:
    return datetime.fromtimestamp(unix, UTC).strftime("%Y-%m-%d at %H:%M UTC")


def _text(text: str) -> str:
    return html.escape(escape(text))


def _definitions(rows: Mapping[str, str]) -> str:
    return "".join(f"<dt>{_text(name)}</dt><dd>{_text(value)}</dd>" for name, value in rows.items() if value)


def _commands(*commands: Sequence[str]) -> str:
    return '<pre class="command">' + "\n".join(_text(shlex.join(words)) for words in commands) + "</pre>"


def _preview_tags(swarm: Swarm) -> str:
    """Return the Open Graph tags, from which chats make a link's preview. Its image needs an absolute address."""
    reward = " Reward: {:.3f} → {:.3f}.".format(*swarm.first_last) if swarm.first_last else ""
    tags = {
        "type": "website",
        "title": swarm.task or swarm.name,
        "description": f"Volunteers train this model together.{reward} Lend your computer to the swarm {swarm.name}.",
        "url": swarm.url,
    }
    if swarm.url and swarm.steps:
        path = swarm.url.partition("#")[0].partition("?")[0]
        folder = path.rpartition("/")[0] if path.endswith(".html") else path.rstrip("/")
        tags["image"] = f"{folder}/{PREVIEW}"
    lines = [f'<meta property="og:{name}" content="{_text(value)}">' for name, value in tags.items() if value]
    layout = "summary_large_image" if "image" in tags else "summary"
    return "\n".join([*lines, f'<meta name="twitter:card" content="{layout}">'])


def _install(source: str) -> str:
    if not source:
        return "<p>Ask the founder for the address of p2prl's repository, clone it, and go into its folder.</p>"
    clone = _commands(("git", "clone", source, "p2prl"), ("cd", "p2prl"))
    return f'<p>Get <a href="{_text(source)}">p2prl</a>, which is open source:</p>{clone}'


def _join(swarm: Swarm) -> str:
    by_invite = _commands(("bin/p2prl", "run", swarm.invite))
    if not swarm.url:
        return by_invite
    by_name = _commands(("bin/p2prl", "swarms", "add", swarm.url), ("bin/p2prl", "run", swarm.full_name))
    return f"{by_name}<details><summary>Or with an invite</summary>{by_invite}</details>"


def _members(members: Sequence[Sequence[str]]) -> str:
    if not members:
        return ""
    rows = "".join(
        f'<tr><td class="text">{_text(name)}</td><td>{_text(role)}</td><td class="num">{_text(share)}</td></tr>'
        for name, role, share in members
    )
    return (
        '<section><h2>Nodes</h2><p class="dim">With their groups of rollouts that the run has trained on.</p>'
        '<div class="scroll"><table><tr><th>Name</th><th>Role</th><th class="num">Groups</th></tr>'
        f"{rows}</table></div></section>"
    )


def _progress(swarm: Swarm) -> str:
    if not swarm.steps:
        return "<p>There is no version yet.</p>"
    start_step = swarm.changes[-1].step if swarm.changes else 0
    marks = [change.step for change in swarm.changes if change.step <= start_step]
    headline = ""
    if swarm.first_last:
        start = f"step {start_step:,}" if start_step else "the start"
        headline = '<p class="big"><span>{:.3f} →</span> <strong>{:.3f}</strong></p>'.format(*swarm.first_last)
        headline += f'<p class="dim">Training reward at {start} and in recent steps. Higher is better.</p>'
    keys = ['<i class="colour0"></i> training reward, by step']
    if swarm.held_out:
        keys.append(f'<i class="colour1"></i> held-out reward, most recently {swarm.held_out[-1][1]:.3f}')
    if marks:
        keys.append('<i class="dashed"></i> recipe changed')
    legend = "".join(f"<span>{key}</span>" for key in keys)
    chart = Chart(swarm.steps, swarm.held_out, marks, swarm.first_last or ())
    return f'{headline}{chart.html()}<div class="legend">{legend}</div>'

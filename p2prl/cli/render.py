"""Text for terminals: the screens of `p2prl status` and `p2prl peers`, tables, sizes, times.

Some of the text comes from peers, so control characters are escaped in all output.
"""

import re
import shutil
import sys
import textwrap
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime

import click

from p2prl.cli.advice import in_this_invocation
from p2prl.runtime.program import has_command
from p2prl.runtime.text import counted, escape, truncate
from p2prl.telemetry.progress import best_text, held_out_text, pace_text, progress_text, warm_start_text
from p2prl.telemetry.status import GivenStatus, PeerRow, Status, role_name

MAX_CELL_CHARS = 64
MOST_COUNTED = 0.9  # of the run's groups; below that, the table says what it covers
HELPER_TEXT = {
    "offered": "you offer to do a part of the training, and the founder has not accepted that yet",
    "accepted": "this node does a part of the training when that is needed",
    "barred": "this node's part of the training failed its checks, so it only generates",
    "revoked": "the founder no longer accepts this node's help with the training",
}
WORK_USE_TEXT = {"used": "is used", "unused": "is not used (see below)", "pending": "is on its way"}
REACHABILITY_TEXT = {"yes": "; others can reach it", "no": "; its port is closed to others"}
IPFS_TEXT = {
    "connecting": "; connecting to IPFS",
    "unreachable": "; IPFS does not answer",
    "announced": "; announced on IPFS",
}


def echo(text: str, *, err: bool = False, nl: bool = True, verbatim: bool = False) -> None:
    """Print text that may be untrusted. Every command prints through this.

    With `verbatim`, the text is a user's or a model's, so what looks like a command in it is no advice of ours.
    """
    text = escape(text, keep="\n")
    text = text if verbatim else in_this_invocation(text)
    if (sys.stderr if err else sys.stdout).isatty():
        width = shutil.get_terminal_size().columns
        text = "\n".join(fold(line, width) for line in text.split("\n"))
    click.echo(text, err=err, nl=nl)


def fold(line: str, width: int) -> str:
    """Wrap a long line, with a hanging indent after its label.

    A line with a command, a comment or an overlong word, such as an address, stays unwrapped so that it can be copied.
    """
    if len(line) <= width or has_command(line) or "# " in line or max(map(len, line.split()), default=0) >= width:
        return line
    label = re.match(r" *(?:\S+ )*\S+ {2,}(?=\S)| *", line)
    indent = label.end() if label and label.end() <= width // 3 else 0
    return textwrap.fill(
        line, width, subsequent_indent=" " * indent, break_on_hyphens=False, replace_whitespace=False, tabsize=1
    )


def sanitise(text: object) -> str:
    """Escape and shorten untrusted text for a terminal."""
    return truncate(escape(str(text)), MAX_CELL_CHARS)


def table(header: Sequence[str], rows: Sequence[Sequence[object]], right: Sequence[int] = ()) -> str:
    """Align the columns. `right`: numbers of those that are aligned to the right."""
    cells = [list(header), *[[sanitise(cell) for cell in row] for row in rows]]
    widths = [max(len(row[index]) for row in cells) for index in range(len(header))]
    lines = []
    for row in cells:
        padded = [
            cell.rjust(width) if index in right else cell.ljust(width)
            for index, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(padded).rstrip())
    return "\n".join(lines)


def size(num_bytes: float) -> str:
    for unit in ("B", "kB", "MB", "GB"):
        if num_bytes < 1000:
            return f"{num_bytes:.0f} B" if unit == "B" else f"{num_bytes:.1f} {unit}"
        num_bytes /= 1000
    return f"{num_bytes:.1f} TB"


def format_duration(seconds: float) -> str:
    """23 ms, 8 s, 12m 3s, 3h 12m, 2d 4h."""
    if seconds < 1:
        return f"{max(0.0, seconds) * 1000:.0f} ms"
    whole = int(seconds)
    if whole < 60:
        return f"{whole} s"
    for large, small, names in ((86400, 3600, "dh"), (3600, 60, "hm"), (60, 1, "ms")):
        if whole >= large:
            return f"{whole // large}{names[0]} {whole % large // small}{names[1]}"
    raise AssertionError(seconds)


def short(peer_id: str) -> str:
    return f"{peer_id[:4]}...{peer_id[-6:]}" if len(peer_id) > 14 else peer_id or "-"


def reward(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f}"


def percent(share: float | None) -> str:
    return "-" if share is None else f"{share:.1%}"


def status_text(status: Status, now: datetime, watts: float = 0.0) -> str:
    """Return the screen of `p2prl status`. `watts` is the power of the machine's GPUs, if they report it."""
    node = status.node
    swarm = status.swarm
    work = status.given  # this node's contribution, in rollout groups
    training = status.training
    rates = status.rates
    policy = status.policy
    codes = ", ".join(reason.replace("_", " ") for reason in status.state.reasons)
    faults = ", ".join(sorted({item.code.replace("_", " ") for item in status.health if item.level == "error"}))
    reasons = (faults if status.state.now == "degraded" else status.state.why) or codes
    next_step = f"; computing the next step, for {format_duration(training.next_s)} so far" if training.next_s else ""
    running = (
        format_duration((now - datetime.fromisoformat(node.started_at)).total_seconds()) if node.started_at else "-"
    )
    relayed = f" ({swarm.peers_relayed} relayed)" if swarm.peers_relayed else ""
    refused = ", ".join(f"{count} {reason.replace('_', ' ')}" for reason, count in sorted(work.refused.items()))
    start = f"at step {swarm.start_step}" if swarm.start_step else "at the start"
    since = f" since step {swarm.start_step}" if swarm.start_step else ""
    first = None if training.reward_first == training.reward_last else training.reward_first
    rewards = ((first, start), (training.reward_last, "in recent steps"))
    rewards += tuple((value, f"from {name} in the last step") for name, value in training.reward_functions.items())
    # Groups that the learner left out in screening.
    screened_out = f"{work.screened_out} compared but not kept, " if work.screened_out else ""
    carried_over = f", and {work.carried_over} left from before it" if work.carried_over else ""
    too_old = f"{work.too_old} grew too old, " if work.too_old else ""
    last_steps = {0: "steps", 1: "step"}.get(work.share_steps, f"{work.share_steps} steps")
    state = "waiting" if status.state.is_idle else status.state.now
    state = "resting" if status.is_resting else state
    if swarm.no_leader and (status.state.now == "working" or status.is_resting):
        state = "no leader"
        reasons = swarm.no_leader
    rows = {
        "state": state + (f" ({reasons})" if reasons else "")
                 + ("; this node leads the training" if swarm.role == "leader" else ""),
        "your work": work.use in WORK_USE_TEXT and WORK_USE_TEXT[work.use]
                     + (f": you supplied {percent(work.share)} of the data in the last {last_steps}" if work.share else ""),
        "checks": work.checked and f"this node is new, and {work.checked[0]} of {work.checked[1]} groups are checked. "
                  "After that, it works at full speed",
        "helper": HELPER_TEXT.get(work.helper, ""),
        "progress": work.achievement and f"{work.achievement}. For an example: {node.command} credit",
        "in all": total_text(work),
        "cost": f"{size(work.today_bytes)} of traffic today, and {format_duration(work.active_s)} online in this run"
                + f"; the GPU now draws {watts:.0f} W for all programs" * bool(watts) if work.active_s else "",
    }  # fmt: skip
    details = {
        "model": (f"version {policy.version} ({f'{policy.behind} behind' if policy.behind else 'up to date'})"
                  if policy.version else "not loaded here")
                 + f"; the swarm's newest is {swarm.policy_version or '-'}"
                 + (f", a change of {size(delta)}" if (delta := training.last.get("delta_bytes", 0)) > 0 else ""),
        "training": f"{counted(training.step, 'step')}, {counted(training.num_groups, 'group')}{since}; "
                    f"{counted(training.buffered, 'more group')} waiting" + next_step,
        "imitating": warm_start_text(training),
        "run": training.last_version
               and progress_text(training.step, training.expected_last_version or training.last_version, training.step_s),
        "reward": ", ".join(f"{reward(value)} {when}" for value, when in rewards if value is not None) or "none yet",
        "held-out": held_out_text(training, swarm.start_step),
        "best": best_text(training),
        "staleness": staleness_text(training.last),
        "pace": pace_text(training),
        "limit": training.bottleneck and f"{training.bottleneck} sets the pace: {training.advice}",
        "you gave": f"{counted(work.groups, 'group')} since this start{carried_over} ({work.admitted} accepted so far): "
                    f"{work.trained} trained on, "
                    + screened_out + f"{work.waiting} not used yet, "
                    + too_old + f"refused: {refused or 'none'}",
        "speed": f"generating {rates.rollout_tokens_per_s:.0f} tokens/s",
        "network": f"{counted(swarm.peers_alive, 'peer')}{relayed}; sending {size(rates.up_bytes_per_s)}/s, "
                   f"receiving {size(rates.down_bytes_per_s)}/s over the last minute; "
                   f"{size(work.sent_bytes)} sent since this start"
                   + REACHABILITY_TEXT.get(swarm.reachability, "") + IPFS_TEXT.get(swarm.ipfs, ""),
    }  # fmt: skip
    lines = [
        f"{sanitise(node.name)} ({short(sanitise(node.peer_id))}) "
        f"in swarm {sanitise(swarm.recipe)} ({sanitise(swarm.id[:8])}), "
        f"p2prl {sanitise(status.version)}, running for {running}",
        *(f"{name:<10}{escape(text)}" for name, text in rows.items() if text),
        f"health    {counted(len(status.health), 'problem') if status.health else 'good'}",
    ]
    for item in status.health:
        mark = "x" if item.level == "error" else "!"
        fix = f"; {item.fix}" if item.fix else ""
        lines.append(f"  {mark} {escape(item.message + fix)}")
    lines += ["", *(f"{name:<10}{escape(text)}" for name, text in details.items() if text)]
    lines += [f"learner   {line}" for line in learner_lines(status)]
    return "\n".join(lines)


def total_text(work: GivenStatus) -> str:
    if work.rank is None:
        return ""
    place, num_nodes = work.rank
    return f"the model has learned from {counted(work.run_groups, 'group')} of yours, which is place {place} of {num_nodes}"


def staleness_text(metrics: Mapping[str, float]) -> str:
    """Return a step's mean staleness with its causes, or "" where the leader did not report them."""
    causes = {cause: metrics.get(f"age_{cause}", 0.0) for cause in ("generation", "transfer", "waiting")}
    parts = ", ".join(f"{versions:.1f} from {cause}" for cause, versions in causes.items())
    return f"{sum(causes.values()):.1f} versions in the last step: {parts}" if "age_waiting" in metrics else ""


def learner_lines(status: Status, names: Mapping[str, str] | None = None) -> list[str]:
    """Return a line for each learner that computed partial gradients (`parts`) for the last versions."""
    names = names or {status.node.peer_id: "this node"}
    return [
        f"{sanitise(names.get(peer) or short(peer))}: {row.share:.0%} of the groups, {row.tokens_per_s} tokens/s, "
        f"{row.checked} of {counted(row.parts, 'partial gradient')} checked"
        for peer, row in status.training.learners.items()
        if row.parts
    ]


def presence_text(peer: PeerRow) -> str:
    """Say whether a peer is online and how it is connected, or since when it is not. `peers.js` has the same words."""
    if peer.is_removed:
        return "removed"
    if peer.presence == "online":
        return {"direct": "online, direct", "relay": "online, relayed"}.get(peer.path, "online")
    if not peer.was_heard:
        return "no answer" if peer.presence == "silent" else "not heard yet"
    time = format_duration(max(1.0, peer.seen_s))
    return {"left": f"left {time} ago", "silent": f"no answer for {time}"}.get(peer.presence, f"heard {time} ago")


def device_text(accelerator_bytes: int | None) -> str:
    if accelerator_bytes is None:
        return "-"
    return f"{accelerator_bytes / 2**30:.0f} GB GPU" if accelerator_bytes else "CPU"  # as its maker counts


def work_text(peer: PeerRow) -> str:
    return f"checks {peer.checked[0]}/{peer.checked[1]}" if peer.checked else peer.work or "-"


PEER_COLUMNS: dict[str, Callable[[PeerRow], object]] = {
    "PEER": lambda peer: short(peer.peer_id),
    "NAME": lambda peer: peer.name or short(peer.peer_id),
    "ROLE": lambda peer: "quarantine" if peer.quarantined else role_name(peer),
    "WORK": work_text,
    "STATE": presence_text,
    "DEVICE": lambda peer: device_text(peer.accelerator_bytes),
    "TOKENS/S": lambda peer: "-" if peer.tokens_per_s is None else peer.tokens_per_s,
    "RUN": lambda peer: percent(peer.run_share),
    "LATENCY": lambda peer: "-" if peer.rtt_s is None else format_duration(peer.rtt_s),
    "VERSION": lambda peer: peer.version or "-",
    "STALENESS": lambda peer: "-" if peer.behind is None else peer.behind,
    "SHARE": lambda peer: percent(peer.share),
    "ACCEPTED": lambda peer: peer.groups,
    "REFUSED": lambda peer: peer.refused,
    "TRUST": lambda peer: "quarantine" if peer.quarantined else f"{peer.trust:.0%}",
    "FAULTS": lambda peer: peer.faults,
    "RECEIVED": lambda peer: size(peer.received_bytes),
    "SENT": lambda peer: size(peer.sent_bytes),
}
NUMBERS = (
    "TOKENS/S",
    "RUN",
    "LATENCY",
    "STALENESS",
    "SHARE",
    "ACCEPTED",
    "REFUSED",
    "TRUST",
    "FAULTS",
    "RECEIVED",
    "SENT",
)
DROPPED_FIRST = (  # on a narrow terminal
    *("SENT", "RECEIVED", "REFUSED", "FAULTS", "ACCEPTED", "VERSION", "TRUST", "PEER", "STALENESS", "SHARE", "LATENCY"),
    *("WORK", "TOKENS/S", "DEVICE"),
)


def peers_text(peers: Sequence[PeerRow], width: int | None = None) -> str:
    """Return a table of peers. Less important columns are left out when it would be wider than `width`."""
    columns = dict(PEER_COLUMNS)
    dropped = list(DROPPED_FIRST)
    while True:
        right = [index for index, name in enumerate(columns) if name in NUMBERS]
        text = table(list(columns), [[cell(peer) for cell in columns.values()] for peer in peers], right)
        if width is None or not dropped or max(map(len, text.splitlines())) <= width:
            return text
        del columns[dropped.pop(0)]


def peers_notes(status: Status) -> list[str]:
    """Return what a reader of the table of peers must know besides."""
    notes = [f"! {escape(status.swarm.no_leader)}"] if status.swarm.no_leader else []
    training = status.training
    if training.counted_groups < MOST_COUNTED * training.num_groups:
        notes.append(
            f"RUN counts only the {training.counted_groups:,} groups of the versions that this node has followed."
        )
    return notes

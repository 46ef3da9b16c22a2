"""`p2prl stop`: ask the daemon to finish its work, and wait until its process is gone.

In: POST /api/v1/stop. Out: a line when the daemon has ended; exit 1 when it has not in time.
"""

import time

import click
import psutil

from p2prl.cli.options import daemon_of, print_json, reading, wants_json
from p2prl.cli.render import echo
from p2prl.errors import P2prlError

GRACE_S = 10.0  # to end its child processes after the work


@click.command()
@click.option(
    "--timeout", "timeout_s", default=60.0, show_default=True, type=click.FloatRange(0, 3600),
    help="Seconds to finish work in progress; 0: stop at once.",
)  # fmt: skip
@reading
def stop(ctx: click.Context, timeout_s: float, as_json: bool) -> None:
    """Stop the node. Work in progress is finished first, and another node takes over if this one leads."""
    daemon = daemon_of(ctx)
    process = psutil.Process(daemon.pid)
    started = time.monotonic()
    daemon.post("/api/v1/stop", {"timeout_s": timeout_s})
    while not _is_gone(process):
        if time.monotonic() - started > timeout_s + GRACE_S:
            raise P2prlError(
                f"the node (pid {daemon.pid}) is still running after {timeout_s + GRACE_S:.0f} s. `p2prl logs` may say "
                f"why. To end it at once: kill -9 {daemon.pid}"
            )
        time.sleep(0.05)
    took_s = time.monotonic() - started
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "pid": daemon.pid, "stopped": True, "took_s": round(took_s, 3)})
    else:
        echo(f"The node has stopped (after {took_s:.1f} s).")


def _is_gone(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True

"""`p2prl track`: show a swarm's training in W&B, trackio or TensorBoard.

Invariants: this is a process of its own, so a tracker that hangs costs the node nothing. It resumes after the
tracker's last step, so an outage neither drops nor duplicates a step.
"""

from time import sleep

import click

from p2prl.api.client import Daemon
from p2prl.cli.model.trackers import TRACKERS, Run, Tracker, open_tracker
from p2prl.cli.options import home_of
from p2prl.cli.render import echo
from p2prl.errors import P2prlError
from p2prl.runtime.paths import Home
from p2prl.telemetry.figures import FIGURES, values
from p2prl.telemetry.status import Status, StepRow

POLL_S = 5.0
RETRY_S = 60.0  # after a tracker error
MAX_ROWS = 1000  # steps per request to the node
NODE_METRICS = {figure.name for figure in FIGURES if figure.source.startswith("rates.") or figure.name == "peers"}


@click.command()
@click.option("--to", "kind", required=True, type=click.Choice(tuple(TRACKERS)), help="Where to show the training.")
@click.option(
    "--project", default="p2prl", show_default=True, help="The tracker's project, or a folder for TensorBoard."
)
@click.option("--once", is_flag=True, help="Send the steps so far, and then exit.")
@click.pass_context
def track(ctx: click.Context, kind: str, project: str, once: bool) -> None:
    """Send a running node's training metrics to an experiment tracker.

    Past steps are sent first, then each new one. Steps missed during an outage are sent afterwards. Log in with the
    tracker's own command, such as `wandb login`. The tracker's environment variables, such as WANDB_ENTITY or
    TRACKIO_SPACE_ID, apply as usual.
    """
    home = home_of(ctx)
    while True:
        run = run_of(home, project)
        try:
            tracker = open_tracker(kind, run)
            try:
                follow(home, tracker, once)
            finally:
                tracker.close()
            if once:
                return
        except P2prlError:
            raise
        except Exception as error:  # noqa: BLE001  # a third-party client may raise anything
            if once:
                raise P2prlError(f"{kind} failed: {error}. What it has stays; run this again later") from None
            echo(f"{kind} failed and is tried again in {RETRY_S:.0f} s: {error}", err=True)
            sleep(RETRY_S)


def run_of(home: Home, project: str) -> Run:
    """Return this node's tracker run. Each node has its own, because two nodes may share an account."""
    from p2prl.node.node import open_identity
    from p2prl.node.stored_versions import read_versions

    recipe = read_versions(home).recipe
    key, _ = open_identity(home, recipe)
    swarm = recipe.swarm_id.hex()
    config = recipe.model_dump(mode="json", by_alias=True) | {"swarm": swarm, "node": key.name}
    return Run(
        project=project,
        id=f"{swarm[:16]}-{key.peer_id[-8:]}",
        name=f"{recipe.name}-{swarm[:8]}-{key.name}",
        config=config,
    )


def follow(home: Home, tracker: Tracker, once: bool) -> None:
    """Send every step that the tracker lacks; then, unless `once`, new ones until the node changes its swarm."""
    recipe = home.last_recipe.read_bytes()
    last = tracker.last_step
    rows = all_steps(home)
    node_metrics = {}
    while True:
        for row in rows:
            if row.step > last:
                tracker.log(row.step, row.at, step_metrics(row) | (node_metrics if row is rows[-1] else {}))
                last = row.step
        if once:
            echo(f"sent all training steps up to {last}")
            return
        sleep(POLL_S)
        rows, node_metrics = newest_steps(home)
        if home.last_recipe.read_bytes() != recipe:
            return
        if rows and rows[0].step > last + 1:  # the node does not remember that many
            rows = [*all_steps(home), *rows]


def all_steps(home: Home) -> list[StepRow]:
    """Return the steps of all model versions recorded in the node's home directory, oldest first."""
    from p2prl.node.stored_versions import read_versions
    from p2prl.versions.chain.credit import step_row

    return [step_row(manifest) for manifest in read_versions(home).history()]


def newest_steps(home: Home) -> tuple[list[StepRow], dict[str, float]]:
    """Return the running node's latest steps and its own metrics; both are empty if it does not respond."""
    try:
        daemon = Daemon.find(home)
        current = values(daemon.read("/api/v1/status", Status))
        return daemon.read("/api/v1/steps", list[StepRow], limit=MAX_ROWS), {
            f"node/{name}": value for name, value in current.items() if name in NODE_METRICS
        }
    except P2prlError:  # it is stopped, or busy: the next poll retries
        return [], {}


def step_metrics(row: StepRow) -> dict[str, float]:
    """Return a step's metrics, prefixed with `train/` or `eval/` so that trackers group them."""
    metrics = {
        f"eval/{name.removeprefix('eval_')}" if name.startswith("eval_") else f"train/{name}": value
        for name, value in row.metrics.items()
    }
    reward = {} if row.reward_mean is None else {"train/reward": row.reward_mean}
    return metrics | reward | {"train/groups": float(row.num_groups)}

"""`p2prl track`: show a run's training in W&B, trackio or TensorBoard.

Invariants: this is a process of its own, so a tracker that hangs costs the node nothing. An outage
neither drops nor duplicates a step.
"""

import zlib
from time import sleep, time

import click

from p2prl.api.client import Daemon
from p2prl.cli.model.trackers import TRACKERS, Run, Tracker, open_tracker
from p2prl.cli.options import home_of, run_option
from p2prl.cli.render import echo
from p2prl.core.lineage import Lineage
from p2prl.core.runs import find_run
from p2prl.errors import P2prlError
from p2prl.operations.runs.tracking import TIME, Ledger, NewRows
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home
from p2prl.telemetry.figures import FIGURES, values
from p2prl.telemetry.status import Status

POLL_S = 5.0
RETRY_S = 60.0  # after a tracker error
NODE_METRICS = {figure.name for figure in FIGURES if figure.source.startswith("rates.") or figure.name == "peers"}


@click.command()
@click.option("--to", "kind", required=True, type=click.Choice(tuple(TRACKERS)), help="Where to show the training.")
@click.option(
    "--project", default="p2prl", show_default=True, help="The tracker's project, or a folder for TensorBoard."
)
@click.option("--once", is_flag=True, help="Send the steps so far, and then exit.")
@run_option
@click.pass_context
def track(ctx: click.Context, kind: str, project: str, once: bool, run: str) -> None:
    """Send a run's training metrics to an experiment tracker.

    Past steps are sent first, then each new one. Steps missed during an outage are sent afterwards. Log in with the
    tracker's own command, such as `wandb login`. The tracker's environment variables, such as WANDB_ENTITY or
    TRACKIO_SPACE_ID, apply as usual.
    """
    home = home_of(ctx)
    while True:
        found = find_run(home, run)
        tracked = run_of(home, found.recipe, project)
        try:
            tracker = open_tracker(kind, tracked)
            target = zlib.crc32(ascii((kind, project)).encode())
            file = home.state / f"tracked-{target}-{found.recipe.root_id.hex()[:16]}.msgpack"
            ledger = Ledger(file, tracker.last_step)
            try:
                follow(home, run, found.id, tracker, ledger, once)
            finally:
                ledger.save()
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


def run_of(home: Home, recipe: Recipe, project: str) -> Run:
    """Return this node's tracker run. Each node has its own, because two nodes may share an account."""
    from p2prl.core.swarm_key import open_identity

    first, _ = Lineage(recipe, home).recipe_of(recipe.root_id) or (recipe, "")
    key, _ = open_identity(home, recipe)
    swarm = recipe.root_id.hex()
    config = recipe.model_dump(mode="json", by_alias=True) | {"swarm": recipe.swarm_id.hex(), "node": key.name}
    return Run(
        project=project,
        id=f"{swarm[:16]}-{key.peer_id[-8:]}",
        name=f"{first.name}-{swarm[:8]}-{key.name}",
        config=config,
    )


def follow(home: Home, name: str, run_id: str, tracker: Tracker, ledger: Ledger, once: bool) -> None:
    """Send all that the tracker lacks; then, unless `once`, what is new, until `name` means another run."""
    seen: object = ()
    rows = NewRows(home)
    while (run := find_run(home, name)).id == run_id:
        progress, node_metrics = (None, {}) if once else ask_node(home, run.recipe)
        if progress != seen or rows.is_incremental:
            seen = progress
            for step, row in rows.read(run.recipe):
                if unsent := ledger.unsent(step, row):
                    is_newest = step == rows.last_step and TIME in unsent
                    unsent.pop(TIME, None)
                    tracker.log(step, row.get(TIME, time()), unsent | (node_metrics if is_newest else {}))
                ledger.note(step, row)
            if once:
                echo(f"sent all training steps up to {rows.last_step}")
                return
        sleep(POLL_S)


def ask_node(home: Home, recipe: Recipe) -> tuple[object, dict[str, float]]:
    """Return a value that changes with each version and score, and the node's own metrics if it runs this recipe."""
    try:
        status = Daemon.find(home).read("/api/v1/status", Status)
    except P2prlError:  # it is stopped, or busy: the next poll retries
        return None, {}
    training = status.training
    progress = status.swarm.id, training.step, training.eval_version, training.eval_reward, training.eval_base
    metrics = {f"node/{name}": value for name, value in values(status).items() if name in NODE_METRICS}
    return progress, metrics if status.swarm.id == recipe.swarm_id.hex() else {}

"""Before a node's first work for a public swarm: say what it will use, and offer limits in a terminal."""

import os
import select
import shlex
import sys
import time

import click

from p2prl.cli.render import echo, size
from p2prl.config import NodeConfig, limits
from p2prl.config.limits import Limits
from p2prl.core.pause import read_limits, report, save_limits
from p2prl.errors import ConfigError, HubUnreachable
from p2prl.models.shape import find_shape
from p2prl.node.notices.overuse import Told, remember
from p2prl.planning.footprint import Pace, daily_traffic, guessed_pace, learner_footprint, worker_footprint
from p2prl.planning.machine import MachinePlan, apply_plan, plan_node
from p2prl.planning.resources import child_threads
from p2prl.recipe import Recipe
from p2prl.runtime import wsl
from p2prl.runtime.accelerator import first_gpu
from p2prl.runtime.paths import Home

REPLY_S = 120.0  # after which silence counts as no, so that a script started in a terminal doesn't hang
CHOICES = {  # key -> words, limits
    "i": ("only when this machine is idle", {"idle": "10m"}),
    "s": ("only while you sleep, 22:00-07:00", {"hours": "22:00-07:00"}),
    "h": ("half of the time: less heat and noise", {"share": "50%"}),
    "t": ("at most 2 GB of traffic a day", {"daily_traffic": "2GB"}),
}
OFFER = {"g": ("and offer to be a helper, who also computes gradients", {"helper": "yes"})}


def announce_resource_use(
    recipe: Recipe, home: Home, settings: NodeConfig, pace: Pace | None, *, may_ask: bool
) -> None:
    """Say what the node will use, at the swarm's `pace` if that is known. Raises click.Abort unless the user agrees."""
    current = read_limits(home.limits_file)
    try:
        plan = plan_node(settings, recipe, find_shape(recipe.model.source, home.models))
        pace = pace or guessed_pace(plan)
    except ConfigError, HubUnreachable:  # such as a founder's own model, which only peers have
        plan = None
    echo(describe_use(recipe, settings, plan, pace, current), err=True)
    if may_ask and is_interactive():
        has_trainer = (settings if plan is None else apply_plan(plan, settings)).node.role in ("full", "learner")
        chosen = ask(current, may_offer=recipe.plans_sharing and has_trainer and not current.helper)
        if chosen != current:
            save_limits(home.limits_file, chosen)
            echo(f"The node works {describe_limits(chosen)}.", err=True)
    if plan is not None:
        remember(home, recipe, Told.of(worker_footprint(recipe, plan, pace, settings.storage.cache), time.time()))
    elif pace is not None:
        remember(home, recipe, Told(daily_traffic=daily_traffic(recipe, pace).total))
    echo(f"To change when it works: {home.command} limits --help", err=True)


def describe_learner_use(recipe: Recipe, home: Home, settings: NodeConfig) -> str:
    """Tell a founder what training will take of this machine."""
    try:
        plan = plan_node(settings, recipe, find_shape(recipe.model.source, home.models))
    except ConfigError, HubUnreachable:
        return f"To see what training takes of this machine: {home.command} plan {shlex.quote(recipe.name)}"
    if plan.no_learner:
        return f"This machine is too small to train the model: {plan.no_learner}."
    return (
        f"While it trains, this machine needs {learner_footprint(recipe, plan, None, settings.storage.cache)}. "
        "The writes are a guess, since the swarm's pace is not known yet."
    )


def describe_use(
    recipe: Recipe, settings: NodeConfig, plan: MachinePlan | None, pace: Pace | None, current: Limits
) -> str:
    gpu = first_gpu()
    threads = f"{child_threads(settings)} of {os.cpu_count()} processor threads"
    device = f"the GPU ({gpu.name}) and {threads}" if gpu.total_bytes else threads
    rows = {"computes with": "nothing" if settings.node.role == "relay" else f"{device}, at up to full load"}
    if plan is None or pace is None:
        rows["memory and disk"] = "not known until the model is here"
        if recipe.plans_sharing:
            rows["as a helper"] = "more memory, and an upload for each step, which can be gigabytes a day"
    else:
        role = apply_plan(plan, settings).node.role
        footprint = worker_footprint(recipe, plan, pace, settings.storage.cache)
        rows["memory"] = footprint.memory_text if role in ("full", "rollout") else "about 0.2 GB of RAM"
        rows["disk"] = footprint.disk_text
        rows["wear on an SSD"] = footprint.wear_text
        if role in ("full", "learner") and not plan.no_learner:  # `no_learner`: why this machine can't train
            as_learner = learner_footprint(recipe, plan, pace, settings.storage.cache)
            rows["if it also trains"] = f"{as_learner}. It trains only if the founder chooses it"
            if plan.gradient_bytes:
                rows["as a helper"] = (
                    f"that memory for training, and up to {size(as_learner.daily_gradient_bytes)} more a day of uploads "
                    "and disk writes. It helps only if you offer it and the founder accepts"
                )
    model = "the model" if plan is None else f"{size(plan.model_bytes)} for the model"
    model += f" and {size(sum(recipe.image_files.values()))} for images" if recipe.image_files else ""
    rows["traffic"] = "not known yet" if pace is None else f"{model}, then {daily_traffic(recipe, pace)}"
    rows["works"] = describe_limits(current)
    return "What it will use on this machine:\n" + "\n".join(
        f"  {name + ':':<20} {text}" for name, text in rows.items()
    )


def describe_limits(current: Limits) -> str:
    rows = [row for row in report(current).limits if row.value and row.name not in ("battery", "helper")]
    listed = ", ".join(f"{row.name.replace('_', '-')} {row.value}" for row in rows)
    when = f"within your limits: {listed}" if rows else "around the clock, until you pause or stop it"
    return f"{when}. It offers to be a helper" if current.helper else when


def is_interactive() -> bool:
    """Whether this process is in the foreground of a terminal. One in the background is stopped when it reads."""
    try:
        return sys.stdin.isatty() and sys.stderr.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError, ValueError:
        return False


def ask(current: Limits, *, may_offer: bool = False) -> Limits:
    """Return the limits that the user chooses, on top of those that are set."""
    # In WSL the node can't tell whether Windows is idle.
    choices = {key: choice for key, choice in CHOICES.items() if key != "i" or not wsl.wsl_version()}
    choices |= OFFER if may_offer else {}
    lines = [f"  {key}      {words}" for key, (words, _) in choices.items()]
    while True:
        echo("\n".join(["When may it work?", "  Enter  as above", *lines, "  q      not at all: don't join"]), err=True)
        echo("Your choice (letters can be combined, such as st): ", err=True, nl=False)
        if not select.select([sys.stdin], [], [], REPLY_S)[0]:
            echo(
                "\nNobody has answered, so this node has not joined. To join without this question, add --yes", err=True
            )
            raise click.Abort
        line = sys.stdin.readline()
        typed = line.strip().lower()
        if not line or typed in ("q", "quit", "n", "no"):
            echo("This node has not joined.", err=True)
            raise click.Abort
        keys = set("" if typed in ("y", "yes") else typed) - set(", ")
        if keys <= choices.keys():
            try:
                return limits.changed(current, {name: text for key in keys for name, text in choices[key][1].items()})
            except ConfigError as error:  # it contradicts a limit that is set
                echo(str(error), err=True)
        else:
            echo(
                "Type letters from this list, or just Enter. `p2prl limits` changes your choice at any time.", err=True
            )

"""At a node's first run, offer to install vLLM if the memory planner would choose it as the inference engine."""

import os
import select
import subprocess
import sys

from p2prl import engines
from p2prl.cli.render import echo, size
from p2prl.cli.swarm.consent import REPLY_S, is_interactive
from p2prl.config import NodeConfig
from p2prl.errors import ConfigError, HubUnreachable
from p2prl.recipe import Recipe
from p2prl.runtime import accelerator, installer
from p2prl.runtime.paths import Home
from p2prl.runtime.program import install_command


def offer_vllm(recipe: Recipe, home: Home, settings: NodeConfig, *, may_ask: bool) -> None:
    """Print the install command, and in a terminal offer to run it. After installing, re-execute this program."""
    if not _would_use_vllm(recipe, home, settings):
        return
    disk = size(installer.EXTRAS["vllm"].size.disk_mb * 10**6)
    echo(f"vLLM generates faster on NVIDIA GPUs, and takes {disk} of disk: {install_command('vllm')}", err=True)
    if not (may_ask and is_interactive() and installer.has_compiler()):
        return
    echo("Install it now? [y/N] ", err=True, nl=False)
    has_reply = select.select([sys.stdin], [], [], REPLY_S)[0]
    if not has_reply or sys.stdin.readline().strip().lower() not in ("y", "yes"):
        return
    if subprocess.call([sys.executable, "-P", "-m", installer.__name__, "vllm"]):
        echo("vLLM was not installed, so transformers generates.", err=True)
    else:
        command = [sys.executable, "-P", *sys.orig_argv[1:]]
        os.execv(command[0], command)


def _would_use_vllm(recipe: Recipe, home: Home, settings: NodeConfig) -> bool:
    from p2prl.models.shape import find_shape
    from p2prl.planning.engine import Machine, Wish, decide
    from p2prl.planning.hardware import model_of

    if settings.node.role not in ("full", "rollout") or settings.rollout.engine != engines.AUTO:
        return False
    gpu = accelerator.first_gpu()
    if not gpu.total_bytes or not accelerator.probe().build.startswith("CUDA") or "vllm" in engines.installed():
        return False
    # Plan as if all engines were installed. A `Wish` is the requested engine settings.
    machine = Machine("cuda", gpu.free_bytes, frozenset(engines.BUILT_IN), dtypes=gpu.dtypes)
    sampling = recipe.sampling
    wish = Wish(dtype=settings.rollout.dtype, group_size=sampling.group_size, max_new_tokens=sampling.max_new_tokens)
    try:
        return decide(wish, machine, model_of(find_shape(recipe.model.source, home.models))).engine == "vllm"
    except ConfigError, HubUnreachable:  # the node's start will explain it
        return False

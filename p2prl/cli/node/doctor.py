"""`p2prl doctor`: find problems on this machine and say how to fix them.

In: checks of this machine, and the daemon's own report where one runs. Out: a line for each check; exit 6 when one
fails, 4 with --check when one is a warning.
"""

import os
import platform
import resource
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
from importlib.util import find_spec
from pathlib import Path

import click
import msgspec

from p2prl.cli.client import Daemon, decode
from p2prl.cli.node.about import PACKAGES, installed
from p2prl.cli.node.run import NUM_FILES
from p2prl.cli.options import home_of, print_json, reading, wants_json
from p2prl.cli.render import echo
from p2prl.errors import ConfigError, NoDaemon
from p2prl.runtime.accelerator import GpuMemory, gpu_memory
from p2prl.runtime.paths import Home
from p2prl.runtime.program import install_command
from p2prl.runtime.text import escape
from p2prl.telemetry.status import Check, DoctorReport

# Checks of `p2prl doctor` for machines with an NVIDIA GPU, each with the command that helps.

ASK = """
import json, warnings
warnings.simplefilter("ignore")
import torch
why, card, capability = "", "", 0
try:
    if torch.version.cuda:
        card = torch.cuda.get_device_name()
        major, minor = torch.cuda.get_device_capability()
        capability = 10 * major + minor
except Exception as error:
    why = str(error).strip().splitlines()[0]
oldest = min((int(name[3:].rstrip("af")) for name in torch.cuda.get_arch_list() if name.startswith("sm_")), default=0)
print(json.dumps([torch.__version__, torch.version.cuda or "", card, capability, oldest, why]))
"""
TIMEOUT_S = 60.0


class Torch(msgspec.Struct, frozen=True, array_like=True):
    """`cuda`: the CUDA release that torch was built for, "" for none. `capability`, `oldest`: as 75 for sm_75."""

    version: str
    cuda: str
    card: str = ""
    capability: int = 0
    oldest: int = 0
    why: str = ""


def check_gpu() -> Check:
    """Ask torch, which takes seconds."""
    try:
        said = subprocess.run([sys.executable, "-P", "-c", ASK], capture_output=True, timeout=TIMEOUT_S, check=True)
        found = msgspec.json.decode(said.stdout.splitlines()[-1], type=Torch)
    except (OSError, subprocess.SubprocessError, msgspec.MsgspecError, IndexError) as error:
        return Check(
            level="warn", name="gpu", message=f"torch does not answer: {error}", fix=f"Run: {install_command('tasks')}"
        )
    has_compiler = bool(shutil.which("cc") or shutil.which("gcc") or shutil.which("clang"))
    has_compiler &= Path(sysconfig.get_path("include"), "Python.h").is_file()
    return judge(found, gpu_memory(), has_vllm=find_spec("vllm") is not None, has_compiler=has_compiler)


def judge(torch: Torch, memory: GpuMemory, *, has_vllm: bool, has_compiler: bool) -> Check:
    """`has_compiler`: a C compiler and Python's headers, with which vLLM builds parts of itself at its start."""

    def warn(message: str, fix: str) -> Check:
        return Check(level="warn", name="gpu", message=message, fix=fix)

    if not torch.cuda:
        text = f"torch {torch.version} is built for CPUs, so the GPU is not used"
        return warn(text, f"Run: {install_command('vllm')}")
    if "driver" in torch.why.lower():
        text = f"the NVIDIA driver does not work with torch for CUDA {torch.cuda}: {torch.why}"
        return warn(text, "Update the driver (on Ubuntu: sudo ubuntu-drivers install) and restart the machine")
    if torch.why:
        return warn(f"torch can't use the GPU: {torch.why}", "Run nvidia-smi; if it fails too, restart the machine")
    if torch.capability < torch.oldest:
        text = f"{torch.card} is too old for torch {torch.version}"
        return warn(text, "Let the CPU work: start the node with CUDA_VISIBLE_DEVICES= before the command")
    if has_vllm and not has_compiler:
        text = f"{torch.card}; vLLM can't start without a C compiler and Python's headers"
        return warn(text, "On Debian and Ubuntu: sudo apt install gcc python3-dev")
    if memory.free_bytes < memory.total_bytes / 2:
        text = f"{torch.card}; {memory.free_bytes / 1e9:.1f} of {memory.total_bytes / 1e9:.1f} GB are free"
        return warn(text, "nvidia-smi lists the programs that use it; a node of your own may be one of them")
    return Check(name="gpu", message=f"{torch.card}, {memory.total_bytes / 1e9:.1f} GB, torch {torch.version}")


UNHEALTHY = 4
FAILED = 6
LOW_DISK_BYTES = 2 * 10**9
FULL_DISK_BYTES = 200 * 10**6


@click.command()
@click.option("--check", is_flag=True, help="Exit with code 4 when there are warnings.")
@reading
def doctor(ctx: click.Context, check: bool, as_json: bool) -> None:
    """Find problems on this machine and say how to fix them."""
    home = home_of(ctx)
    checks = [
        _python(),
        _packages(),
        _gpu(),
        _disk(home),
        _folders(home),
        _open_files(),
        _confinement(),
        _identity(home),
    ]
    try:
        of_daemon = decode(Daemon.find(home).post("/api/v1/doctor"), DoctorReport)
        report = DoctorReport(checks=(*checks, *_config(home, running=True), *of_daemon.checks))
    except NoDaemon:
        report = DoctorReport(checks=(*checks, *_config(home, running=False)))
    if wants_json(ctx, as_json):
        print_json(report)
    else:
        for each in report.checks:
            fix = f". {each.fix}" if each.fix else ""
            echo(escape(f"{each.level:<5} {each.name}: {each.message}{fix}"))
    if report.worst == "fail":
        ctx.exit(FAILED)
    if check and report.worst == "warn":
        ctx.exit(UNHEALTHY)


def _python() -> Check:
    text = f"{platform.python_version()} on {platform.system()} {platform.machine()}"
    if (3, 11) <= sys.version_info[:2] <= (3, 13):
        return Check(name="python", message=text)
    return Check(level="fail", name="python", message=text, fix="Use Python 3.11, 3.12 or 3.13")


def _packages() -> Check:
    missing = [name for name in PACKAGES if not installed(name)]
    if missing:
        text = f"{', '.join(missing)} can't be found"
        return Check(level="fail", name="packages", message=text, fix=f"Install again: {install_command('tasks')}")
    return Check(name="packages", message=", ".join(f"{name} {installed(name)}" for name in PACKAGES))


def _gpu() -> Check:
    num_found = len(list(Path("/proc/driver/nvidia/gpus").glob("*")))  # importing torch would take seconds
    if num_found:
        return check_gpu()
    return Check(name="gpu", message="no NVIDIA GPU found, so the CPU generates and trains")


def _disk(home: Home) -> Check:
    folder = next(each for each in (home.cache, *home.cache.parents) if each.exists())
    free = shutil.disk_usage(folder).free
    text = f"{free / 1e9:.1f} GB free at {home.cache}"
    if free < FULL_DISK_BYTES:
        return Check(level="fail", name="disk", message=text, fix=f"Free at least {FULL_DISK_BYTES / 1e6:.0f} MB")
    if free < LOW_DISK_BYTES:
        return Check(level="warn", name="disk", message=text, fix="Free some space: large models may not fit")
    return Check(name="disk", message=text)


def _folders(home: Home) -> Check:
    if not home.state.exists():
        return Check(name="home", message=f"the first run will create {home.state}")
    if not os.access(home.state, os.W_OK | os.X_OK):
        fix = "Run p2prl as the folder's owner, or use another --home"
        return Check(level="fail", name="home", message=f"can't write to {home.state}", fix=fix)
    if home.state.stat().st_mode & 0o077:
        text = f"other users can read {home.state}"
        return Check(level="warn", name="home", message=text, fix=f"Run: chmod 700 {shlex.quote(str(home.state))}")
    return Check(name="home", message=str(home.state))


def _open_files() -> Check:
    """Check the hard limit, up to which `p2prl run` raises its own."""
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    text = "no limit" if limit == resource.RLIM_INFINITY else f"at most {limit}"
    if limit != resource.RLIM_INFINITY and limit < NUM_FILES:
        fix = f"A large swarm needs {NUM_FILES}. Ask this machine's administrator to raise the limit (nofile)"
        return Check(level="warn", name="open files", message=text, fix=fix)
    return Check(name="open files", message=text)


def _confinement() -> Check:
    from p2prl.runtime import confine

    if lacks := confine.lacks():
        text = f"the network process and environments run with all your rights, since this system lacks {lacks}"
        return Check(name="confinement", message=text, fix="SECURITY.md says what that means")
    return Check(name="confinement", message="the network process and environments can't read your files")


def _identity(home: Home) -> Check:
    from p2prl.runtime.identity import Identity

    if not home.identity.exists():
        return Check(name="identity", message="the first run will create one")
    try:
        identity = Identity.load(home.identity)
    except ConfigError as error:
        return Check(level="fail", name="identity", message=str(error))
    return Check(name="identity", message=f"{identity.peer_id} ({identity.name})")


def _config(home: Home, *, running: bool) -> list[Check]:
    """Check config.toml and, unless the daemon uses them, the ports in it."""
    from p2prl import config

    try:
        loaded, _ = config.load(home.config_file, os.environ)
    except ConfigError as error:
        return [Check(level="fail", name="config", message=str(error))]
    text = str(home.config_file) if home.config_file.exists() else "no config.toml, so the defaults count"
    ports = [] if running else [("swarm.port", loaded.swarm), ("web.port", loaded.web)]
    return [Check(name="config", message=text), *(_port(key, section.host, section.port) for key, section in ports)]


def _port(key: str, host: str, port: int) -> Check:
    if port == 0:
        return Check(name=key, message="any free port")
    try:
        with socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET):
            return Check(name=key, message=f"port {port} of {host} is free")
    except OSError as error:
        text = f"can't use port {port} of {host}: {error.strerror}"
        fix = f"Stop the program that uses it, or choose another port: --set {key}=PORT"
        return Check(level="fail", name=key, message=text, fix=fix)

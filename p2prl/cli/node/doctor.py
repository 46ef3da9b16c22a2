"""`p2prl doctor`: find problems on this machine and say how to fix them.

It prints one line per check, including the daemon's checks if it is running. The exit code is 6 if a check fails, and with
--check 4 if one warns.
"""

import contextlib
import os
import platform
import re
import resource
import shlex
import shutil
import socket
import sys
from pathlib import Path

import click
import psutil

from p2prl.api.client import Daemon, decode
from p2prl.cli.node.about import PACKAGES, installed_version
from p2prl.cli.node.run import NUM_FILES
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.errors import ConfigError, NoDaemon, P2prlError
from p2prl.runtime import wsl
from p2prl.runtime.accelerator import AMD_ATTENTION, Report, hinted_vendor, probe, why_gpu_unused
from p2prl.runtime.installer import has_compiler
from p2prl.runtime.paths import Home
from p2prl.runtime.program import install_command
from p2prl.runtime.text import escape
from p2prl.telemetry.status import Check, DoctorReport, Status

UNHEALTHY = 4
FAILED = 6
LOW_DISK_BYTES = 2 * 10**9
FULL_DISK_BYTES = 200 * 10**6


@click.command()
@click.option("--check", is_flag=True, help="Exit with code 4 when there are warnings.")
@json_command
def doctor(ctx: click.Context, check: bool, as_json: bool) -> None:
    """Find problems on this machine and say how to fix them."""
    home = home_of(ctx)
    checks = [
        _python(),
        _packages(),
        check_gpu(),
        *_wsl(home),
        _disk(home),
        _folders(home),
        _open_files(),
        _confinement(),
        _identity(home),
    ]
    try:
        daemon_report = decode(Daemon.find(home).post("/api/v1/doctor"), DoctorReport)
        report = DoctorReport(checks=(*checks, *_config(home, running=True), *daemon_report.checks))
    except NoDaemon:
        report = DoctorReport(checks=(*checks, *_config(home, running=False)))
    if wants_json(ctx, as_json):
        print_json(report)
    else:
        for result in report.checks:
            fix = f". {result.fix}" if result.fix else ""
            echo(escape(f"{result.level:<5} {result.name}: {result.message}{fix}"))
    if report.worst == "fail":
        ctx.exit(FAILED)
    if check and report.worst == "warn":
        ctx.exit(UNHEALTHY)


def _python() -> Check:
    return Check(name="python", message=f"{platform.python_version()} on {platform.system()} {platform.machine()}")


def _packages() -> Check:
    missing = [name for name in PACKAGES if not installed_version(name)]
    if missing:
        text = f"{', '.join(missing)} can't be found"
        return Check(level="fail", name="packages", message=text, fix=f"Install again: {install_command('tasks')}")
    text = ", ".join(f"{name} {installed_version(name)}" for name in PACKAGES)
    if not installed_version("reasoning-gym"):
        text += "; most shipped recipes lack their tasks"
        return Check(level="warn", name="packages", message=text, fix=f"Run: {install_command('tasks')}")
    return Check(name="packages", message=text)


def check_gpu() -> Check:
    return assess_gpu(probe(), hinted_vendor(), has_vllm=bool(installed_version("vllm")), has_compiler=has_compiler())


def assess_gpu(report: Report, vendor: str, *, has_vllm: bool, has_compiler: bool) -> Check:
    """Judge the GPUs that torch reports. `has_compiler`: a C compiler and Python's headers, which vLLM and Triton need."""

    def warn(message: str, fix: str) -> Check:
        return Check(level="warn", name="gpu", message=message, fix=fix)

    if unused := why_gpu_unused(report, vendor):
        return warn(*unused)
    if not report.gpus and sys.platform == "darwin":
        return Check(name="gpu", message="Apple's GPU generates, and the CPU trains")
    if not report.gpus:
        return Check(name="gpu", message="no GPU of NVIDIA or AMD is visible, so the CPU generates and trains")
    gpu = report.gpus[0]
    if not has_compiler:
        loss = "vLLM can't start" if has_vllm else "generating and training are slower"
        text = f"{gpu.name}; {loss} without a C compiler and Python's headers"
        return warn(text, "On Debian and Ubuntu: sudo apt install gcc python3-dev")
    if not has_vllm and report.build.startswith("CUDA"):
        return warn(f"{gpu.name}; vLLM is not installed, so generating is slower", install_command("vllm"))
    if not gpu.fuses_attention:
        text = f"{gpu.name}; torch has no fused attention for it, so it is slower and takes more memory than planned"
        return warn(text, f"The RX 7000 and 9000 series have it, unless {AMD_ATTENTION} is 0")
    if gpu.free_bytes < gpu.total_bytes / 2:
        text = f"{gpu.name}; {gpu.free_bytes / 1e9:.1f} of {gpu.total_bytes / 1e9:.1f} GB are free"
        lister = "Windows' Task Manager" if wsl.wsl_version() else "rocm-smi" if vendor == "amd" else "nvidia-smi"
        return warn(text, f"{lister} lists the programs that use it; a node of your own may be one of them")
    text = f"{gpu.name}, {gpu.total_bytes / 1e9:.1f} GB, {' and '.join(gpu.dtypes)}, torch {report.torch}"
    return Check(name="gpu", message=text + (f"; the first of {len(report.gpus)} GPUs" if len(report.gpus) > 1 else ""))


def _wsl(home: Home) -> list[Check]:
    if wsl.wsl_version() == 0:
        return []
    if wsl.wsl_version() == 1:
        fix = "In Windows: wsl --set-version DISTRIBUTION 2"
        return [Check(level="fail", name="wsl", message="WSL 1 has no Linux kernel and no GPU", fix=fix)]
    settings = "Write {} below [wsl2] in %UserProfile%\\.wslconfig in Windows, then: wsl --shutdown"
    memory = f"WSL has {psutil.virtual_memory().total / 1e9:.0f} GB of RAM, by default half of the machine's"
    network = (
        "by default, peers reach a node in WSL only through relays. To change that, open its port in Windows' firewall"
    )
    checks = [
        Check(name="wsl", message=wsl.keep_alive_advice()),
        Check(name="wsl idle", message=wsl.IDLE),
        Check(name="wsl memory", message=memory, fix=settings.format("memory=24GB")),
        Check(name="wsl network", message=network, fix=settings.format("networkingMode=mirrored")),
    ]
    for folder in (home.state, Path(sys.prefix)):
        if re.match(r"/mnt/[a-z]/", str(folder)):
            text = f"{folder} is on a drive of Windows, which is slow and has no file permissions"
            checks.append(Check(level="warn", name="wsl disk", message=text, fix="Keep p2prl and its home below ~"))
    return checks


def _disk(home: Home) -> Check:
    folder = next(path for path in (home.weights, *home.weights.parents) if path.exists())
    free = shutil.disk_usage(folder).free
    text = f"{free / 1e9:.1f} GB free at {home.weights}"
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
    """Check whether the kernel can sandbox the processes that handle untrusted input."""
    from p2prl.runtime import confine

    if lacks := confine.lacks():
        text = f"the network process and environments run with all your rights, since this system lacks {lacks}"
        return Check(name="confinement", message=text, fix="SECURITY.md says what that means")
    return Check(
        name="confinement",
        message="the parts that handle connections and score tasks can't read your files; see SECURITY.md",
    )


def _identity(home: Home) -> Check:
    from p2prl.runtime.identity import Identity

    if not home.identity.exists():
        return Check(name="identity", message="the first run will create one")
    try:
        identity = Identity.load(home.identity)
    except ConfigError as error:
        return Check(level="fail", name="identity", message=str(error))
    return Check(name="identity", message=_name_in_swarm(home) or f"{identity.peer_id} ({identity.name})")


def _name_in_swarm(home: Home) -> str:
    """Return the id and name that status and peers show. A node has another key in each public swarm."""
    from p2prl import config
    from p2prl.core.runs import last_run
    from p2prl.core.swarm_key import open_identity

    with contextlib.suppress(P2prlError):
        status = Daemon.find(home).read("/api/v1/status", Status)
        return f"{status.node.peer_id} ({status.node.name}) in the swarm {status.swarm.recipe}"
    with contextlib.suppress(P2prlError, OSError):
        if last := last_run(home):
            key, _ = open_identity(home, last[0])
            name = config.load(home.config_file, os.environ)[0].node.name or key.name
            return f"{key.peer_id} ({name}) in the swarm {last[0].name}"
    return ""


def _config(home: Home, *, running: bool) -> list[Check]:
    """Check config.toml and, unless the daemon uses them, the ports in it."""
    from p2prl import config

    try:
        loaded, _ = config.load(home.config_file, os.environ)
    except ConfigError as error:
        return [Check(level="fail", name="config", message=str(error))]
    text = str(home.config_file) if home.config_file.exists() else "no config.toml, so the defaults apply"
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

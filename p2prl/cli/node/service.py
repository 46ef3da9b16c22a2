"""`p2prl service`: let the node start with the machine, as its user."""

import getpass
import os
import plistlib
import re
import shutil
import subprocess
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from pathlib import Path

import click

from p2prl.api.client import Daemon
from p2prl.cli.options import home_of
from p2prl.cli.render import echo
from p2prl.errors import ConfigError, NoDaemon, P2prlError
from p2prl.runtime.paths import Home
from p2prl.runtime.program import hub_program
from p2prl.runtime.wsl import keep_alive_advice, wsl_version

PERMANENT_FAILURES = "2 5 7"  # exit codes that a restart can't fix: wrong settings, refused, another node is running
STOP_S = 90  # a node finishes its work within 60 s
START_S = 60.0  # a slow machine loads libraries for half a minute
# Environment variables copied into the service, which has no shell: folders, GPU selection, Hub and node settings.
KEPT = re.compile(
    r"XDG_(CONFIG|STATE|CACHE)_HOME|(CUDA|HIP|ROCR)_VISIBLE_DEVICES|CUDA_DEVICE_ORDER|HSA_\w+|TORCH_ROCM_\w+"
    r"|HF_\w+|P2PRL_\w+__\w+"
)
SECRET = re.compile(r"HF_\w*TOKEN")  # other users can read a unit's command line
UNIT = """\
[Unit]
Description=p2prl, a node that trains language models with others
StartLimitIntervalSec=0

[Service]
Type=exec
ExecStart={command}
EnvironmentFile=-{secrets_file}
Restart=on-failure
RestartSec=10
RestartPreventExitStatus={permanent_failures}
TimeoutStopSec={stop_s}
KillMode=mixed
# When the kernel kills an engine or a learner for memory, the node goes on and starts it with less.
OOMPolicy=continue
Nice=10
NoNewPrivileges=yes

[Install]
WantedBy=default.target
"""


@click.group()
def service() -> None:
    """Run the node as a background service of your user, which starts with the machine."""


@service.command()
@click.pass_context
def install(ctx: click.Context) -> None:
    """Start the node now and whenever the machine starts. It continues with the recipe that it ran last."""
    home = home_of(ctx)
    if not home.last_recipe.is_file():
        raise ConfigError(f"this node never ran, so it has no swarm yet. Start it once: {home.command} run")
    secrets = reward_variables(home)
    manager = manager_of(home)
    if manager.file.exists():
        manager.stop()
    try:
        pid = Daemon.find(home).pid
        raise ConfigError(f"a node runs in this home already (pid {pid}). Stop it first: {home.command} stop")
    except NoDaemon:
        pass  # as it should be
    message = manager.install(command_of(home), secrets)
    echo("Starting the node, which can take a minute ...", err=True)
    if not wait_for_node(home, manager):
        message += f"\nThe node is still starting, after {START_S:.0f} s."
    echo(message)
    if kept_variables():
        echo(f"It keeps these variables as they are now: {', '.join(kept_variables())}")
    if secrets:
        echo(f"For the reward code it keeps {', '.join(secrets)}, in a file that only you can read.")
    if any(map(SECRET.fullmatch, os.environ.keys() - secrets.keys())):
        echo(f"It does not get the Hub's token of this shell. For gated models, run: {hub_program()} auth login")
    echo(
        f"  what it does:   {home.command} status\n"
        f"  when it works:  {home.command} limits\n"
        f"  undo this:      {home.command} service remove"
    )


@service.command()
@click.pass_context
def remove(ctx: click.Context) -> None:
    """Stop the node, and no longer start it with the machine. Its files stay."""
    manager = manager_of(home_of(ctx))
    if not manager.file.exists():
        raise ConfigError("no service is installed for this home")
    manager.stop()
    remaining_advice = manager.remove()
    echo(f"Removed {manager.file}. The node no longer starts by itself.{remaining_advice}")


def wait_for_node(home: Home, manager: Manager) -> bool:
    """Return whether the node responds in time. If it exited for good, remove the service and raise with its output."""
    deadline = time.monotonic() + START_S
    while True:
        try:
            Daemon.find(home)
            return True
        except NoDaemon:
            if (output := manager.exit_output()) is not None:
                manager.stop()
                manager.remove()
                raise ConfigError(f"the node can't start, so no service was installed. It says: {output}") from None
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.5)


def command_of(home: Home) -> tuple[str, ...]:
    """Return the command that starts the node, with absolute paths."""
    typed = shutil.which(os.environ.get("P2PRL_COMMAND", "")) or ""
    start = (str(Path(typed).absolute()),) if typed else (sys.executable, "-P", "-m", "p2prl")
    variables = [f"{name}={os.environ[name]}" for name in kept_variables()]
    return (*(("/usr/bin/env", *variables) if variables else ()), *start, *home.options, "run")


def kept_variables() -> list[str]:
    """Return the environment variables to copy. Empty ones count: CUDA_VISIBLE_DEVICES= keeps the node off all GPUs."""
    return sorted(name for name in os.environ if KEPT.fullmatch(name) and not SECRET.fullmatch(name))


def reward_variables(home: Home) -> dict[str, str]:
    """Return the secrets and proxies that the owner's settings pass to reward code, and warn of missing secrets."""
    from p2prl import config
    from p2prl.founder_code.client import FOR_NETWORK

    reward = config.load(home.config_file, os.environ)[0].reward
    if unset := [name for name in reward.secrets if name not in os.environ]:
        echo(
            f"! reward.secrets names {', '.join(unset)}, which this shell lacks. Set that, and install again.", err=True
        )
    names = (*reward.secrets, *(FOR_NETWORK if reward.network else ()))
    return {name: os.environ[name] for name in names if name in os.environ}


def manager_of(home: Home) -> Manager:
    # A node with its own --home (data directory) gets a service name of its own.
    name = "p2prl" if not home.options else f"p2prl-{blake2b(os.fsencode(home.state), digest_size=4).hexdigest()}"
    if sys.platform == "darwin":
        return Launchd(name)
    if shutil.which("systemctl") is None:
        raise ConfigError(
            "this system has no systemd, so p2prl can't add a service. Have `p2prl run` started in another way"
        )
    return Systemd(name)


class Manager(ABC):
    """The operating system's service manager. `file` is our service's definition."""

    file: Path

    @abstractmethod
    def install(self, command: Sequence[str], secrets: Mapping[str, str]) -> str:
        """Write `file` and start the service; return what to tell the user."""

    @abstractmethod
    def stop(self) -> None: ...

    @abstractmethod
    def remove(self) -> str:
        """Take away what `install` made; return what is left for the user to do, or ""."""

    def exit_output(self) -> str | None:
        """Return the node's last output if it exited for good; None while it runs or restarts."""
        return None


class Systemd(Manager):
    """A systemd user unit. It runs without a login session if lingering is enabled for the user."""

    def __init__(self, name: str) -> None:
        folder = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "systemd" / "user"
        self.name = f"{name}.service"
        self.file = folder / f"{name}.service"
        self._secrets_file = folder / f"{name}.env"
        self._made_linger = folder / "p2prl-made-linger"  # exists when `remove` has to undo it

    def install(self, command: Sequence[str], secrets: Mapping[str, str]) -> str:
        try:
            self._control("show-environment")
        except P2prlError as error:
            raise ConfigError(
                f"your own systemd does not answer, as in a container or after `su`: {error}. Log in as this user, and try "
                "again. In WSL, write systemd=true below [boot] in /etc/wsl.conf, then: wsl --shutdown"
            ) from None
        line = " ".join(map(quote, command))
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self._secrets_file.unlink(missing_ok=True)
        if secrets:
            escaped = {name: re.sub(r'([\\"`$])', r"\\\1", value) for name, value in secrets.items()}
            _write_private(
                self._secrets_file, "".join(f'{name}="{value}"\n' for name, value in escaped.items()).encode()
            )
        secrets_file = str(self._secrets_file).replace("%", "%%")
        self.file.write_text(
            UNIT.format(command=line, secrets_file=secrets_file, permanent_failures=PERMANENT_FAILURES, stop_s=STOP_S)
        )
        if not self._lingers():
            _run("loginctl", "enable-linger", check=False)
            self._made_linger.touch()  # also when an administrator has to do it, as the message below says
        self._control("daemon-reload")
        self._control("enable", "--now", str(self.file))  # by its path: systemd may know another XDG_CONFIG_HOME
        message = f"The node starts with {'WSL' if wsl_version() else 'this machine'} from now on."
        if not self._lingers():
            message = (
                "The node starts when you log in, and stops when you log out. To let it run always, an administrator must "
                f"type: sudo loginctl enable-linger {getpass.getuser()}"
            )
        return f"{message}\n{keep_alive_advice()}" if wsl_version() else message

    def stop(self) -> None:
        self._control("stop", self.name, check=False)  # fails where no systemd of this user runs, and so no service

    def remove(self) -> str:
        self._control("disable", self.name, check=False)
        self.file.unlink()
        self._secrets_file.unlink(missing_ok=True)
        self._control("daemon-reload", check=False)
        self._control("reset-failed", self.name, check=False)  # there is nothing to reset where it never failed
        remaining_advice = ""
        if self._made_linger.exists() and not any(self.file.parent.glob("p2prl*.service")):
            _run("loginctl", "disable-linger", check=False)
            self._made_linger.unlink()
            if self._lingers():
                command = f"sudo loginctl disable-linger {getpass.getuser()}"
                remaining_advice = (
                    f"\nYour other services still start without a login. An administrator can end that: {command}"
                )
        for folder in (self.file.parent, self.file.parent.parent):
            if folder.is_dir() and not any(folder.iterdir()):
                folder.rmdir()
        return remaining_advice

    def exit_output(self) -> str | None:
        show = ("systemctl", "--user", "show", self.name, "--value", "-p")
        if _run(*show, "ActiveState", check=False) != "failed":
            return None
        start = _run(*show, "InvocationID", check=False)
        return _run(
            "journalctl", "--user", "-q", "-o", "cat", "-n", "5", f"_SYSTEMD_INVOCATION_ID={start}", check=False
        )

    def _lingers(self) -> bool:
        return _run("loginctl", "show-user", getpass.getuser(), "-p", "Linger", "--value", check=False) == "yes"

    def _control(self, *args: str, check: bool = True) -> None:
        _run("systemctl", "--user", *args, check=check)


class Launchd(Manager):
    def __init__(self, name: str) -> None:
        self.name = f"org.{name}"
        self.domain = f"gui/{os.getuid()}"
        self.file = Path.home() / "Library" / "LaunchAgents" / f"{self.name}.plist"

    def install(self, command: Sequence[str], secrets: Mapping[str, str]) -> str:
        agent = {
            "Label": self.name,
            "ProgramArguments": list(command),
            "EnvironmentVariables": dict(secrets),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": 60,
            "ExitTimeOut": STOP_S,
            "ProcessType": "Interactive",  # any other type is throttled, and "Background" kept on the efficiency cores
            "Nice": 10,
        }
        self.file.parent.mkdir(parents=True, exist_ok=True)
        _write_private(self.file, plistlib.dumps(agent))
        _run("launchctl", "bootstrap", self.domain, str(self.file))
        return "The node starts when you log in."

    def stop(self) -> None:
        _run("launchctl", "bootout", f"{self.domain}/{self.name}", check=False)  # fails when it is not loaded

    def remove(self) -> str:
        self.file.unlink()
        return ""


def _write_private(file: Path, content: bytes) -> None:
    file.unlink(missing_ok=True)
    file.touch(mode=0o600)
    file.write_bytes(content)


def quote(word: str) -> str:
    """Quote an argument for systemd's ExecStart."""
    return (
        '"'
        + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$").replace("\n", "\\n")
        + '"'
    )


def _run(*command: str, check: bool = True) -> str:
    environ = {"XDG_RUNTIME_DIR": f"/run/user/{os.getuid()}", **os.environ}  # missing after `sudo` or `su`
    try:
        process = subprocess.run(command, capture_output=True, text=True, timeout=STOP_S + 30, check=False, env=environ)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise P2prlError(f"`{' '.join(command)}` did not work: {error}") from None
    if check and process.returncode:
        raise P2prlError(f"`{' '.join(command)}` failed: {process.stderr.strip()[:500] or process.returncode}")
    return process.stdout.strip()

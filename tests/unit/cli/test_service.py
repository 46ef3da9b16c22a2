"""`p2prl service` with the system's own tools recorded: what is installed is a valid unit, and `remove` leaves nothing."""

import getpass
import os
import plistlib
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from p2prl.cli.main import group
from p2prl.cli.node import service
from p2prl.runtime.paths import Home

SYSTEMCTL = '#!/bin/sh\necho "systemctl $*" >> "$CALLS"\n'
LOGINCTL = """#!/bin/sh
echo "loginctl $*" >> "$CALLS"
case $1 in
  enable-linger) touch "$CALLS.linger" ;;
  disable-linger) rm "$CALLS.linger" ;;
  show-user) if [ -e "$CALLS.linger" ]; then echo yes; else echo no; fi ;;
esac
"""


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Record what is asked of the system, a line each."""
    tools = tmp_path / "tools"
    tools.mkdir()
    for name, text in {"systemctl": SYSTEMCTL, "loginctl": LOGINCTL, "launchctl": SYSTEMCTL}.items():
        (tools / name).write_text(text)
        (tools / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "user" / ".config"))
    monkeypatch.setenv("CALLS", str(tmp_path / "calls"))
    for name in ("P2PRL_COMMAND", "XDG_STATE_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(service, "START_S", 0.0)  # the recorded systemctl starts no node
    return tmp_path / "calls"


def p2prl(home: Path, *args: str) -> Result:
    return CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"}).invoke(group, ["--home", str(home), *args])


def ran_once(folder: Path) -> Path:
    home = Home.locate(folder)
    home.create()
    home.last_recipe.write_text("")
    return folder


def files(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if not path.is_dir()]


def test_a_service_is_installed_and_removed_without_a_trace(tmp_path: Path, calls: Path) -> None:
    assert "Start it once" in p2prl(tmp_path / "new", "service", "install").stderr
    home, other = ran_once(tmp_path / "my $home %n"), ran_once(tmp_path / "other")
    assert "starts with this machine" in p2prl(home, "service", "install").output
    assert p2prl(other, "service", "install").exit_code == 0
    unit = next(each for each in (tmp_path / "user").rglob("*.service") if "my $$home %%n" in each.read_text())
    asks = f"loginctl show-user {getpass.getuser()} -p Linger --value"
    assert calls.read_text().splitlines()[:5] == [
        "systemctl --user show-environment",
        asks,
        "loginctl enable-linger",
        "systemctl --user daemon-reload",
        f"systemctl --user enable --now {unit}",
    ]
    folders = [f'"XDG_CONFIG_HOME={tmp_path}/user/.config"']  # the only one that this shell sets
    assert re.findall(r'"XDG_[^"]*"', unit.read_text()) == folders
    if checker := shutil.which("systemd-analyze"):
        environ = {**os.environ, "XDG_RUNTIME_DIR": str(tmp_path)}
        done = subprocess.run([checker, "verify", "--user", unit], capture_output=True, text=True, env=environ)
        assert (done.returncode, done.stderr) == (0, "")
    assert p2prl(home, "service", "remove").exit_code == 0
    assert calls.with_suffix(".linger").exists(), "the other service needs it still"
    assert p2prl(other, "service", "remove").exit_code == 0
    assert not (tmp_path / "user/.config/systemd").exists() and not calls.with_suffix(".linger").exists()
    assert "no service is installed" in p2prl(home, "service", "remove").stderr


def test_the_service_keeps_the_choice_of_gpus_and_outlives_a_killed_child(
    tmp_path: Path, calls: Path, monkeypatch
) -> None:
    variables = {"CUDA_VISIBLE_DEVICES": "", "HF_HOME": "/big/hf", "P2PRL_WEB__PORT": "8421"}
    variables["TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL"] = "1"
    for name, value in (variables | {"HF_TOKEN": "hf_secret"}).items():
        monkeypatch.setenv(name, value)
    assert "hf auth login" in p2prl(ran_once(tmp_path / "home"), "service", "install").output
    (unit,) = (file.read_text() for file in (tmp_path / "user").rglob("*.service"))
    assert all(f'"{name}={value}"' in unit for name, value in variables.items())
    assert "\nOOMPolicy=continue\n" in unit and "hf_secret" not in unit


def test_in_wsl_it_says_what_windows_must_do(tmp_path: Path, calls: Path, monkeypatch) -> None:
    monkeypatch.setattr("platform.release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    monkeypatch.setenv("WSL_DISTRO_NAME", "Ubuntu")
    home = ran_once(tmp_path / "home")
    said = p2prl(home, "service", "install").output
    assert "wsl.exe -d Ubuntu --exec sleep infinity" in said and "starts with this machine" not in said
    assert "can't see Windows' keyboard" in p2prl(home, "limits", "--idle", "10m").output
    said = p2prl(home, "doctor").output
    assert all(words in said for words in ("shell:startup", "networkingMode=mirrored", "memory=", "while you play"))


def test_launchd_gets_an_agent(tmp_path: Path, calls: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service.sys, "platform", "darwin")
    home = ran_once(tmp_path / "home")
    assert p2prl(home, "service", "install").exit_code == 0
    (file,) = files(tmp_path / "user")
    agent = plistlib.loads(file.read_bytes())
    assert agent["ProgramArguments"][-3:] == ["--home", str(home), "run"] and agent["RunAtLoad"]
    assert agent["ProcessType"] == "Interactive", "macOS throttles every other type"
    assert f"bootstrap gui/{os.getuid()} {file}" in calls.read_text()
    assert p2prl(home, "service", "remove").exit_code == 0 and files(tmp_path / "user") == []


def test_without_a_systemd_of_the_user_nothing_is_left_behind(tmp_path: Path, calls: Path) -> None:
    (tmp_path / "tools/systemctl").write_text("#!/bin/sh\necho 'Failed to connect to bus' >&2\nexit 1\n")
    result = p2prl(ran_once(tmp_path / "home"), "service", "install")
    assert result.exit_code == 2 and "your own systemd does not answer" in result.stderr
    assert not (tmp_path / "user").exists() or files(tmp_path / "user") == []


def test_a_node_that_cannot_start_leaves_no_service_and_says_why(tmp_path: Path, calls: Path) -> None:
    tools = tmp_path / "tools"
    (tools / "systemctl").write_text(
        SYSTEMCTL + 'case "$*" in *ActiveState) echo failed ;; *InvocationID) echo 1f ;; esac\n'
    )
    (tools / "journalctl").write_text('#!/bin/sh\necho "error: no such section" $(echo "$*" | grep -o "ID=1f")\n')
    (tools / "journalctl").chmod(0o755)
    result = p2prl(ran_once(tmp_path / "home"), "service", "install")
    assert result.exit_code == 2 and "It says: error: no such section ID=1f" in result.stderr
    assert not (tmp_path / "user/.config/systemd").exists() and not calls.with_suffix(".linger").exists()


def test_where_only_an_administrator_may_keep_it_running_the_command_is_named(tmp_path: Path, calls: Path) -> None:
    loginctl = tmp_path / "tools/loginctl"
    loginctl.write_text(LOGINCTL.replace("in\n", "in\n  *able-linger) exit 1 ;;\n", 1))
    home = ran_once(tmp_path / "home")
    installed = p2prl(home, "service", "install").output
    assert "stops when you log out" in installed and "sudo loginctl enable-linger" in installed
    calls.with_suffix(".linger").touch()  # the administrator did it
    assert "sudo loginctl disable-linger" in p2prl(home, "service", "remove").output
    assert files(tmp_path / "user") == []


def test_a_judges_secret_reaches_the_service_in_a_private_file(tmp_path, calls, monkeypatch) -> None:
    monkeypatch.setenv("JUDGE_KEY", 'made "up" $1')
    monkeypatch.setenv("P2PRL_REWARD__SECRETS", '["JUDGE_KEY", "FORGOTTEN"]')
    home = ran_once(tmp_path / "home")
    assert "FORGOTTEN" in p2prl(home, "service", "install").stderr
    (unit,) = (tmp_path / "user").rglob("*.service")
    (secrets,) = (tmp_path / "user").rglob("*.env")
    assert f"EnvironmentFile=-{secrets}\n" in unit.read_text() and "made " not in unit.read_text()
    assert secrets.read_text() == r'JUDGE_KEY="made \"up\" \$1"' + "\n"
    assert secrets.stat().st_mode & 0o777 == 0o600
    p2prl(home, "service", "remove")
    assert not secrets.exists()

"""`python -m tests.openenv_package` installs openenv for the tests, which put its folder on their children's PYTHONPATH.

It can't be in an extra: it needs an older `mcp` than verifiers does. Its web interface and command are left out.
"""

import subprocess
import sys
import tempfile
from pathlib import Path

FOLDER = Path(sys.prefix) / "openenv"
OPENENV = "openenv==0.10.0"
DEPENDENCIES = ("fastmcp==3.4.17", "fastapi", "httpx", "requests", "websockets")


def is_installed():
    return (FOLDER / "openenv").is_dir()


def install():
    pins = (Path(__file__).parents[1] / "configs" / "constraints.txt").read_text().splitlines()
    with tempfile.NamedTemporaryFile("w") as constraints:
        print(*(pin for pin in pins if not pin.startswith("mcp")), sep="\n", file=constraints, flush=True)
        pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--no-warn-conflicts", "--target", FOLDER]
        subprocess.run([*pip, "-c", constraints.name, *DEPENDENCIES], check=True)
        subprocess.run([*pip, "--no-deps", OPENENV], check=True)


if __name__ == "__main__" and not is_installed():
    install()

"""`python -m tests.released_libraries` installs the libraries of 0.8.0, on which the tests run the earlier releases.

Those releases use private names that later libraries lack. Their other dependencies are those of this checkout.
"""

import shutil
import subprocess
import sys
from pathlib import Path

from filelock import FileLock

FOLDER = Path(sys.prefix) / "libraries-of-0.8.0"
PINS = ("transformers==5.19.0", "peft==0.21.2", "trl==1.20.0")


def folder():
    """Return the folder for a PYTHONPATH, which the first call fills."""
    with FileLock(f"{FOLDER}.lock"):
        if not FOLDER.is_dir():
            staged = Path(f"{FOLDER}.staged")
            shutil.rmtree(staged, ignore_errors=True)
            pip = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "--no-deps", "--target", staged]
            subprocess.run([*pip, *PINS], check=True)
            staged.rename(FOLDER)
    return FOLDER


if __name__ == "__main__":
    folder()

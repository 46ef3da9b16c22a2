"""Recognise Windows' subsystem for Linux, and say what a node there needs from Windows.

When a GPU's memory is full, WSL uses RAM instead, which is very slow. The trainer and the transformers engine therefore
leave 1 GiB of it free.
"""

import os
import platform

IDLE = (
    "in WSL the node can't see Windows' keyboard, mouse, programs or games, so it goes on while you play. "
    "Use --hours, or pause it on its page or with the command `pause`"
)


def wsl_version() -> int:
    """Return 1 or 2 by the kernel's release; 0 outside of WSL."""
    release = platform.release()
    return 2 if "microsoft-standard" in release else int(release.endswith("-Microsoft"))


def keep_alive_advice() -> str:
    """Services don't keep a distribution running, and Windows starts none by itself."""
    name = os.environ.get("WSL_DISTRO_NAME")
    return (
        "Windows ends WSL, and so the node, soon after its last terminal closes, and does not start it. To keep it running, "
        "press Win+R, type shell:startup, and make a shortcut there to this command: "
        f"wsl.exe{f' -d {name}' if name else ''} --exec sleep infinity"
    )

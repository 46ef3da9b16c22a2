"""Learn why vLLM's own processes failed. The error that vLLM raises in ours has the same text for every cause.

Those processes log the exception. So vLLM's logging configuration gets a handler that keeps the first one in a file.
"""

import contextlib
import json
import logging
import os
from pathlib import Path

PATH_VARIABLE = "P2PRL_VLLM_ERROR"
MAX_LENGTH = 300


class FirstError(logging.Handler):
    """Writes the first logged exception of any process to the file. Later ones only follow from it."""

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if error is not None:
            with contextlib.suppress(OSError), open(os.environ[PATH_VARIABLE], "x", encoding="utf-8") as file:
                file.write(f"{type(error).__name__}: {error}")


def keep_first_error(folder: Path) -> None:
    """Call before vllm is imported. A user's own logging configuration for vLLM is left in force."""
    config = {
        "version": 1,
        "disable_existing_loggers": False,
        "formatters": {"plain": {"format": "vLLM %(process)d %(levelname)s %(asctime)s %(name)s: %(message)s"}},
        "handlers": {
            "output": {"class": "logging.StreamHandler", "formatter": "plain"},
            "first_error": {"class": f"{__name__}.{FirstError.__name__}", "level": "ERROR"},
        },
        "loggers": {
            "vllm": {
                "handlers": ["output", "first_error"],
                "level": os.environ.get("VLLM_LOGGING_LEVEL", "WARNING").upper(),
                "propagate": False,
            }
        },
    }
    path = folder / ".logging"
    path.write_text(json.dumps(config), "utf-8")
    os.environ.setdefault("VLLM_LOGGING_CONFIG_PATH", str(path))
    os.environ[PATH_VARIABLE] = str(folder / ".first-error")


def take_first_error() -> str:
    """Return the first exception that vLLM has logged since the last call, in one line; "" if there is none."""
    try:
        path = Path(os.environ[PATH_VARIABLE])
        text = path.read_text("utf-8")
        path.unlink()
    except KeyError, OSError:
        return ""
    return " ".join(text.split())[:MAX_LENGTH]

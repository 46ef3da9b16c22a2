"""The options that the benchmarks give to TRL's `GRPOConfig` whenever they time it."""

from typing import Any

# TRL then trains on the CPU, and spends no time on gradient checkpointing, logging or saving.
TIMED_ON_CPU: dict[str, Any] = {
    "use_cpu": True,
    "gradient_checkpointing": False,
    "report_to": "none",
    "save_strategy": "no",
    "logging_strategy": "no",
    "disable_tqdm": True,
}

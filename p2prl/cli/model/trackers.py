"""Clients of experiment trackers, each imported when it is used: W&B, trackio, TensorBoard."""

from collections.abc import Mapping
from typing import Any, Protocol

import msgspec

from p2prl.errors import ConfigError
from p2prl.runtime.program import install_command

INIT_S = 60.0


class Run(msgspec.Struct, frozen=True):
    """A run's training as one node sees it. `id` is the same whenever it is opened again."""

    project: str
    id: str
    name: str
    config: dict[str, Any]


class Tracker(Protocol):
    last_step: int  # the last step logged before it was opened; negative if none

    def log(self, step: int, timestamp: float, values: Mapping[str, float], /) -> None: ...  # Unix time
    def close(self) -> None: ...  # flushes pending metrics


class Wandb:
    def __init__(self, run: Run) -> None:
        import wandb

        settings = wandb.Settings(console="off", disable_git=True, save_code=False, x_disable_stats=True)
        settings.init_timeout = INIT_S
        self._run = wandb.init(
            project=run.project, id=run.id, name=run.name, config=run.config, resume="allow", settings=settings
        )
        # W&B drops what is logged for an earlier step, as a late score is. So the charts get axes of their own.
        self._run.define_metric("*", step_metric="train/step")
        self._run.define_metric("eval/*", step_metric="eval/step")
        self._next_row = self._run.step
        self.last_step = int(self._run.summary.get("train/step", self._next_row - 1))

    def log(self, step: int, timestamp: float, values: Mapping[str, float]) -> None:
        axes = {f"{group}/step": step for group in ("train", "eval") if any(tag.startswith(group) for tag in values)}
        row = max(step, self._next_row)
        self._run.log({**values, **axes, "published_at": timestamp}, step=row, commit=True)
        self._next_row = row + 1

    def close(self) -> None:
        self._run.finish()


class Trackio:
    def __init__(self, run: Run) -> None:
        import trackio

        self._run = trackio.init(
            project=run.project,
            name=run.name,
            config=run.config,
            resume="allow",
            auto_log_cpu=False,
            auto_log_gpu=False,
        )
        self.last_step = self._run._next_step - 1

    def log(self, step: int, timestamp: float, values: Mapping[str, float]) -> None:
        self._run.log({**values, "published_at": timestamp}, step=step)

    def close(self) -> None:
        self._run.finish()


class TensorBoard:
    """Writes files to the folder PROJECT/NAME."""

    def __init__(self, run: Run) -> None:
        from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
        from torch.utils.tensorboard import SummaryWriter

        folder = f"{run.project}/{run.name}"
        self._writer = SummaryWriter(folder)
        events = EventAccumulator(folder, size_guidance={"scalars": 1}).Reload()
        newest = [events.Scalars(name)[-1].step for name in events.Tags()["scalars"]]
        self.last_step = max(newest, default=-1)

    def log(self, step: int, timestamp: float, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, step, walltime=timestamp)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


TRACKERS = {"trackio": Trackio, "wandb": Wandb, "tensorboard": TensorBoard}


def open_tracker(kind: str, run: Run) -> Tracker:
    """Return the tracker. Raises ConfigError where its package is missing, and whatever its client raises."""
    try:
        return TRACKERS[kind](run)
    except ImportError as error:
        raise ConfigError(f"{kind} is not installed here ({error}); get it with: {install_command(kind)}") from None

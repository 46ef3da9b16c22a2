"""TRL's `GRPOTrainer` as every benchmark runs it: on one thread of the CPU, without checkpoints or logs."""

import importlib
import tempfile
from collections.abc import Callable, Mapping, Sequence
from importlib.util import find_spec
from typing import Any

import torch
from transformers import PrinterCallback, TrainerCallback

from benchmarks.harness.lockstep import cpu_seconds
from p2prl.errors import ConfigError
from p2prl.models.lora_rule import lora_of
from p2prl.recipe import Recipe

NO_OVERHEAD = {
    "use_cpu": True,
    "gradient_checkpointing": False,
    "report_to": "none",
    "save_strategy": "no",
    "logging_strategy": "no",
    "disable_tqdm": True,
}
# It gets the step, the model, and the CPU seconds of all steps so far. A true result ends the training.
AfterStep = Callable[[int, Any, float], bool | None]


class _Clock(TrainerCallback):
    def __init__(self, after_step: AfterStep | None) -> None:
        self.step_s: list[float] = []
        self._after_step = after_step
        self._began_s = 0.0

    def on_step_begin(self, *args: Any, **_: Any) -> None:
        self._began_s = cpu_seconds()

    def on_step_end(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        self.step_s.append(cpu_seconds() - self._began_s)
        if self._after_step is not None and self._after_step(state.global_step, others["model"], sum(self.step_s)):
            control.should_training_stop = True


def adapter_of(recipe: Recipe) -> dict[str, Any] | None:
    """Return the arguments of peft's `LoraConfig` for the recipe's adapter, if it has one."""
    lora = lora_of(recipe)
    return lora and {"r": lora.rank, "lora_alpha": lora.alpha, "target_modules": lora.targets}


def train_with_trl(
    model: Any,
    rewards: Callable[..., Sequence[float]],
    rows: Sequence[Mapping[str, Any]],
    options: Mapping[str, Any],
    *,
    tokenizer: Any = None,
    adapter: Mapping[str, Any] | None = None,
    after_step: AfterStep | None = None,
    callbacks: Sequence[TrainerCallback] = (),
) -> list[float]:
    """Return the CPU seconds of each step, without those of `after_step`. `options` are those of `GRPOConfig`."""
    if not find_spec("trl"):
        raise ConfigError("trl is not installed: pip install -c configs/constraints.txt trl")
    trl: Any = importlib.import_module("trl")
    data = importlib.import_module("datasets").Dataset.from_list(list(rows))
    peft_config = adapter and importlib.import_module("peft").LoraConfig(task_type="CAUSAL_LM", **adapter)
    clock = _Clock(after_step)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as scratch:
        config = trl.GRPOConfig(scratch, **NO_OVERHEAD, **options)
        trainer = trl.GRPOTrainer(
            model,
            rewards,
            config,
            data,
            processing_class=tokenizer,
            callbacks=[*callbacks, clock],
            peft_config=peft_config,
        )
        trainer.remove_callback(PrinterCallback)  # It prints to where the result goes.
        trainer.train()
    return clock.step_s

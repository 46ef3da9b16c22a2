"""AdamW, plain or schedule-free, with float32 master weights stored as the bf16 weight plus a 16-bit residual.

A parameter costs 2 bytes here for the residual and 8 for Adam's moments. They are on `device`, which may be the CPU while
the model is on a GPU; each step then copies them there and back in slices.

Invariants: the parameters have bf16 values. A master weight is exact unless it lies halfway between two bf16 numbers,
where it may be off by one unit in the last place.
"""

import hashlib
import math
from collections.abc import Mapping
from functools import cached_property
from typing import Any, NamedTuple

import numpy
import torch
from torch import Tensor
from torch.optim.adamw import adamw

from p2prl.errors import LearnerError
from p2prl.recipe.sections import LearnerSection
from p2prl.trainer.bundles import GPU_VALUES, bundles, gather, norm_of, scatter

Moments = dict[int, dict[str, Any]]
"""Adam's state by parameter number, under torch's names. If schedule-free, exp_avg is the `lead` of `_schedule_free`."""

EPS = 1e-8
WARM_STEPS = 5
SLACK = 1.01  # This factor allows for rounding.
_NOISE_PERIOD = 65_521  # The period is a prime, so that the rows of a matrix get different residuals.


class Rate(NamedTuple):
    """The learning rate of a step, and the number of versions before that step."""

    learning_rate: float
    num_versions: int = 0


class PartialStepError(LearnerError):
    """A step failed partway and left the policy inconsistent, so the process must exit."""


class Optimiser:
    """With a `seed`, each master weight starts at a random point among those that round to its parameter.

    A step then changes the rounded weights by its own length on average. From the bf16 grid, small steps would change
    nothing until they add up to half of the grid's spacing.
    """

    def __init__(
        self, trained: Mapping[str, Tensor], learner: LearnerSection, device: torch.device, seed: int | None = None
    ) -> None:
        self._seed = seed
        self._trained = trained
        self._learner = learner
        self._device = device
        self._averages: dict[str, tuple[Tensor, Tensor]] = {}  # This is empty before the first step.
        self._is_schedule_free = learner.optimiser == "schedule_free"
        self.num_steps = 0

    @property
    def warmup_factor(self) -> float:
        """Return the warm-up factor: below 1 in the first schedule-free steps, which averaging does not damp yet."""
        return min(1.0, (self.num_steps + 1) / WARM_STEPS) if self._is_schedule_free else 1.0

    @cached_property
    def _residuals(self) -> dict[str, Tensor]:
        """Allocated at its first use: a learner that only computes gradients for the leader makes no steps."""
        return {name: self._first_residual(name, value.detach()) for name, value in self._trained.items()}

    def _first_residual(self, name: str, value: Tensor) -> Tensor:
        """Return residuals that are the same on every device, number of ranks and release of torch."""
        residual = torch.zeros(value.shape, dtype=torch.int16, device=self._device)
        if self._seed is None:
            return residual
        noise = hashlib.shake_128(f"{self._seed} {name}".encode()).digest(2 * _NOISE_PERIOD)
        # The clamp avoids ties in rounding.
        period = torch.tensor(numpy.frombuffer(noise, "<i2"), device=self._device).clamp(min=1 - 2**15)
        tile = period.roll(-self._offset(name)).repeat(1 + min(GPU_VALUES, value.numel()) // _NOISE_PERIOD)
        for part, weights in zip(residual.view(-1).split(len(tile)), value.view(-1).split(len(tile)), strict=True):
            part.copy_(tile[: len(part)] * (weights.isfinite() & (weights != 0)).to(self._device))
        return residual

    def move_to(self, device: torch.device) -> None:
        """Keep the state on another device from now on."""
        self._device = device
        residuals = vars(self).get("_residuals", {})
        for name, residual in residuals.items():
            residuals[name] = residual.to(device)
        for name, (mean, square) in self._averages.items():
            self._averages[name] = (mean.to(device), square.to(device))

    def _offset(self, name: str) -> int:
        """Return where this optimiser's values of a parameter begin in the whole parameter."""
        return 0

    def adopt_parameters(self) -> None:
        """Call this after the parameters were overwritten. A zero with a negative residual would have the bits of NaN."""
        for name, residual in vars(self).get("_residuals", {}).items():
            residual.masked_fill_((self._trained[name] == 0).to(self._device), 0)

    def master(self, name: str) -> Tensor:
        """Return a copy of a float32 master, on the parameter's device."""
        value = self._trained[name].detach()
        return _join(value, self._residuals[name].to(value.device))

    def master_of(self, name: str, rounded: Tensor) -> Tensor:
        """Like `master`, from a copy of the parameter. The parameter itself may be in use meanwhile."""
        return _join(rounded, self._residuals[name].to(rounded.device))

    @torch.no_grad()
    def set_master(self, name: str, master: Tensor) -> None:
        value = self._trained[name]
        rounded, residual = _split(master.to(value.device, torch.float32))
        value.copy_(rounded)
        self._residuals[name].copy_(residual)

    @property
    def moments(self) -> Moments:
        """Return Adam's moments, without copies; {} before the first step."""
        return {
            number: {"step": torch.tensor(float(self.num_steps)), "exp_avg": mean, "exp_avg_sq": square}
            for number, (mean, square) in enumerate(self._averages.values())
        }

    def set_moments(self, moments: Moments) -> None:
        """Take the tensors over, without copies where they lie on the right device."""
        self.num_steps = int(moments[0]["step"]) if moments else 0
        self._averages = {
            name: (self._to_device(moments[number]["exp_avg"]), self._to_device(moments[number]["exp_avg_sq"]))
            for number, name in enumerate(self._trained)
            if moments
        }

    def skip_versions(self, before: int, after: int) -> None:
        """Decay the schedule-free `lead` as the steps that another learner made from `before` to `after` would have."""
        if self._is_schedule_free and before < after:
            for lead, _ in self._averages.values():
                lead.mul_(before / after)

    def fault_of(self, state: Mapping[str, Tensor], master: Tensor, num_versions: int) -> str:
        """Return why this optimiser state is impossible, or "" if it is plausible. It may come from another peer."""
        learner = self._learner
        wanted = {"step": (), "exp_avg": master.shape, "exp_avg_sq": master.shape}
        if {key: value.shape for key, value in state.items()} != wanted:
            return "its moments don't fit the model"
        are_finite = all(value.dtype == torch.float32 and value.isfinite().all() for value in (master, *state.values()))
        if not are_finite or state["step"] < 1 or (state["exp_avg_sq"] < 0).any():
            return "it has impossible values"
        (beta1, beta2) = learner.betas
        squares = state["exp_avg_sq"]
        if squares.sum() > (SLACK * learner.max_grad_norm) ** 2:  # Such large moments would stall the steps.
            return "its moments are impossible with clipped gradients"
        if self._is_schedule_free:  # The lead is less than the sum of all steps, each of which is bounded.
            max_step = 1 / math.sqrt(1 - beta2) + learner.weight_decay * master.abs().max().item()
            # Releases before 0.7 doubled the rate for sparse gradients, and their checkpoints must stay valid.
            max_step *= 2 * learner.highest_rate
            if state["exp_avg"].abs().max() > SLACK * num_versions * max_step:
                return "its lead is impossible after so few versions"
        elif beta1**2 < beta2:  # In this case, Cauchy-Schwarz bounds the length of a step.
            bound = SLACK * (1 - beta1) / math.sqrt((1 - beta2) * (1 - beta1**2 / beta2))
            if (state["exp_avg"].abs() > bound * squares.sqrt() + EPS).any():
                return "its momentum is impossible with its second moments"
        return ""

    def second_moment_sum(self) -> float:
        """Return the mean square of recent gradients, summed over all values."""
        total = norm_of([square for _, square in self._averages.values()], 1)
        return total / (1 - self._learner.betas[1] ** self.num_steps) if self.num_steps else 0.0

    @torch.no_grad()
    def step(self, gradients: Mapping[str, Tensor], rate: Rate) -> None:
        """Make a step of all parameters. Where it fails half-way, the state is lost."""
        self._averages = self._averages or {name: (self._zeros(name), self._zeros(name)) for name in self._trained}
        flat = [gradient.contiguous() for gradient in gradients.values()]
        states = [(self._trained[name], self._residuals[name], *self._averages[name]) for name in gradients]
        columns = list(zip(*states, strict=True))
        for bundle in bundles(flat):
            gradient = gather(flat, bundle)
            value, residual, mean, square = (gather(column, bundle).to(gradient.device) for column in columns)
            master = _join(value, residual)
            (self._schedule_free if self._is_schedule_free else self._adamw)(master, gradient, mean, square, rate)
            for column, new in zip(columns, (*_split(master), mean, square), strict=True):
                scatter(column, bundle, new)
        self.num_steps += 1

    def _adamw(self, master: Tensor, gradient: Tensor, mean: Tensor, square: Tensor, rate: Rate) -> None:
        learner = self._learner
        is_fused = gradient.is_cpu or gradient.is_cuda
        num_steps = torch.full((), float(self.num_steps), device=gradient.device if is_fused else "cpu")
        adamw(
            [master], [gradient], [mean], [square], [], [num_steps], foreach=False, fused=is_fused,
            amsgrad=False, beta1=learner.betas[0], beta2=learner.betas[1], lr=rate.learning_rate,
            weight_decay=learner.weight_decay, eps=EPS, maximize=False,
        )  # fmt: skip

    def _schedule_free(self, master: Tensor, gradient: Tensor, lead: Tensor, square: Tensor, rate: Rate) -> None:
        """Make a step of Schedule-Free AdamW (Defazio et al., arXiv 2405.15682), in place.

        Fast weights z take steps without momentum, x is their mean over all versions, and the master is y = beta x + (1 -
        beta) z. Only `lead` = z - x is stored, in place of Adam's momentum. So a learner that has lost its state continues
        from y with a lead of 0, and the averaging weight still follows from the number of versions.
        """
        beta, beta2 = self._learner.betas
        square.mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        if not rate.learning_rate:  # Even at a rate of 0, the mean x would go on moving towards z.
            return
        move = gradient / (square / (1 - beta2 ** (self.num_steps + 1))).sqrt_().add_(EPS)
        move.add_(master, alpha=self._learner.weight_decay).mul_(-rate.learning_rate)
        share = 1 / (rate.num_versions + 1)
        lead.add_(move)
        master.add_(move, alpha=1 - beta).add_(lead, alpha=beta * share)
        lead.mul_(1 - share)

    def _to_device(self, average: Tensor) -> Tensor:
        return average.to(self._device, torch.float32)

    def _zeros(self, name: str) -> Tensor:
        return torch.zeros(self._trained[name].shape, device=self._device)


def _split(master: Tensor) -> tuple[Tensor, Tensor]:
    """Return a float32's bf16 rounding, and the distance between the two in units in the last place."""
    rounded = master.bfloat16()
    residual = master.view(torch.int32) - rounded.float().view(torch.int32)
    return rounded, residual.clamp_(max=2**15 - 1).short()


def _join(rounded: Tensor, residual: Tensor) -> Tensor:
    return (rounded.float().view(torch.int32) + residual).view(torch.float32)

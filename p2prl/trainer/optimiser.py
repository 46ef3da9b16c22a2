"""AdamW, plain or schedule-free, on float32 master weights, each kept as the model's bf16 weight and the rest of its
rounding.

A step is computed twice, as a preview to publish and then in place. So a version that can't be stored changes nothing, and
no second copy of the state is needed.

A parameter costs 2 bytes here for the rest and 8 for Adam's moments. They lie on `device`, which may be the CPU while the
model is on a GPU; then slices travel there and back in each step.

Invariants: the parameters have bf16 values; `preview` gives the very bits that `step` leaves; a master is exact but where it
lies halfway between two bf16 numbers: there it may be off by one unit in the last place.
"""

import math
from collections.abc import Iterator, Mapping
from functools import cached_property, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim.adamw import adamw

from p2prl.errors import LearnerError
from p2prl.recipe.sections import LearnerSection
from p2prl.trainer.step_size import sparsity_factor

Moments = dict[int, dict[str, Any]]
"""Adam's state by parameter number: step, exp_avg, exp_avg_sq, as torch names them. Schedule-free, exp_avg is the lead."""

EPS = 1e-8
WARM_STEPS = 5
SLACK = 1.01  # for rounding
_SLICE = 2**22  # values of a parameter that are worked on at once
_CPU_SLICE = 2**17  # for each thread: the passes over a slice then run in its cache


class Rate(NamedTuple):
    """The learning rate of a step, and the number of versions before that step."""

    learning_rate: float
    num_versions: int = 0


class HalfStep(LearnerError):
    """The policy is neither what it was nor what it was to become: the process must end."""


class Optimiser:
    def __init__(self, trained: Mapping[str, Tensor], learner: LearnerSection, device: torch.device) -> None:
        self._trained = trained
        self._learner = learner
        self._device = device
        self._averages: dict[str, tuple[Tensor, Tensor]] = {}  # none before the first step
        self._is_schedule_free = learner.optimiser == "schedule_free"
        self.num_steps = 0

    @property
    def warm_share(self) -> float:
        """Return the factor on the next step's rate: below 1 in the first schedule-free steps, which no average calms yet."""
        return min(1.0, (self.num_steps + 1) / WARM_STEPS) if self._is_schedule_free else 1.0

    @cached_property
    def _rest(self) -> dict[str, Tensor]:
        """Allocated at its first use: a member of a committee makes no steps."""
        zeros = partial(torch.zeros, dtype=torch.int16, device=self._device)
        return {name: zeros(value.shape) for name, value in self._trained.items()}

    def master(self, name: str) -> Tensor:
        """Return a copy of a float32 master, on the parameter's device."""
        value = self._trained[name].detach()
        return _join(value, self._rest[name].to(value.device))

    @torch.no_grad()
    def set_master(self, name: str, master: Tensor) -> None:
        value = self._trained[name]
        rounded, rest = _split(master.to(value.device, torch.float32))
        value.copy_(rounded)
        self._rest[name].copy_(rest)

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
            name: (self._own(moments[number]["exp_avg"]), self._own(moments[number]["exp_avg_sq"]))
            for number, name in enumerate(self._trained)
            if moments
        }

    def skip_versions(self, before: int, after: int) -> None:
        """Shrink the lead by the share that another learner's steps used up between these numbers of versions."""
        if self._is_schedule_free and before < after:
            for lead, _ in self._averages.values():
                lead.mul_(before / after)

    def fault_of(self, state: Mapping[str, Tensor], master: Tensor, num_versions: int) -> str:
        """Return why no steps can have left a parameter with this state, or "". The state may come from another peer."""
        learner = self._learner
        wanted = {"step": (), "exp_avg": master.shape, "exp_avg_sq": master.shape}
        if {key: value.shape for key, value in state.items()} != wanted:
            return "its moments don't fit the model"
        are_finite = all(value.dtype == torch.float32 and value.isfinite().all() for value in (master, *state.values()))
        if not are_finite or state["step"] < 1 or (state["exp_avg_sq"] < 0).any():
            return "it has impossible values"
        (first, second) = learner.betas
        squares = state["exp_avg_sq"]
        if squares.sum() > (SLACK * learner.max_grad_norm) ** 2:  # steps would stand still
            return "its moments are impossible with clipped gradients"
        if self._is_schedule_free:  # the lead is less than the sum of all steps, each of which is bounded
            longest = 1 / math.sqrt(1 - second) + learner.weight_decay * master.abs().max().item()
            longest *= learner.learning_rate * sparsity_factor(EPS)
            if state["exp_avg"].abs().max() > SLACK * num_versions * longest:
                return "its lead is impossible after so few versions"
        elif first**2 < second:  # then Cauchy-Schwarz bounds the length of a step
            most = SLACK * (1 - first) / math.sqrt((1 - second) * (1 - first**2 / second))
            if (state["exp_avg"].abs() > most * squares.sqrt() + EPS).any():
                return "its momentum is impossible with its second moments"
        return ""

    def usual_square(self) -> float:
        """Return the mean square of recent gradients, summed over all values."""
        chunks = (chunk for _, square in self._averages.values() for chunk in slices_of(square))
        total = sum(chunk.sum(dtype=torch.float64).item() for chunk in chunks)
        return total / (1 - self._learner.betas[1] ** self.num_steps) if self.num_steps else 0.0

    @torch.no_grad()
    def preview(self, name: str, gradient: Tensor, rate: Rate) -> Tensor:
        """Return the parameter's bf16 value after a step, which is not made."""
        result = torch.empty(gradient.shape, dtype=torch.bfloat16, device=gradient.device)
        for chunk, master, _, _ in self._advance(name, gradient, rate, copies=True):
            result.view(-1)[chunk] = master
        return result

    @torch.no_grad()
    def step(self, gradients: Mapping[str, Tensor], rate: Rate) -> None:
        """Make a step of all parameters. Where it fails half-way, the state is lost."""
        for name, gradient in gradients.items():
            value = self._trained[name].view(-1)
            rest = self._rest[name].view(-1)
            if name not in self._averages:
                self._averages[name] = (self._zeros(name), self._zeros(name))
            for chunk, master, *moved in self._advance(name, gradient, rate, copies=False):
                value[chunk], rest[chunk] = _split(master)
                for average, new in zip(self._averages[name], moved, strict=True):
                    if average.device != new.device:
                        average.view(-1)[chunk] = new
        self.num_steps += 1

    def _advance(
        self, name: str, gradient: Tensor, rate: Rate, *, copies: bool
    ) -> Iterator[tuple[slice, Tensor, Tensor, Tensor]]:
        """Yield slices with the master and Adam's averages after the step, on the gradient's device.

        Averages that lie on that device are updated in place, unless it `copies` them.
        """
        learner = self._learner
        device = gradient.device
        value = self._trained[name].detach().view(-1)
        rest = self._rest[name].view(-1)
        gradient = gradient.contiguous().view(-1)
        size = _slice_size(gradient)
        for begin in range(0, len(value), size):
            chunk = slice(begin, begin + size)
            master = _join(value[chunk], rest[chunk].to(device))
            if name in self._averages:
                mean, square = (average.view(-1)[chunk].to(device, copy=copies) for average in self._averages[name])
            else:
                mean = torch.zeros_like(master)
                square = torch.zeros_like(master)
            if self._is_schedule_free:
                self._schedule_free(master, gradient[chunk], mean, square, rate)
            else:
                adamw(
                    [master], [gradient[chunk]], [mean], [square], [], [torch.tensor(float(self.num_steps))],
                    foreach=False, fused=gradient.is_cpu,
                    amsgrad=False, beta1=learner.betas[0], beta2=learner.betas[1], lr=rate.learning_rate,
                    weight_decay=learner.weight_decay, eps=EPS, maximize=False,
                )  # fmt: skip
            yield chunk, master, mean, square

    def _schedule_free(self, master: Tensor, gradient: Tensor, lead: Tensor, square: Tensor, rate: Rate) -> None:
        """Make a step of Schedule-Free AdamW (Defazio et al., arXiv 2405.15682), in place.

        Fast weights z take steps without momentum, x is their mean over all versions, and the master is
        y = beta x + (1 - beta) z. Only `lead` = z - x is kept, in the place of Adam's momentum. So a learner that has lost
        its state goes on from y with a lead of 0, and its steps stay as calm as the number of versions says.
        """
        beta, second = self._learner.betas
        square.mul_(second).addcmul_(gradient, gradient, value=1 - second)
        if not rate.learning_rate:  # the mean would go on following z
            return
        move = gradient / (square / (1 - second ** (self.num_steps + 1))).sqrt_().add_(EPS)
        move.add_(master, alpha=self._learner.weight_decay).mul_(-rate.learning_rate)
        share = 1 / (rate.num_versions + 1)
        lead.add_(move)
        master.add_(move, alpha=1 - beta).add_(lead, alpha=beta * share)
        lead.mul_(1 - share)

    def _own(self, average: Tensor) -> Tensor:
        return average.to(self._device, torch.float32)

    def _zeros(self, name: str) -> Tensor:
        return torch.zeros(self._trained[name].shape, device=self._device)


def slices_of(value: Tensor) -> tuple[Tensor, ...]:
    """Return flat views for a reduction in float64, for which a CPU first converts its whole input."""
    return value.flatten().split(_slice_size(value)) if value.is_cpu else (value,)


def _slice_size(value: Tensor) -> int:
    return min(_SLICE, _CPU_SLICE * torch.get_num_threads()) if value.is_cpu else _SLICE


def _split(master: Tensor) -> tuple[Tensor, Tensor]:
    """Return a float32's bf16 rounding, and the distance between the two in units in the last place."""
    rounded = master.bfloat16()
    rest = master.view(torch.int32) - rounded.float().view(torch.int32)
    return rounded, rest.clamp_(max=2**15 - 1).short()


def _join(rounded: Tensor, rest: Tensor) -> Tensor:
    return (rounded.float().view(torch.int32) + rest).view(torch.float32)

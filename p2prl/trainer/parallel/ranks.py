"""The processes of a trainer on several GPUs: who runs which pass, and which shard of a tensor each one keeps.

Every process runs whole completions, so score norms stay exact. Passes fetch their weights from all processes (`shards`),
so all run equally many.

Invariants: processes call the same functions here in the same order. With one process nothing is sent, and everything is as
without this file.
"""

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from itertools import accumulate
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from p2prl.errors import BatchError, LearnerError, P2prlError
from p2prl.recipe.sections import LearnerSection
from p2prl.trainer.optimiser import HalfStep, Moments, Optimiser, Rate

TIMEOUT = timedelta(hours=1)  # the daemon gives up a step long before
T = TypeVar("T")


def is_sharded(value: Tensor) -> bool:
    """Return whether it is one of FSDP's tensors, whose module takes long to import."""
    return hasattr(value, "device_mesh")


@torch.no_grad()
def held(value: Any) -> Tensor:
    """Return the values of a parameter that lie in this process, without a copy."""
    return (value.to_local() if is_sharded(value) else value).detach()


@torch.no_grad()
def put(value: Any, whole: Tensor) -> None:
    """Copy a whole tensor, or one number, into a parameter, of which this process may have only some rows."""
    if is_sharded(value):
        ranks = Ranks(value.device_mesh.get_local_rank(), value.device_mesh.size())
        ranks.own(value).copy_(ranks.own(whole.contiguous()) if whole.ndim else whole)
    else:
        value.copy_(whole)


class Ranks:
    """`number` is this process's among `count`. The first one alone writes files."""

    def __init__(self, number: int = 0, count: int = 1) -> None:
        self.number = number
        self.count = count
        self._agreed: Exception | None = None  # the last failure that all processes know of

    def meet(self, place: str) -> None:
        """Wait for the other processes, which all name the same place: a new file, or an address of the first one."""
        if self.count > 1:
            stores: Any = dist  # which torch documents, but does not declare to be exported
            host, colon, port = place.rpartition(":")
            if colon:
                store = stores.TCPStore(host, int(port), self.count, self.number == 0, timeout=TIMEOUT)
            else:
                store = stores.FileStore(place, self.count)
                for kind in ("GLOO", "NCCL"):  # nothing of this leaves the machine
                    os.environ.setdefault(f"{kind}_SOCKET_IFNAME", "lo")
            kind = "cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo"
            dist.init_process_group(kind, store=store, rank=self.number, world_size=self.count, timeout=TIMEOUT)

    def deal(self, passes: Sequence[T]) -> Iterator[tuple[T, bool]]:
        """Yield this process's passes, and whether each counts: where none is left for it, it repeats the last one."""
        for begin in range(0, len(passes), self.count):
            place = begin + self.number
            yield passes[min(place, len(passes) - 1)], place < len(passes)

    def all_gather(self, value: T) -> list[T]:
        """Return what each process gave."""
        gathered = [value]
        if self.count > 1:
            gathered = [value] * self.count
            dist.all_gather_object(gathered, value)
        return gathered

    def of_first(self, value: T) -> T:
        return self.all_gather(value)[0]

    @contextmanager
    def agreeing(self) -> Iterator[None]:
        """Fail alike on every process where the work within fails on one."""
        try:
            yield
        except (torch.AcceleratorError, HalfStep):
            raise  # this process ends, and the others with it
        except Exception as error:  # raised again when the other processes know of it
            known = LearnerError if isinstance(error, P2prlError | OSError) else RuntimeError
            self.all_gather((BatchError if isinstance(error, BatchError) else known)(str(error)))
            self._agreed = error if self.count > 1 else None
            raise
        if failure := next(filter(None, self.all_gather(None)), None):
            self._agreed = failure
            raise failure

    @contextmanager
    def in_step(self) -> Iterator[None]:
        """End the process on a failure within that the others don't know of: they wait for its shard."""
        try:
            yield
        except Exception as error:
            if self.count == 1 or error is self._agreed:
                raise
            raise HalfStep(f"a GPU could not do its part of a step: {error}") from error
        finally:
            self._agreed = None

    def height(self, shape: Sequence[int]) -> int:
        """Return the values in a process's shard of a tensor: whole rows, as FSDP divides it."""
        return -(-shape[0] // self.count) * math.prod(shape[1:]) if shape else 1

    def own(self, value: Tensor) -> Tensor:
        """Return this process's shard of a tensor, flat, without a copy. The last shards may be shorter, or empty."""
        flat = held(value).view(-1)
        height = self.height(value.shape)
        return flat if is_sharded(value) else flat[self.number * height :][:height]

    def begins(self, values: Sequence[Tensor]) -> list[int]:
        """Return where this process's shard of each tensor begins in one long row of them all, and the row's length."""
        *firsts, length = accumulate((value.numel() for value in values), initial=0)
        return [*(at + self.number * self.height(each.shape) for at, each in zip(firsts, values, strict=True)), length]

    def whole(self, own: Tensor, shape: Sequence[int]) -> Tensor:
        """Return the tensor that has each process's `own` shard."""
        if self.count == 1:
            return own.view(shape)
        shards = own.new_empty(self.count, self.height(shape))
        mine = own.new_zeros(self.height(shape))
        mine[: len(own)] = own
        dist.all_gather(list(shards), mine)
        return shards.view(-1)[: math.prod(shape)].view(shape)

    def at_first(self, whole: Tensor) -> Tensor:
        """Return a tensor to keep: one of several processes has it in RAM, and the others only its shape."""
        return whole.to("meta" if self.number else "cpu") if self.count > 1 else whole

    def add_shards(self, value: Tensor, total: Tensor) -> None:
        """Add this process's shard of each one's `value` to `total`.

        It is a reduce-scatter that adds in the order of the passes, so that it rounds as a single process does.
        """
        flat = value.reshape(-1)
        size = self.count * self.height(value.shape)
        flat = flat if len(flat) == size else torch.nn.functional.pad(flat, (0, size - len(flat)))
        shards = torch.empty_like(flat)
        dist.all_to_all_single(shards, flat)
        for shard in shards.view(self.count, -1):
            total += shard[: len(total)]


class _Own(Mapping[str, Tensor]):
    """This process's shards of parameters, wherever these lie by now."""

    def __init__(self, ranks: Ranks, trained: Mapping[str, torch.nn.Parameter]) -> None:
        self._ranks = ranks
        self._trained = trained

    def __getitem__(self, name: str) -> Tensor:
        return self._ranks.own(self._trained[name])

    def __iter__(self) -> Iterator[str]:
        return iter(self._trained)

    def __len__(self) -> int:
        return len(self._trained)


class SharedOptimiser(Optimiser):
    """The optimiser of this process's shards. Gradients and previews are such shards; master weights and moments are whole.

    All processes must ask for those two, and only the first one gets `moments`.
    """

    def __init__(
        self, ranks: Ranks, trained: Mapping[str, torch.nn.Parameter], learner: LearnerSection, device: torch.device
    ) -> None:
        self._ranks = ranks
        self._parameters = trained
        super().__init__(_Own(ranks, trained), learner, device)

    def master(self, name: str) -> Tensor:
        return self._ranks.whole(super().master(name), self._parameters[name].shape)

    def set_master(self, name: str, master: Tensor) -> None:
        put(self._parameters[name], master.bfloat16())
        super().set_master(name, self._ranks.own(master.contiguous()))

    @property
    def moments(self) -> Moments:
        shapes = [value.shape for value in self._parameters.values()]
        ranks = self._ranks
        return {
            number: {
                key: ranks.at_first(ranks.whole(value, shapes[number])) if value.ndim else value
                for key, value in state.items()
            }
            for number, state in super().moments.items()
        }

    def set_moments(self, moments: Moments) -> None:
        super().set_moments(
            {
                number: {
                    key: self._ranks.own(value.contiguous()).clone() if value.ndim else value
                    for key, value in state.items()
                }
                for number, state in moments.items()
            }
        )

    def usual_square(self) -> float:
        return sum(self._ranks.all_gather(super().usual_square()))

    @torch.no_grad()
    def step(self, gradients: Mapping[str, Tensor], rate: Rate) -> None:
        super().step(gradients, rate)
        for name, value in self._parameters.items():
            if not is_sharded(value):
                value.copy_(self._ranks.whole(self._trained[name], value.shape))

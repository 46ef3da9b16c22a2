"""The ranks (processes) of a multi-GPU trainer: which micro-batches each one runs, and which shards it keeps.

Every rank runs whole completions, so per-completion gradient norms stay exact. A forward pass gathers weights from all
ranks (`fsdp.py`), so all must run the same number of micro-batches.

All ranks must call the functions here in the same order. With a single rank nothing is sent and nothing changes.
"""

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from p2prl.errors import BatchError, LearnerError, P2prlError
from p2prl.recipe.sections import LearnerSection
from p2prl.trainer.optimiser import Moments, Optimiser, PartialStepError, Rate

TIMEOUT = timedelta(hours=1)  # The daemon gives up a step long before this.


def is_sharded(value: Tensor) -> bool:
    """Return whether it is one of FSDP's tensors, whose module takes long to import."""
    return hasattr(value, "device_mesh")


@torch.no_grad()
def local_shard(value: Any) -> Tensor:
    """Return the values of a parameter that lie in this process, without a copy."""
    return (value.to_local() if is_sharded(value) else value).detach()


@torch.no_grad()
def copy_into(value: Any, whole: Tensor) -> None:
    """Copy a whole tensor, or one number, into a parameter, of which this process may have only some rows."""
    if is_sharded(value):
        ranks = Ranks(value.device_mesh.get_local_rank(), value.device_mesh.size())
        ranks.own(value).copy_(ranks.own(whole.contiguous()) if whole.ndim else whole)
    else:
        value.copy_(whole)


class Ranks:
    """Collective operations for rank `number` of `count`. Only rank 0 writes files."""

    def __init__(self, number: int = 0, count: int = 1) -> None:
        self.number = number
        self.count = count
        self._agreed: Exception | None = None  # This is the last failure that all processes know of.

    def init_process_group(self, rendezvous: str) -> None:
        """Initialise the process group. `rendezvous` is the same on all ranks: a new file, or an address of rank 0."""
        if self.count > 1:
            stores: Any = dist  # torch documents its stores, but does not declare them as exported.
            host, colon, port = rendezvous.rpartition(":")
            if colon:
                store = stores.TCPStore(host, int(port), self.count, self.number == 0, timeout=TIMEOUT)
            else:
                store = stores.FileStore(rendezvous, self.count)
                for kind in ("GLOO", "NCCL"):  # The ranks' traffic must not leave this machine.
                    os.environ.setdefault(f"{kind}_SOCKET_IFNAME", "lo")
            kind = "cpu:gloo,cuda:nccl" if torch.cuda.is_available() else "gloo"
            dist.init_process_group(kind, store=store, rank=self.number, world_size=self.count, timeout=TIMEOUT)

    def distribute[T](self, batches: Sequence[T]) -> Iterator[tuple[T, bool]]:
        """Yield this rank's micro-batches, and whether each is real. A rank without one repeats the last as padding."""
        for begin in range(0, len(batches), self.count):
            index = begin + self.number
            yield batches[min(index, len(batches) - 1)], index < len(batches)

    def all_gather[T](self, value: T) -> list[T]:
        """Return what each process gave."""
        gathered = [value]
        if self.count > 1:
            gathered = [value] * self.count
            dist.all_gather_object(gathered, value)
        return gathered

    def from_rank_zero[T](self, value: T) -> T:
        """Return rank 0's value."""
        return self.all_gather(value)[0]

    @contextmanager
    def sharing_errors(self) -> Iterator[None]:
        """Raise on every rank if the block raises on any."""
        try:
            yield
        except torch.AcceleratorError, PartialStepError:
            raise  # This process ends, and the others with it.
        except Exception as error:  # The error is raised again once the other processes know of it.
            known = LearnerError if isinstance(error, P2prlError | OSError) else RuntimeError
            self.all_gather((BatchError if isinstance(error, BatchError) else known)(str(error)))
            self._agreed = error if self.count > 1 else None
            raise
        if failure := next(filter(None, self.all_gather(None)), None):
            self._agreed = failure
            raise failure

    @contextmanager
    def in_lockstep(self) -> Iterator[None]:
        """Make a failure that the other ranks don't know of fatal, since they would wait for this rank's shard."""
        try:
            yield
        except Exception as error:
            if self.count == 1 or error is self._agreed:
                raise
            raise PartialStepError(f"a GPU could not do its part of a step: {error}") from error
        finally:
            self._agreed = None

    def shard_size(self, shape: Sequence[int]) -> int:
        """Return the number of elements in a rank's shard of a tensor: whole rows, as FSDP divides it."""
        return -(-shape[0] // self.count) * math.prod(shape[1:]) if shape else 1

    def own(self, value: Tensor) -> Tensor:
        """Return this process's shard of a tensor, flat, without a copy. The last shards may be shorter, or empty."""
        flat = local_shard(value).view(-1)
        shard_size = self.shard_size(value.shape)
        return flat if is_sharded(value) else flat[self.number * shard_size :][:shard_size]

    def begins(self, values: Sequence[Tensor]) -> list[int]:
        """Return the offset of this rank's shard of each tensor in their flat concatenation, followed by its length."""
        *firsts, length = accumulate((value.numel() for value in values), initial=0)
        return [
            *(at + self.number * self.shard_size(tensor.shape) for at, tensor in zip(firsts, values, strict=True)),
            length,
        ]

    def whole(self, own: Tensor, shape: Sequence[int]) -> Tensor:
        """All-gather the ranks' shards into the full tensor."""
        if self.count == 1:
            return own.view(shape)
        shards = own.new_empty(self.count, self.shard_size(shape))
        mine = own.new_zeros(self.shard_size(shape))
        mine[: len(own)] = own
        dist.all_gather(list(shards), mine)
        return shards.view(-1)[: math.prod(shape)].view(shape)

    def keep_on_rank_zero(self, whole: Tensor) -> Tensor:
        """With several ranks, keep a full tensor in CPU memory on rank 0, and only its shape on the others."""
        return whole.to("meta" if self.number else "cpu") if self.count > 1 else whole

    def add_shards(self, value: Tensor, total: Tensor) -> None:
        """Add this process's shard of each one's `value` to `total`.

        It is a reduce-scatter that adds in the order of the micro-batches, so that it rounds as a single process does.
        """
        flat = value.reshape(-1)
        size = self.count * self.shard_size(value.shape)
        flat = flat if len(flat) == size else torch.nn.functional.pad(flat, (0, size - len(flat)))
        shards = torch.empty_like(flat)
        dist.all_to_all_single(shards, flat)
        for shard in shards.view(self.count, -1):
            total += shard[: len(total)]


class _LocalShards(Mapping[str, Tensor]):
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
    """The optimiser of this process's shards. Gradients are such shards; master weights and moments are whole.

    All processes must ask for those two, and only the first one gets `moments`.
    """

    def __init__(
        self,
        ranks: Ranks,
        trained: Mapping[str, torch.nn.Parameter],
        learner: LearnerSection,
        device: torch.device,
        seed: int | None = None,
    ) -> None:
        self._ranks = ranks
        self._parameters = trained
        super().__init__(_LocalShards(ranks, trained), learner, device, seed)

    def _offset(self, name: str) -> int:
        return self._ranks.number * self._ranks.shard_size(self._parameters[name].shape)

    def master(self, name: str) -> Tensor:
        return self._ranks.whole(super().master(name), self._parameters[name].shape)

    def set_master(self, name: str, master: Tensor) -> None:
        copy_into(self._parameters[name], master.bfloat16())
        super().set_master(name, self._ranks.own(master.contiguous()))

    @property
    def moments(self) -> Moments:
        shapes = [value.shape for value in self._parameters.values()]
        ranks = self._ranks
        return {
            number: {
                key: ranks.keep_on_rank_zero(ranks.whole(value, shapes[number])) if value.ndim else value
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

    def second_moment_sum(self) -> float:
        return sum(self._ranks.all_gather(super().second_moment_sum()))

    @torch.no_grad()
    def step(self, gradients: Mapping[str, Tensor], rate: Rate) -> None:
        super().step(gradients, rate)
        for name, value in self._parameters.items():
            if not is_sharded(value):
                value.copy_(self._ranks.whole(self._trained[name], value.shape))

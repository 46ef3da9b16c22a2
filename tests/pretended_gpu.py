"""A GPU for tests on machines without one: the device "pretended".

    with process() as gpu: gpu.submit(function).result()

In: work of a process of its own, since torch takes a new device only before the first backward pass, and for good. Out:
the numbers of the CPU, and the errors of a GPU: for tensors of two devices in one operation, a generator of the wrong
device, `.numpy()`. `copies` tells how many bytes each line of p2prl copied to the CPU, also by `.item()` or `if tensor:`.

It rests on torch's experimental support for backends written in Python.
"""

import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import Any

import torch
from torch import Tensor
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import return_and_correct_aliasing
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

NAME = "pretended"
CPU = torch.device("cpu")
aten: Any = torch.ops.aten
PlainGenerator: Any = torch.Generator
COPIES = (aten._to_copy.default, aten.copy_.default)
LOOKUPS = (aten.index.Tensor, aten.index_put.default, aten.index_put_.default, aten._index_put_impl_.default)

copies: Counter[str] = Counter()  # "module:line" -> bytes
uploads: Counter[str] = Counter()  # The same, for copies from the CPU.
operations: set[str] = set()  # all that ran on the device, as "add.Tensor"; and "float64" if any had such a tensor
_gpu_generators: set[int] = set()  # their addresses: torch hands an operation another Python object
_libraries = []  # torch forgets what it was given when these go


def process() -> ProcessPoolExecutor:
    """Return a process with the device. Functions, arguments and results are pickled; errors come back."""
    return ProcessPoolExecutor(1, get_context("spawn"), install)


def install() -> None:
    _setup_privateuseone_for_python_backend(NAME)
    getattr(torch, NAME).get_amp_supported_dtype = lambda: [torch.float16]  # Gradient checkpointing asks for it.
    # module.to() keeps tied weights tied, as with a real GPU.
    torch.__future__.set_swap_module_params_on_conversion(True)
    torch.Generator = Generator
    every, copying = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    every.fallback(compute, "PrivateUse1")  # what has no tensor yet: zeros(device=...)
    copying.impl("copy_", lambda *args: compute(COPIES[1], *args), "PrivateUse1")  # torch.tensor(device=...)
    for name in (
        "arange",
        "arange.start",
        "arange.start_step",
    ):  # torch would resize an empty tensor, unseen by its wrapper
        copying.impl(name, partial(compute, getattr(aten.arange, name.partition(".")[2] or "default")), "PrivateUse1")
    _libraries.extend((every, copying))


class Generator(PlainGenerator):
    """Draws the same numbers on both devices."""

    def __new__(cls, device: torch.device | str = "cpu") -> Generator:
        made = super().__new__(cls, "cpu")
        if torch.device(device).type == NAME:
            _gpu_generators.add(made._cdata)
        else:
            _gpu_generators.discard(made._cdata)  # the address of one that is gone
        return made


class GpuTensor(Tensor):
    """`held` has the numbers, on the CPU."""

    held: Tensor
    __torch_function__ = torch._C._disabled_torch_function_impl  # pyright: ignore[reportAssignmentType]

    @staticmethod
    def __new__(cls, held: Tensor) -> GpuTensor:
        layout = {"strides": held.stride(), "storage_offset": held.storage_offset(), "dtype": held.dtype}
        made = Tensor._make_wrapper_subclass(cls, held.shape, device=torch.device(NAME, 0), **layout)
        made.held = held
        return made

    @classmethod
    def __torch_dispatch__(cls, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return compute(operation, *args, **(kwargs or {}))

    def __repr__(self) -> str:  # pyright: ignore[reportIncompatibleMethodOverride]
        return f"GpuTensor({self.held})"

    def tolist(self) -> Any:
        return self.cpu().tolist()


def compute(operation: Any, *args: Any, **kwargs: Any) -> Any:
    """Run an operation of torch with the numbers on the CPU. Raises RuntimeError where a GPU would."""
    flat, spec = pytree.tree_flatten((args, kwargs))
    on_gpu = is_on_gpu(operation, args, flat)
    source_on_gpu = any(isinstance(value, GpuTensor) for value in flat)
    if kwargs.get("device") is not None:
        on_gpu = kwargs["device"].type == NAME
    plain_args, plain_kwargs = pytree.tree_unflatten(list(map(_on_cpu, flat)), spec)
    result = operation(*plain_args, **plain_kwargs)
    if on_gpu:
        if operation in COPIES and not isinstance(source := args[operation is COPIES[1]], GpuTensor):
            uploads[_place()] += getattr(source, "nbytes", 8)
        operations.add(operation.__name__.removesuffix(".default"))
        if any(getattr(value, "dtype", None) == torch.float64 for value in pytree.tree_leaves(result)):
            operations.add("float64")
        result = pytree.tree_map_only(Tensor, GpuTensor, result)
        return return_and_correct_aliasing(operation, args, kwargs, result) if source_on_gpu else result
    if source_on_gpu:
        copies[_place()] += result.nbytes if isinstance(result, Tensor) else 8
    return result


def _on_cpu(value: Any) -> Any:
    if isinstance(value, GpuTensor):
        return value.held
    return CPU if isinstance(value, torch.device) else value


def is_on_gpu(operation: Any, args: Any, values: list[Any]) -> bool:
    """Return whether the result belongs to the GPU. Numbers (tensors without a dimension) may come from the CPU."""
    tensors = [value for value in values if isinstance(value, Tensor)]
    if operation in COPIES:
        return isinstance(args[0], GpuTensor)
    if operation in LOOKUPS:  # a GPU's tensor takes indices from the CPU
        if not isinstance(args[0], GpuTensor):
            raise RuntimeError("indices are on the GPU, the indexed tensor is on the CPU")
        tensors = [args[0], *args[2:3]]
    on_gpu = any(isinstance(tensor, GpuTensor) for tensor in tensors)
    if on_gpu and any(tensor.ndim and not isinstance(tensor, GpuTensor) for tensor in tensors):
        raise RuntimeError(f"{operation} has tensors on the GPU and on the CPU")
    for value in values:
        if isinstance(value, PlainGenerator) and (value._cdata in _gpu_generators) != on_gpu:
            raise RuntimeError(f"{operation} has a generator of the wrong device")
    return on_gpu and operation is not aten._local_scalar_dense.default  # .item() gives a plain number


def _place() -> str:
    """Return the innermost line of p2prl that runs."""
    frame = sys._getframe()
    while frame is not None:
        module = frame.f_globals["__name__"]
        if module.startswith("p2prl."):
            return f"{module}:{frame.f_lineno}"
        frame = frame.f_back
    return "outside p2prl"

"""The device "cuda" on a machine without one, made of torch's fake tensors, which have shapes and no memory.

p2prl's control flow depends on token ids, masks and rewards, so small tensors also carry their values. Whatever derives from
a large tensor has none, and reads as 1, 2, 3, ... This changes torch for the rest of the process.
"""

import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode, in_kernel_invocation_manager
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

MAX_VALUES = 2**17
TINY = 60  # Every adapter is larger, since a tiny tensor is real on the CPU and could not move.
NEEDS_VALUES = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
aten: Any = torch.ops.aten
DEVICE = torch.ops.prim.device.default


class FakeCuda(TorchDispatchMode):
    """`now` and `peak` are the bytes of live tensors, on "cuda" and on "cpu". `operations` counts what ran on "cuda".

    `moved` has the bytes that were copied between the two devices, by their destination.
    """

    def __init__(self) -> None:
        super().__init__()
        self.now = Counter[str]()
        self.peak = Counter[str]()
        self.moved = Counter[str]()
        self._max_values = MAX_VALUES
        self._layouts: dict[Any, Any] = {}  # of results, by the signature of a call
        self._in_place = set[Any]()
        self.operations = Counter[str]()
        self.fakes = FakeTensorMode(allow_non_fake_inputs=True)
        self._storages = weakref.WeakSet[torch.UntypedStorage]()
        self._mapped = weakref.WeakSet[torch.UntypedStorage]()
        torch.autograd.set_multithreading_enabled(False)
        torch.cuda._lazy_init = lambda: None
        torch.cuda.amp.common.amp_definitely_not_available = lambda: False
        torch.nn.Module._apply = self.without_values()(_apply)
        torch.nn.functional.scaled_dot_product_attention = _fused_attention
        torch._C._set_only_lift_cpu_tensors(True)
        FakeTensor.tolist = _tolist

    @contextmanager
    def without_values(self) -> Iterator[None]:
        """Within, only tiny tensors get values. Those of adapters and their optimiser would cost time and memory."""
        before = self._max_values
        self._max_values = TINY
        try:
            yield
        finally:
            self._max_values = before

    def mapped(self, shape: Sequence[int], dtype: torch.dtype) -> Tensor:
        """Return a tensor that maps a file. The system can drop its pages, so it counts only once it is written to."""
        with _disable_current_modes(), self.fakes:
            tensor = torch.empty(shape, dtype=dtype)
        self._mapped.add(tensor.untyped_storage())
        return tensor

    def once_per_shape(self, function: Callable[..., Tensor]) -> Callable[..., Tensor]:
        """Speed up a pure function on one device: a call with known shapes only allocates what the first one did."""
        known = {}

        def run(*args: Any) -> Tensor:
            key = _signature(args)
            if key not in known:
                earlier = self.peak
                self.peak = self.now.copy()
                before = self.now.copy()
                moved = self.moved.copy()
                result = function(*args)
                known[key] = self.peak - before, self.moved - moved, result.shape, result.dtype, result.device
                self.peak |= earlier
                return result
            growth, moved, shape, dtype, device = known[key]
            self.moved += moved
            self.peak |= self.now + growth
            return torch.empty(shape, dtype=dtype, device=device)

        return run

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled here, and the guard slows every operation

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operation is DEVICE:
            return args[0].fake_device
        given = (args, kwargs or {})
        if operation is aten.copy_.default:
            self._count_copy(args[1], args[0].device, args[0].dtype)
        if operation is aten._to_copy.default:
            self._count_copy(args[0], given[1].get("device") or args[0].device, given[1].get("dtype") or args[0].dtype)
        if operation is aten.equal.default and args[0].numel() > MAX_VALUES:
            return True
        if operation is aten.copy_.default and args[0] is not args[1]:
            self._mapped.discard(args[0].untyped_storage())
        if torch.is_inference_mode_enabled() and _is_composite(operation):  # composite operations then arrive whole
            with self:
                if (result := operation.decompose(*args, **given[1])) is not NotImplemented:
                    return result
        tensors = [each for each in _flat(args) if isinstance(each, Tensor)]
        fakes = [each for each in tensors if isinstance(each, FakeTensor)]
        if tensors and not fakes and getattr(given[1].get("device"), "type", "cpu") == "cpu":
            return operation(*args, **given[1])
        if operation is aten.copy_.default and not isinstance(args[0], FakeTensor):
            return args[0].copy_(_value(args[1]))
        is_lookup = operation is aten.index.Tensor and all(each.dtype != torch.bool for each in tensors[1:])
        if _needs_values(operation) and not is_lookup:
            return tree_map_only(Tensor, lambda value: self._fake(value, fakes[0].device), _on_values(operation, given))
        result = self._run(operation, *given)
        outputs = [each for each in _flat([result]) if isinstance(each, Tensor)]
        is_small = all(each.numel() <= self._max_values for each in outputs)
        if is_small and all(hasattr(each, "known") for each in fakes):
            for output, value in zip(outputs, tree_leaves(_on_values(operation, given)), strict=False):
                output.known = value.zero_() if "empty" in operation.__name__ else value
        for output in outputs:
            self._count(output)
        if outputs and outputs[0].device.type == "cuda":
            self.operations[operation.__name__] += 1
        elif is_small and not any(each.is_cpu for each in fakes):
            return tree_map_only(FakeTensor, _value, result)
        return result

    def _run(self, operation: Any, args: Any, kwargs: Any) -> Any:
        """Run an operation on fake tensors. Views and repeated calls bypass torch's own cache, which is much slower."""
        if operation.is_view and isinstance(args[0], FakeTensor):
            with in_kernel_invocation_manager(self.fakes):
                view = operation(*args, **kwargs)
            if type(view) is Tensor:
                return FakeTensor(self.fakes, view, args[0].fake_device)
        key = operation, _signature(args), _signature(tuple(kwargs.items()))
        if key in self._in_place:
            return args[0]
        if layout := self._layouts.get(key):
            shape, stride, dtype, device = layout
            return FakeTensor(self.fakes, torch.empty_strided(shape, stride, dtype=dtype, device="meta"), device)
        with self.fakes:
            result = operation(*args, **kwargs)
        if isinstance(result, FakeTensor) and torch.Tag.inplace_view not in operation.tags:
            inputs = [each.untyped_storage() for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
            if args and result is args[0]:
                self._in_place.add(key)
            elif result.untyped_storage() not in inputs and not operation.is_view:
                self._layouts[key] = _signature(result)
        return result

    def _fake(self, value: Tensor, device: torch.device) -> Tensor:
        with self.fakes:
            fake = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=device)
        fake.known = value
        return fake

    def _count_copy(self, source: Tensor, device: torch.device, dtype: torch.dtype) -> None:
        """torch converts a blocking copy on the CPU, so the bus carries the dtype of the card's side."""
        if {source.device.type, device.type} == {"cpu", "cuda"}:
            self.moved[device.type] += source.numel() * (dtype if device.type == "cuda" else source.dtype).itemsize

    def _count(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if storage not in self._storages and storage not in self._mapped:
            device = tensor.device.type
            self._storages.add(storage)
            weakref.finalize(storage, self.now.subtract, {device: storage.nbytes()})
            self.now[device] += storage.nbytes()
            self.peak[device] = max(self.peak[device], self.now[device])


def _signature(value: Any) -> Any:
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype, value.device
    return tuple(map(_signature, value)) if isinstance(value, list | tuple) else (type(value), value)


@cache
def _needs_values(operation: Any) -> bool:
    return bool(NEEDS_VALUES & set(operation.tags))


@cache
def _is_composite(operation: Any) -> bool:
    return operation._can_decompose()


def _flat(values: Any) -> list[Any]:
    return [each for value in values for each in (value if isinstance(value, list | tuple) else [value])]


def _value(argument: Any) -> Any:
    if not isinstance(argument, FakeTensor):
        return torch.device("cpu") if isinstance(argument, torch.device) else argument
    if hasattr(argument, "known"):
        return argument.known
    return torch.arange(1, argument.numel() + 1).view(argument.shape).to(argument.dtype)


def _tolist(tensor: Tensor) -> Any:
    with _disable_current_modes():
        return _value(tensor).tolist()


def _on_values(operation: Any, given: Any) -> Any:
    args, kwargs = tree_map(_value, given)
    return operation(*args, **kwargs)


@torch.no_grad()
def _apply(module: torch.nn.Module, convert: Any) -> torch.nn.Module:
    """Move a module as torch moves real parameters, which keep their identity."""
    for weight in module.parameters():
        moved = convert(weight)
        if not isinstance(moved, FakeTensor):  # small tensors become real on the CPU
            with _disable_current_modes():
                moved = weight.fake_mode.from_tensor(moved)
        weight.data = moved
        weight.fake_device = moved.device
    for layer in module.modules():
        for name, buffer in layer.named_buffers(recurse=False):
            setattr(layer, name, convert(buffer))
    return module


def _fused_attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, scale=None, enable_gqa=False):
    """Choose the kernel as a CUDA build does. A CPU build would take plain attention, which keeps all its weights."""
    if query.device.type == "cpu":
        return aten._scaled_dot_product_flash_attention_for_cpu(query, key, value)[0]
    if torch.is_autocast_enabled("cuda"):
        query, key, value = (each.bfloat16() for each in (query, key, value))
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = attn_mask.to(query.dtype)
    is_narrow = query.dtype == torch.bfloat16
    if is_narrow and not torch.cuda.is_bf16_supported(including_emulation=False):
        return aten._scaled_dot_product_attention_math(query, key, value, attn_mask, enable_gqa=enable_gqa)[0]
    if attn_mask is None and is_narrow and query.shape[-1] <= 256:
        return aten._scaled_dot_product_flash_attention(query, key, value, 0.0, is_causal, scale=scale)[0]
    assert not enable_gqa, "only the flash kernel has grouped queries"
    bias = None if attn_mask is None else attn_mask.expand(*query.shape[:3], key.shape[2])
    return aten._scaled_dot_product_efficient_attention(query, key, value, bias, query.requires_grad, scale=scale)[0]

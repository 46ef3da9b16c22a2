"""The device "cuda" on a machine without one, made of torch's fake tensors, which have shapes and no memory.

p2prl's control flow depends on token ids, masks and rewards, so small tensors also carry their values. Whatever derives from
a large tensor has none, and reads as 1, 2, 3, ... This changes torch for the rest of the process.
"""

import weakref
from collections import Counter
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

MAX_VALUES = 2**17
NEEDS_VALUES = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
aten: Any = torch.ops.aten


class FakeCuda(TorchDispatchMode):
    """`now` and `peak` are the bytes of live tensors on the device. `operations` counts what ran there."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.peak = 0
        self.operations = Counter[str]()
        self.fakes = FakeTensorMode(allow_non_fake_inputs=True)
        self._storages = set[int]()
        torch.autograd.set_multithreading_enabled(False)
        torch.cuda.is_bf16_supported = lambda including_emulation=True: True
        torch.cuda._lazy_init = lambda: None
        torch.cuda.amp.common.amp_definitely_not_available = lambda: False
        torch.nn.Module._apply = _apply
        torch.nn.functional.scaled_dot_product_attention = _fused_attention
        torch._C._set_only_lift_cpu_tensors(True)
        FakeTensor.tolist = lambda tensor: _value(tensor).tolist()

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = (args, kwargs or {})
        if operation is torch.ops.prim.device.default:
            return args[0].fake_device
        if torch.is_inference_mode_enabled():  # composite operations then arrive whole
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
        if NEEDS_VALUES & set(operation.tags) and not is_lookup:
            return tree_map_only(Tensor, lambda value: self._fake(value, fakes[0].device), _on_values(operation, given))
        with self.fakes:
            result = operation(*args, **given[1])
        outputs = [each for each in _flat([result]) if isinstance(each, Tensor)]
        is_small = all(each.numel() <= MAX_VALUES for each in outputs)
        if is_small and all(hasattr(each, "known") for each in fakes):
            for output, value in zip(outputs, tree_leaves(_on_values(operation, given)), strict=False):
                output.known = value.zero_() if "empty" in operation.__name__ else value
        for output in outputs:
            self._count(output)
        if outputs and outputs[0].is_cuda:
            self.operations[operation.__name__] += 1
        elif is_small and not any(each.is_cpu for each in fakes):
            return tree_map_only(FakeTensor, _value, result)
        return result

    def _fake(self, value: Tensor, device: torch.device) -> Tensor:
        with self.fakes:
            fake = torch.empty_strided(value.shape, value.stride(), dtype=value.dtype, device=device)
        fake.known = value
        return fake

    def _count(self, tensor: Tensor) -> None:
        storage = tensor.untyped_storage()
        if tensor.is_cuda and storage._cdata not in self._storages:
            self._storages.add(storage._cdata)
            weakref.finalize(storage, self._freed, storage._cdata, storage.nbytes())
            self.now += storage.nbytes()
            self.peak = max(self.peak, self.now)

    def _freed(self, key: int, num_bytes: int) -> None:
        self._storages.remove(key)
        self.now -= num_bytes


def _flat(values: Any) -> list[Any]:
    return [each for value in values for each in (value if isinstance(value, list | tuple) else [value])]


def _value(argument: Any) -> Any:
    if not isinstance(argument, FakeTensor):
        return torch.device("cpu") if isinstance(argument, torch.device) else argument
    if hasattr(argument, "known"):
        return argument.known
    return torch.arange(1, argument.numel() + 1).view(argument.shape).to(argument.dtype)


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
    if attn_mask is None:
        return aten._scaled_dot_product_flash_attention(query, key, value, 0.0, is_causal, scale=scale)[0]
    assert not enable_gqa, "no fused kernel has grouped queries with a mask"
    bias = attn_mask.expand(*query.shape[:3], key.shape[2])
    return aten._scaled_dot_product_efficient_attention(query, key, value, bias, query.requires_grad, scale=scale)[0]

"""The child process of `models.counts`, which runs a model on torch's fake tensors and counts what it keeps."""

import contextlib
import signal
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._pytree import tree_leaves
from transformers import GradientCheckpointingLayer

from p2prl.engines import WIDE
from p2prl.models.architecture import CACHE_NAMES, auto_class, read_config, text_layers
from p2prl.models.counts import Counts, Saved
from p2prl.models.packed_attention import AttentionLayer, may_pack, packed_logits
from p2prl.models.quantised import quantisable_layers
from p2prl.models.transformers_internals import Internal, attention_name, replaced
from p2prl.trainer.model.layers import narrow, temporary_scratch

MAX_CPU_S = 180  # Most models take a tenth of this, but one that loops over its tokens would take far longer.
NUM_ROWS = 2**20  # Beside so many sequences, the weights that a pass saves count for nothing.
LENGTH = 288  # This is a short prompt with a usual completion.
WHOLE_LOGIT_BYTES = 16  # Where `LmHead` can't chunk the logits, a pass has four float32 copies of them.


def _by_one_expert(input: Tensor, weight: Tensor, offs: Tensor) -> Tensor:
    """Take the memory of the experts' grouped product, which fake tensors refuse in float32."""
    with torch.autocast("cpu", enabled=False):
        return input.to(weight.dtype) @ weight[0]


@replaced(Internal.EXPERTS_PRODUCT, _by_one_expert)
def count(config: Any) -> Counts:
    config.get_text_config().final_logit_softcapping = None  # `LmHead` applies it to chunks.
    no_init_weights = Internal.NO_INITIALISATION.find() or contextlib.nullcontext
    with FakeTensorMode(allow_non_fake_inputs=True), no_init_weights(), temporary_scratch():
        module = auto_class(config).from_config(config, dtype=torch.float32).eval()
        module.tie_weights()
        narrow(module)
        held = {weight for layer in text_layers(module) for weight in layer.parameters(recurse=False)}
        cache_values, state_bytes = (_slot_values(module), 0) if may_pack(module) else _padded_cache(module)
        module.enable_input_require_grads()
        return Counts(
            num_in_trainer=sum(weight.numel() for weight in held),
            trainer_bytes=sum(weight.nbytes for weight in held),
            num_quantisable=sum(layer.weight.numel() for _, layer in quantisable_layers(module)),
            cache_values=cache_values,
            state_bytes=state_bytes,
            is_packed=may_pack(module),
            saved={kind: {dtype: _saved(module, kind, dtype) for dtype in WIDE} for kind in ("lora", "full")},
            is_quadratic=bool(cache_values) and attention_name(module.config.get_text_config()) == "eager",
        )


@torch.no_grad()
def _slot_values(module: Any) -> int:
    sizes = []

    def attention(layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        sizes.append(key.numel() + value.numel())
        return query.new_empty(*query.shape[:2], value.shape[2])

    zero = torch.zeros(1, dtype=torch.long)
    packed_logits(module, zero, zero, zero, attention)
    return sum(sizes)


@torch.no_grad()
def _padded_cache(module: Any) -> tuple[int, int]:
    """Return the values of a token and the bytes of a sequence's states, in transformers' own cache."""
    output = module(input_ids=torch.zeros(1, 1, dtype=torch.long), use_cache=True)
    cache = next(output[name] for name in CACHE_NAMES if name in output)

    def tensors(*names: str) -> list[Tensor]:
        found = tree_leaves([vars(layer).get(name) for layer in cache.layers for name in names])
        return [each for each in found if each is not None]

    states = tensors("conv_states", "recurrent_states")
    return sum(map(torch.numel, tensors("keys", "values"))), sum(state.nbytes for state in states)


def _saved(module: Any, training: str, compute: str) -> Saved:
    """A narrowed linear layer saves its input just as an adapted one does, so LoRA needs no adapters here."""
    module.requires_grad_(training == "full")
    head = module.get_output_embeddings()
    entered: list[Any] = [None]  # None stands for what lies outside the layers, and the head for what follows it.
    owners = {}
    with contextlib.ExitStack() as stack:
        for layer in module.modules():
            if isinstance(layer, GradientCheckpointingLayer):
                stack.enter_context(layer.register_forward_pre_hook(lambda called, _: entered.append(called)))
                stack.enter_context(layer.register_forward_hook(lambda *_: entered.append(None)))
        stack.enter_context(head.register_forward_hook(lambda *_: entered.append(head)))

        def save(tensor: Tensor) -> Tensor:
            owners.setdefault(tensor.untyped_storage(), entered[-1])
            return tensor

        stack.enter_context(torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor))
        stack.enter_context(torch.autocast("cpu", torch.bfloat16, enabled=compute == "bfloat16"))
        module(input_ids=torch.zeros(NUM_ROWS, LENGTH, dtype=torch.long), use_cache=False)
    sizes = Counter[Any]()
    for storage, owner in owners.items():
        sizes[owner] += storage.nbytes() // (NUM_ROWS * LENGTH)
    outside = sizes.pop(None, 0)
    if (after_head := sizes.pop(head, 0)) or head.bias is not None:
        outside += after_head + WHOLE_LOGIT_BYTES * len(head.weight)
    return Saved(sizes.total(), max(sizes.values(), default=0), outside)


if __name__ == "__main__":
    counts = None
    signal.signal(signal.SIGPROF, lambda *_: sys.exit())
    signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S)
    with contextlib.suppress(Exception, SystemExit):  # Model code raises errors of every kind.
        counts = count(read_config(Path(sys.argv[1]), "the model"))
    print(msgspec.json.encode(counts).decode())

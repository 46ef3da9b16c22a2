"""The parts of vLLM that p2prl uses although they are not public.

vLLM as a whole is a shortcut. If a release drops a part that is needed, its start, a load or the probe fails, and the node
logs why and generates with transformers.
"""

import pkgutil
from typing import Any

OLDER_RUNNER = "vllm.v1.sample.logits_processor"


def older_processor() -> Any:
    """Return the base class of logits processors for the older model runner, or an empty class in a release without it."""
    try:
        return pkgutil.resolve_name(f"{OLDER_RUNNER}:LogitsProcessor")
    except ImportError:
        return type("NoOlderRunner", (), {})


def follow_rows(states: dict[int, Any], batch_update: Any, new_state: Any) -> None:
    """Keep `states` in step with the older runner's rows. `new_state` takes a request's parameters, prompt and tokens."""
    pkgutil.resolve_name(f"{OLDER_RUNNER}.builtin:process_dict_updates")(states, batch_update, new_state)


def forget_expert_kernels(model: Any) -> None:
    """Have vLLM set up its mixture-of-experts kernels again.

    The CPU kernel reads experts in a packed layout, and vLLM packs them only when it sets the kernel up. After a reload
    the kernel would read unpacked weights as packed ones.
    """
    for layer in model.modules():
        method: Any = getattr(layer, "quant_method", None)
        if getattr(method, "moe_kernel", None) is not None:
            method.moe_kernel = None

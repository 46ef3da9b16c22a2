"""A model loader for vLLM's worker that reads a version's folder, at the start and at each reload.

vLLM imports this module in its worker for `Extension`, which registers the loader.
"""

import copy
from collections.abc import Generator
from pathlib import Path
from typing import Any

import msgspec
from vllm.model_executor.model_loader import register_model_loader  # pyright: ignore[reportMissingImports]
from vllm.model_executor.model_loader.default_loader import DefaultModelLoader  # pyright: ignore[reportMissingImports]
from vllm.platforms import current_platform  # pyright: ignore[reportMissingImports]

from p2prl.models.architecture import renamed
from p2prl.rollout.vllm.internals import forget_expert_kernels
from p2prl.rollout.vllm.weights import LOAD_FORMAT, Merge, prepare_merges, version_tensors
from p2prl.runtime.accelerator import forbid_spilling


class Extension:
    """Naming this as `worker_extension_cls` has this module imported in the worker, and adds the method to it."""

    def prepare_merges(self, base: str, spec: str) -> None:
        prepare_merges(Path(base), msgspec.json.decode(spec, type=Merge))


@register_model_loader(LOAD_FORMAT)
class VersionLoader(DefaultModelLoader):
    """Reads two keys of `model_loader_extra_config`.

    `prefixes` selects and renames tensors, and `repeated` maps each tied weight to its source.
    """

    def __init__(self, load_config: Any) -> None:
        forbid_spilling()  # The model lives in this process.
        self._prefixes: dict[str, str] = load_config.model_loader_extra_config["prefixes"]
        self._repeated: dict[str, str] = load_config.model_loader_extra_config["repeated"]
        plain = copy.copy(load_config)
        plain.load_format = "safetensors"
        plain.model_loader_extra_config = {}
        super().__init__(plain)

    def get_all_weights(self, model_config: Any, model: Any) -> Generator[tuple[str, Any]]:
        if current_platform.is_cpu():
            forget_expert_kernels(model)
        layers = {name.rpartition(".")[2] for name, _ in model.named_modules(remove_duplicate=False)}
        stored = super().get_all_weights(model_config, model)
        # With LoRA adapters merged in, and tied weights repeated.
        for name, tensor in version_tensors(Path(model_config.model), stored, self._repeated):
            if name in self._repeated and name.split(".")[-2] not in layers:
                continue  # vLLM's model has no output layer of its own, and uses the embeddings.
            if (new_name := renamed(name, self._prefixes)) is not None:
                yield new_name, tensor

"""Prepares the folder from which vLLM loads each policy version.

A file that doesn't match the model is rejected before vLLM's weights are touched.

`Folders` symlinks full weights, since copying each version would write terabytes a day. vLLM's worker merges adapters as it
reads (`version_tensors`), in the same way as the trainer, so both have identical bits. On a CPU, tied weights (embeddings and
output head) are supplied as two tensors, since vLLM would keep a packed copy of the old output head.
"""

import math
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache, cached_property
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import torch
from filelock import FileLock, Timeout

from p2prl.errors import BadRecord, EngineError, StoreError
from p2prl.models import architecture
from p2prl.models.images.families import write_processor_files
from p2prl.models.images.processor import ImageProcessor
from p2prl.models.load import WEIGHTS_NAME, ModelFiles
from p2prl.models.lora import HALVES, compile_merge, find_targets, merge, read_pairs
from p2prl.models.lora_rule import Lora
from p2prl.models.state import open_state
from p2prl.models.tensors import map_state
from p2prl.records import MAX_IMAGES, Version

MERGE_NAME = "merge.msgpack"
# vLLM's tower has a level that newer releases of transformers have dropped.
GEMMA_TOWER = dict.fromkeys(
    ("model.vision_tower.vision_model.", "model.vision_tower."), "model.vision_tower.vision_model."
)
LOAD_FORMAT = "p2prl"
LOCK = ".lock"


@contextmanager
def scratch_folder(cache: Path, name: str = "model") -> Iterator[Path]:
    """Make a folder for `Folders`, and remove those that killed processes left.

    Its path is the same at each start, since it is in vLLM's key of compiled code.
    """
    parent = cache / ".vllm" / "weights"
    parent.mkdir(parents=True, exist_ok=True)
    with FileLock(parent / LOCK):  # A new folder isn't locked yet, and must not be taken for abandoned.
        for lock_file in parent.glob(f"*/{LOCK}"):
            with suppress(Timeout), FileLock(lock_file, timeout=0):
                shutil.rmtree(lock_file.parent, ignore_errors=True)
        folder = next(path for number in count() if not (path := parent / f"{name}-{number}").exists())
        folder.mkdir()
        lock = FileLock(folder / LOCK).acquire()
    with lock:
        try:
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)


class Merge(msgspec.Struct, frozen=True):
    """Tells vLLM's worker which adapters to merge into the folder's weights."""

    adapters: str
    lora: Lora
    transposed: dict[str, bool]  # The keys are the names of the adapted weights.
    keeps_base: bool = False


def _device() -> str:
    return "cuda" if torch.cuda.is_available() else "cpu"


@cache
def _kept_base(path: Path, device: str) -> dict[str, torch.Tensor]:
    """Copy the base model to the device for good."""
    torch.cuda.empty_cache()  # A copy that lay within a freed block would keep all of that block reserved.
    return {name: tensor.to(device) for name, tensor in sorted(map_state(path).items())}


def prepare_merges(base: Path, spec: Merge) -> None:
    """Take the memory and the time that merging needs, in vLLM's worker. A trainer on the same card takes what is left."""
    compile_merge(spec.lora, torch.device(_device()))
    if spec.keeps_base:
        _kept_base(base.resolve(), _device())


def version_tensors(
    folder: Path, stored: Iterable[tuple[str, torch.Tensor]], repeated: Mapping[str, str]
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield a version's weights: the `stored` tensors with any adapters merged in, then the tied (`repeated`) ones."""
    file = folder / MERGE_NAME
    spec = msgspec.msgpack.decode(file.read_bytes(), type=Merge) if file.exists() else None
    factors = map_state(Path(spec.adapters)) if spec else {}
    device = _device()
    if spec and spec.keeps_base:
        kept = _kept_base((folder / WEIGHTS_NAME).resolve(), device)
        # A model's loader may change what it gets.
        stored = ((name, tensor if name in spec.transposed else tensor.clone()) for name, tensor in kept.items())
    shared = {}
    for name, tensor in stored:
        if spec and name in spec.transposed:
            pair = factors[name + HALVES[0]], factors[name + HALVES[1]]  # These are LoRA's A and B.
            tensor = merge(tensor.to(device), pair, spec.lora, spec.transposed[name])
        if name in repeated.values():
            tensor = shared[name] = tensor.to(device) if spec else tensor  # It then crosses the bus once.
        yield name, tensor
    for name, source in repeated.items():
        yield name, shared[source]


class Folders:
    """Makes the folder of the newest version in `scratch`, and has vLLM read it."""

    def __init__(
        self,
        files: ModelFiles,
        scratch: Path,
        lora: Lora | None,
        *,
        keeps_base: bool = False,
        images: Mapping[str, Any] = {},
        unties: bool = False,
    ) -> None:
        """`images`: the recipe's `image_settings`. With them, vLLM runs the image tower too.

        `unties`: whether vLLM gets a tied weight once for each of its uses.
        """
        assert files.folder is not None
        self._images = images
        self._unties = unties
        self.processor = ImageProcessor(files.folder, images) if images else None
        self._keeps_base = keeps_base
        self._base = files.weights
        self._folder = files.folder
        self._scratch = scratch
        self._lora = lora
        self._shapes = _shapes(self._base)

    def first(self) -> Path:
        """Return the base model's folder."""
        self._scratch.mkdir(parents=True, exist_ok=True)
        config = self._text_module.config
        if not config.architectures or architecture.is_multimodal(
            architecture.read_config(self._folder, "the base model")
        ):
            config.architectures = [type(self._text_module).__name__]  # vLLM would guess a wrong one.
            config.save_pretrained(self._scratch)
        if self._images:
            write_processor_files(self._folder, self._images, self._scratch)
        for path in self._folder.iterdir():
            if path.name != WEIGHTS_NAME and not (self._scratch / path.name).exists():
                (self._scratch / path.name).symlink_to(path.absolute())
        return self._make(self._base, None)

    def loader_args(self) -> dict[str, Any]:
        """Return the arguments of vLLM's engine that have `loader.VersionLoader` read the folder."""
        runs_whole_model = self._text_module is self._module
        prefixes = {"": ""} if runs_whole_model else architecture.text_prefixes(self._module, self._text_module)
        if self._images and self._module.config.model_type == "gemma3":
            prefixes = GEMMA_TOWER | prefixes
        side = math.isqrt(self._images.get("max_pixels", 0))
        for_images = {
            "limit_mm_per_prompt": {"image": {"count": MAX_IMAGES, "width": side, "height": side}, "video": 0},
            "mm_processor_cache_gb": 0,  # It would take gigabytes, and a weight update clears it in mid-request.
            "mm_device_do_normalize": False,  # That would ignore what a processor's settings leave to its defaults.
        }
        for_text = {
            "language_model_only": architecture.is_multimodal(self._text_module.config),
            "skip_tokenizer_init": True,
        }
        return (for_images if self._images else for_text) | {
            # The trainer's output head is float32 too.
            "hf_overrides": {"head_dtype": "float32"} | ({"tie_word_embeddings": False} if self._unties else {}),
            "load_format": LOAD_FORMAT,
            "worker_extension_cls": "p2prl.rollout.vllm.loader.Extension",
            "model_loader_extra_config": {"prefixes": prefixes, "repeated": self._repeated if self._unties else {}},
        }

    def __call__(self, weights: Path, version: Version) -> Path:
        """Return a version's folder, for `put`. Blocks; raises EngineError when the file doesn't fit."""
        try:
            return self._make(weights, self._lora if version.step > 0 else None)
        except (BadRecord, StoreError, OSError) as error:
            raise EngineError(f"can't load {version}: {error}") from error

    async def prepare(self, llm: Any) -> None:
        if self._lora is not None:
            spec = Merge(adapters="", lora=self._lora, transposed={}, keeps_base=self._keeps_base)
            await llm.collective_rpc("prepare_merges", args=(str(self._base), msgspec.json.encode(spec).decode()))

    async def put(self, llm: Any, folder: Path) -> None:
        """Have vLLM reload its weights from the folder. Generation must be paused."""
        await llm.collective_rpc("reload_weights", kwargs={"weights_path": str(folder)})

    def _make(self, weights: Path, lora: Lora | None) -> Path:
        link = self._scratch / WEIGHTS_NAME
        spec_file = self._scratch / MERGE_NAME
        if lora is None:
            self._check(weights)
            spec_file.unlink(missing_ok=True)
        else:
            targets = find_targets(self._module, lora.targets)
            # This refuses a wrong file before vLLM is halfway through its reload.
            read_pairs(weights, targets, lora.rank)
            transposed = {name: target.transposed for name, target in targets.items()}
            spec = Merge(
                adapters=str(weights.absolute()), lora=lora, transposed=transposed, keeps_base=self._keeps_base
            )
            spec_file.write_bytes(msgspec.msgpack.encode(spec))
        link.unlink(missing_ok=True)
        link.symlink_to((weights if lora is None else self._base).absolute())
        return self._scratch

    def _check(self, weights: Path) -> None:
        shapes = _shapes(weights)
        mismatched = sorted(
            name for name in shapes.keys() | self._shapes.keys() if shapes.get(name) != self._shapes.get(name)
        )
        if mismatched:
            raise BadRecord(
                f"these weights are of another model: {mismatched[0][:64]!r} and {len(mismatched) - 1} more tensors "
                "differ in name, type or shape; check the recipe's model"
            )

    @cached_property
    def _module(self) -> Any:
        """Return the architecture, without memory for its weights."""
        return architecture.skeleton(self._folder)

    @cached_property
    def _text_module(self) -> Any:
        """Return what vLLM runs. For prompts without images that is the text part, which needs no tower or processor."""
        has_idle_towers = architecture.is_multimodal(self._module.config) and not self._images
        return (architecture.text_skeleton(self._module) if has_idle_towers else None) or self._module

    @cached_property
    def _repeated(self) -> dict[str, str]:
        """Map each alias of a tied weight to the name under which it is stored."""
        names = {id(parameter): name for name, parameter in self._module.named_parameters()}
        with_aliases = self._module.named_parameters(remove_duplicate=False)
        return {name: names[id(parameter)] for name, parameter in with_aliases if names[id(parameter)] != name}


def _shapes(path: Path) -> dict[str, tuple[str, tuple[int, ...]]]:
    with open_state(path) as (entries, _):
        return {entry.name: (entry.dtype, entry.shape) for entry in entries}

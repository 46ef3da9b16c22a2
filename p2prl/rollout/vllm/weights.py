"""The folder that vLLM reads a version from: whole weights, or adapters by name.

A file that does not fit is refused before vLLM touches its weights.

`Folders` gives whole weights, by a link: a copy for each version would write terabytes a day. vLLM's worker merges adapters
while it reads (`version_tensors`), as the learner merges them, so that both sides have the same bits. A
weight that a model uses twice (embeddings and output head) is given twice, as two weights: vLLM's reload in place renews
only the first use of a shared one, and its CPU backend goes on with a packed copy of the old output head.

`Adapters` gives the adapters alone, which each request names and each version replaces in place. Version 0 has adapters of
zeros, so that completions begun under it go on under the next version's; its file must be the base model's. A new version
then takes hundredths of a second, whatever the model's size. But vLLM computes W x + s B A x, and the learner runs on the
bf16 rounding of W + s B A. SmolLM2 in float32, rank 16 in all linear layers, an update of .1 % of each weight: the
log-probs differ from the learner's by 4e-3 in the mean, by 6e-6 when merged (ESS ratio .9995 and 1.0000 over 16 tokens),
and a CPU gives an eighth of the tokens a second.
"""

import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any

import msgspec
import torch
from filelock import FileLock, Timeout

from p2prl.errors import BadRecord, EngineError, StoreError
from p2prl.models import architecture
from p2prl.models.load import WEIGHTS_NAME, ModelFiles
from p2prl.models.lora import HALVES, Pair, Target, find_targets, merge, read_pairs
from p2prl.models.lora_rule import Lora
from p2prl.models.peft_folder import write_peft
from p2prl.models.state import open_state, state_hash
from p2prl.models.tensors import map_state
from p2prl.records import Version

MERGE_NAME = "merge.msgpack"
OVERRIDES = {
    "tie_word_embeddings": False,
    "head_dtype": "float32",
}  # of the model's config; the learner's head is float32 too
LOAD_FORMAT = "p2prl"
LOCK = ".lock"
ADAPTERS_NAME = "policy"
ADAPTERS_NUMBER = 1
RANKS = (1, 8, 16, 32, 64, 128, 256, 320, 512)  # that vLLM has room for


@contextmanager
def scratch_folder(cache: Path, name: str = "model") -> Iterator[Path]:
    """Make a folder for `Folders`, and remove those that killed processes left.

    Its path is the same at each start, since it is in vLLM's key of compiled code.
    """
    parent = cache / ".vllm" / "weights"
    parent.mkdir(parents=True, exist_ok=True)
    with FileLock(parent / LOCK):  # a new folder is not locked yet: it must not count as left
        for left in parent.glob(f"*/{LOCK}"):
            with suppress(Timeout), FileLock(left, timeout=0):
                shutil.rmtree(left.parent, ignore_errors=True)
        folder = next(path for number in count() if not (path := parent / f"{name}-{number}").exists())
        folder.mkdir()
        held = FileLock(folder / LOCK).acquire()
    with held:
        try:
            yield folder
        finally:
            shutil.rmtree(folder, ignore_errors=True)


class Merge(msgspec.Struct, frozen=True):
    """Tells vLLM's worker which adapters to merge into the folder's weights."""

    adapters: str
    scale: float
    transposed: dict[str, bool]  # by the name of each adapted weight


def version_tensors(
    folder: Path, stored: Iterable[tuple[str, torch.Tensor]], repeated: Mapping[str, str]
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield a version's weights from those `stored` in its folder: merged one at a time, and shared ones once more."""
    file = folder / MERGE_NAME
    order = msgspec.msgpack.decode(file.read_bytes(), type=Merge) if file.exists() else None
    halves = map_state(Path(order.adapters)) if order else {}
    device = "cuda" if torch.cuda.is_available() else "cpu"
    shared = {}
    for name, tensor in stored:
        if order and name in order.transposed:
            pair = halves[name + HALVES[0]], halves[name + HALVES[1]]
            tensor = merge(tensor.to(device), pair, order.scale, order.transposed[name]).cpu()
        if name in repeated.values():
            shared[name] = tensor
        yield name, tensor
    for name, source in repeated.items():
        yield name, shared[source]


class Folders:
    """Makes the folder of the newest version in `scratch`, and has vLLM read it."""

    sleep_level = 2  # vLLM forgets its weights, which are read again

    def __init__(self, files: ModelFiles, scratch: Path, lora: Lora | None) -> None:
        assert files.folder is not None
        self._base = files.weights
        self._folder = files.folder
        self._scratch = scratch
        self._lora = lora
        self._shapes = _shapes(self._base)

    def first(self) -> Path:
        """Return the base model's folder."""
        self._scratch.mkdir(parents=True, exist_ok=True)
        if architecture.is_multimodal(architecture.read_config(self._folder, "the base model")):
            self._text_module.config.architectures = [type(self._text_module).__name__]
            self._text_module.config.save_pretrained(self._scratch)
        for path in self._folder.iterdir():
            if path.name != WEIGHTS_NAME and not (self._scratch / path.name).exists():
                (self._scratch / path.name).symlink_to(path.absolute())
        return self._make(self._base, None)

    def engine_args(self) -> dict[str, Any]:
        return {}

    def loader_args(self) -> dict[str, Any]:
        """Return the arguments of vLLM's engine that have `loader.VersionLoader` read the folder."""
        is_whole = self._text_module is self._module
        prefixes = {"": ""} if is_whole else architecture.text_prefixes(self._module, self._text_module)
        return {
            "load_format": LOAD_FORMAT,
            "worker_extension_cls": "p2prl.rollout.vllm.loader.Extension",
            "model_loader_extra_config": {"prefixes": prefixes, "repeated": self._repeated},
            "language_model_only": architecture.is_multimodal(self._text_module.config),
        }

    def request(self) -> Any:
        """Return the adapters that each completion names, None for none."""
        return None

    def __call__(self, weights: Path, version: Version) -> Path:
        """Return a version's folder, for `put`. Blocks; raises EngineError when the file doesn't fit."""
        try:
            return self._folder_of(weights, version.step)
        except (BadRecord, StoreError, OSError) as error:
            raise EngineError(f"can't load {version}: {error}") from error

    async def put(self, llm: Any, folder: Path) -> None:
        """Have vLLM read the folder in place, while it samples nothing."""
        await llm.collective_rpc("reload_weights", kwargs={"weights_path": str(folder)})

    def _folder_of(self, weights: Path, step: int) -> Path:
        return self._make(weights, self._lora if step > 0 else None)

    def _make(self, weights: Path, lora: Lora | None) -> Path:
        link = self._scratch / WEIGHTS_NAME
        order = self._scratch / MERGE_NAME
        if lora is None:
            self._check(weights)
            order.unlink(missing_ok=True)
        else:
            targets = find_targets(self._module, lora.targets)
            read_pairs(weights, targets, lora.rank)  # refuses a wrong file here, not halfway through vLLM's reload
            transposed = {name: target.transposed for name, target in targets.items()}
            wanted = Merge(adapters=str(weights.absolute()), scale=lora.scale, transposed=transposed)
            order.write_bytes(msgspec.msgpack.encode(wanted))
        link.unlink(missing_ok=True)
        link.symlink_to((weights if lora is None else self._base).absolute())
        return self._scratch

    def _check(self, weights: Path) -> None:
        found = _shapes(weights)
        wrong = sorted(name for name in found.keys() | self._shapes.keys() if found.get(name) != self._shapes.get(name))
        if wrong:
            raise BadRecord(
                f"these weights are of another model: {wrong[0][:64]!r} and {len(wrong) - 1} more tensors differ in name, "
                "type or shape; check the recipe's model"
            )

    @cached_property
    def _module(self) -> Any:
        """Return the architecture, without memory for its weights."""
        return architecture.skeleton(self._folder)

    @cached_property
    def _text_module(self) -> Any:
        """Return the model that vLLM runs: without towers, it needs neither memory nor processors for images."""
        is_multimodal = architecture.is_multimodal(self._module.config)
        return (architecture.text_skeleton(self._module) if is_multimodal else None) or self._module

    @cached_property
    def _repeated(self) -> dict[str, str]:
        """Map further names of shared weights to their names in a state file."""
        names = {id(parameter): name for name, parameter in self._module.named_parameters()}
        every = self._module.named_parameters(remove_duplicate=False)
        return {name: names[id(parameter)] for name, parameter in every if names[id(parameter)] != name}


class Adapters(Folders):
    """Makes the folder of the newest version's adapters; the base model's stays as it was."""

    sleep_level = 1  # vLLM moves its weights to the CPU's memory

    def __init__(self, files: ModelFiles, scratch: Path, lora: Lora) -> None:
        """Raises EngineError for a rank or a layer that vLLM has no adapters for."""
        super().__init__(files, scratch, None)
        self._rule = lora
        self._base_hash = files.hash
        self._targets: dict[str, Target] = find_targets(self._module, lora.targets)
        self._adapters = scratch / "adapters"
        is_renamed = self._text_module is not self._module
        if lora.rank > RANKS[-1] or is_renamed or any(target.transposed for target in self._targets.values()):
            raise EngineError(
                f"vLLM has no adapters of rank {lora.rank} for these layers; set rollout.adapters to merged"
            )

    def engine_args(self) -> dict[str, Any]:
        rank = next(rank for rank in RANKS if rank >= self._rule.rank)
        return {"enable_lora": True, "max_loras": 1, "max_lora_rank": rank}

    def request(self) -> Any:
        return self._request(load_inplace=False)  # or each completion would read them again

    async def put(self, llm: Any, folder: Path) -> None:
        await llm.add_lora(self._request(load_inplace=True))

    def _request(self, load_inplace: bool) -> Any:
        from vllm.lora.request import LoRARequest  # pyright: ignore[reportMissingImports]

        return LoRARequest(ADAPTERS_NAME, ADAPTERS_NUMBER, str(self._adapters), load_inplace=load_inplace)

    def _folder_of(self, weights: Path, step: int) -> Path:
        if not step and not (weights.samefile(self._base) or state_hash(weights) == self._base_hash):
            raise BadRecord("it is not the base model, as version 0 must be here; set rollout.adapters to merged")
        pairs = read_pairs(weights, self._targets, self._rule.rank) if step else self._zeros()
        self._adapters.mkdir(exist_ok=True)
        write_peft(self._adapters, self._rule, self._targets, pairs)
        return self._adapters

    def _zeros(self) -> dict[str, Pair]:
        rank = self._rule.rank
        return {
            name: (torch.zeros(rank, target.num_inputs).bfloat16(), torch.zeros(target.num_outputs, rank).bfloat16())
            for name, target in self._targets.items()
        }


def _shapes(path: Path) -> dict[str, tuple[str, tuple[int, ...]]]:
    with open_state(path) as (places, _):
        return {place.name: (place.dtype, place.shape) for place in places}

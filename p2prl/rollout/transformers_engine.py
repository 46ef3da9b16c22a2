"""Generation with transformers and torch: the engine that runs everywhere.

All requests are batched continuously: the next group starts as soon as enough completions have ended. Shared prefixes
run once. When the weights change, the KV cache is rebuilt from all tokens so far, so that each further token is sampled from
the new version alone. transformers' own continuous batching offers neither that nor sampling by given random numbers.

Each optimisation in `Shortcuts` gives wrong results for some models. `rollout.probe` detects that, and disables it.

In float32 (the weights are bf16-valued) the log-probs agree with the trainer's, in bf16 up to its rounding; the logits are
always float32. One seed, one request, one torch version and one number of threads give one result.
"""

import math
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from types import MethodType
from typing import Any, NamedTuple

import torch
import transformers
from torch import Tensor

from p2prl.engines import WIDE
from p2prl.errors import BadRecord, EngineError, StoreError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.attention import keep_attention_fused
from p2prl.models.compiling import can_compile
from p2prl.models.images.processor import ImageProcessor
from p2prl.models.images.tower import ImageTower
from p2prl.models.load import load_mapped, load_module, prepare
from p2prl.models.packed_attention import may_pack
from p2prl.models.stop_strings import StopStrings, load_stop_strings
from p2prl.models.tensor_cores import float32_product, has_tensor_cores, tiled_linear
from p2prl.planning.engine import MIN_PROMPT, Plan, saturating_rows
from p2prl.records import Sampling, Version
from p2prl.rollout.decoding.batch import Row, RunningBatch
from p2prl.rollout.decoding.decoder import CacheShape, Decoder
from p2prl.rollout.decoding.padded import PaddedDecoder
from p2prl.rollout.decoding.requests import PendingGroup, Request, Room, num_joining, pending_groups
from p2prl.rollout.decoding.sampling import sample
from p2prl.rollout.decoding.slots import SlotDecoder
from p2prl.rollout.decoding.step import MIN_LENGTH, CompiledStep, can_capture
from p2prl.rollout.engine import (
    MAX_VERSIONS,
    Between,
    Drawn,
    Engine,
    Images,
    check_request,
    nothing_between,
)
from p2prl.rollout.messages import Setup
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.packed_weights import MIN_PACKED_TOKENS, SHORT_TOKENS
from p2prl.runtime.failure import is_out_of_memory
from p2prl.runtime.heap import trim_heap

BATCH_TOKENS = 2**16  # This budget for the KV cache counts slots x (longest prompt + longest completion).
# This limits a prefill pass to a few seconds, so that heartbeats stay regular.
FILL_FLOPS = {"cpu": 2**38, "cuda": 2**46}
FILL_POSITIONS = 2**12  # A prefill pass has at most this many tokens, which bounds its activations.
MAX_LOGITS = 2**26  # This limit on one decoding step bounds its rows.
FLOAT32_WEIGHT = "float32_weight"  # An output layer caches its converted weight in this attribute.


class Shortcuts(NamedTuple):
    slots: bool = False  # Batching is continuous, over a preallocated cache.
    pads: bool = True  # Prompts of unequal length share a batch.
    chunks_prefill: bool = True  # A long prompt fills the cache in several passes.
    caches: bool = True  # Without a KV cache, each token takes a pass over the whole text.
    compiles: bool = False  # The decoding step is compiled, on a GPU.
    packs: bool = False  # The weights are packed, on a CPU.


CONFIGURATIONS = {  # The probe falls back to these, fastest first. Each text says what is switched off.
    Shortcuts(slots=True): "compiling and packed weights are",
    Shortcuts(): "continuous batching is",
    Shortcuts(chunks_prefill=False): "prefill in several passes is",
    Shortcuts(pads=False): "padding is",
    Shortcuts(pads=False, chunks_prefill=False): "padding and prefill in several passes are",
    Shortcuts(pads=False, chunks_prefill=False, caches=False): "the key-value cache is",
}
PROBE_FILL_POSITIONS = 32  # This is small enough to split the probe's short prompts.


def open_engine(setup: Setup, plan: Plan) -> Engine:
    """Load the model as planned, with the weights of its source."""
    torch.set_num_threads(setup.threads)
    keep_attention_fused()
    if plan.device == "mps":
        # By default, torch keeps freed buffers until the Mac swaps. At this bound it releases them.
        torch.mps.set_per_process_memory_fraction(min(1.0, plan.free_bytes / torch.mps.recommended_max_memory()))
    cache = Path(setup.models_cache)
    is_float32 = plan.dtype == "float32"
    module = load_mapped(setup.source, cache) if is_float32 else load_module(setup.source, cache, torch.bfloat16)
    files = prepare(setup.source, cache, lambda _: None)
    base = files.weights if setup.lora else None
    weights = ModuleWeights(
        module, setup.lora, base, precision=plan.dtype, device=plan.device, keeps_base=bool(plan.base_bytes)
    )
    stops = load_stop_strings(setup.stop, setup.source, cache, setup.stop_ids)
    return TransformersEngine(
        weights,
        setup.stop_ids,
        setup.pad_id,
        batch_tokens=plan.batch_tokens,
        state_tokens=plan.state_tokens,
        stops=stops,
        is_probed=files.folder is not None,
        may_compile=setup.compiles,
        has_short_completions=setup.max_new_tokens <= SHORT_TOKENS,
        may_pack_weights=setup.max_new_tokens >= MIN_PACKED_TOKENS,
        processor=ImageProcessor(files.folder, setup.images) if setup.images and files.folder else None,
    )


class TransformersEngine(Engine):
    def __init__(
        self,
        weights: ModuleWeights,
        stop_ids: Sequence[int],
        pad_id: int,
        *,
        batch_tokens: int = BATCH_TOKENS,
        state_tokens: int = 0,
        stops: StopStrings | None = None,
        is_probed: bool = False,
        may_compile: bool = True,
        has_short_completions: bool = False,
        may_pack_weights: bool = True,
        processor: ImageProcessor | None = None,
    ) -> None:
        """Only an engine that `is_probed` before its first request compiles its step or packs its weights."""
        self._weights = weights
        self._device = weights.device
        self._module: Any = weights.module.eval().requires_grad_(False)
        self._tower = ImageTower(self._module, processor) if processor else None
        head = self._head = self._module.get_output_embeddings()
        if type(head) is torch.nn.Linear and head.weight.dtype == torch.bfloat16:
            head.forward = MethodType(float32_logits, head)
        self._stop_ids = frozenset(stop_ids)
        self._pad_id = pad_id
        self._stops = stops or StopStrings((), lambda _: "", ())
        self._batch = RunningBatch()
        self._requests: list[Request] = []
        self._waiting: list[PendingGroup] = []
        self._running: list[PendingGroup] = []
        flops = FILL_FLOPS.get(self._device.type, 2**40)
        self._fill_positions = min(FILL_POSITIONS, flops // (2 * weights.num_values))  # 2 FLOPs per parameter and token
        self.name = f"transformers {transformers.__version__} torch {torch.__version__} {weights.precision}"
        self.version = None
        self.batch_tokens = batch_tokens
        self._state_tokens = state_tokens
        config = self._module.config.get_text_config()
        self.context = max(0, getattr(config, "max_position_embeddings", None) or 0) or self.context
        self.vocab_size = config.vocab_size
        self._max_rows = MAX_LOGITS // config.vocab_size
        slots = may_pack(self._module)
        may_compile = may_compile and can_compile(self._device)
        self._shortcuts = Shortcuts(
            slots=slots,
            compiles=is_probed and slots and may_compile and can_capture(self._module, self._device),
            packs=is_probed and slots and may_pack_weights and weights.pack(is_short=has_short_completions),
        )
        self._compiled = CompiledStep(self._module) if self._shortcuts.compiles else None
        self._is_probing = False

    @property
    def compiles(self) -> bool:
        return self._shortcuts.compiles

    def configurations(self) -> Iterator[str]:
        """Offer the current shortcuts and then the slower CONFIGURATIONS, until the probe calls `keep_configuration`."""
        original = self._shortcuts
        self._is_probing = True
        self._batch.drop_cache()
        yield ""
        self._weights.unpack()
        fallbacks = [each for each in CONFIGURATIONS if each.slots or self._tower is None]  # Only slots take images.
        for shortcuts in fallbacks[fallbacks.index(original) + 1 :] if original in fallbacks else fallbacks:
            self._shortcuts = shortcuts
            yield CONFIGURATIONS[shortcuts]
        self._shortcuts = original
        self._is_probing = False

    def keep_configuration(self) -> None:
        self._is_probing = False

    def sleep(self) -> None:
        self._drop_caches()
        self._weights.discard()
        if self._device.type == "cuda":
            torch.cuda.empty_cache()

    def load(self, weights: Path, version: Version) -> None:
        trim_heap()  # Free the memory of earlier caches before the file is mapped.
        try:
            self._weights.load(weights, version.step)
        except (BadRecord, StoreError) as error:
            raise EngineError(f"can't load {version}: {error}") from error
        self._drop_caches(keeps_graphs=self._weights.precision in WIDE)  # Quantised weights do not change in place.
        trim_heap()
        if version != self.version:  # The waiting requests' prompts were chosen for the previous version.
            self._waiting = []
        self.version = version

    def _drop_caches(self, *, keeps_graphs: bool = False) -> None:
        """Forget what was computed from the weights."""
        vars(self._head).pop(FLOAT32_WEIGHT, None)
        self._batch.drop_cache(keeps_graphs=keeps_graphs)
        if self._device.type == "mps":  # The trainer computes in the same memory.
            torch.mps.empty_cache()

    def max_completions(self, max_new_tokens: int) -> int:
        num_slots = self._room().num_slots(max_new_tokens + MIN_PROMPT)
        return max(1, min(num_slots, saturating_rows(self._device.type, self._weights.num_values)))

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        between: Between = nothing_between,
        numbers: Sequence[Numbers] = (),
        images: Sequence[Images] = (),
    ) -> Drawn:
        assert not self._requests, "their results would be lost"
        self.submit(0, prompts, num_answers, sampling, seed, numbers, images)
        while not (ended := self.step(between)):
            pass
        return ended[0]

    def submit(
        self,
        id: int,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        numbers: Sequence[Numbers] = (),
        images: Sequence[Images] = (),
    ) -> None:
        version = self.version
        if version is None:
            raise EngineError("no weights are loaded yet; send Load first")
        check_request(prompts, num_answers, sampling, self._stops.strings)
        longest = max(map(len, prompts))
        if longest + sampling.max_new_tokens > self.context:
            raise EngineError(
                f"a prompt of {longest} tokens and a completion of {sampling.max_new_tokens} are over the {self.context} "
                "that this model was made for; run a recipe with shorter ones"
            )
        if any(images) and not (self._tower and self._shortcuts.slots):
            raise EngineError("this engine can't read images without continuous batching; use vLLM, or another model")
        request = Request(id, len(prompts), sampling, version)
        self._waiting += pending_groups(request, prompts, num_answers, seed, numbers, images)
        self._requests.append(request)

    def step(self, between: Between) -> dict[int, Drawn]:
        try:
            self._advance(between)
            if self._running or self._waiting:
                between(all(len(request.versions) < MAX_VERSIONS for request in self._requests))
        except BaseException:
            self._batch = RunningBatch()
            self._requests = []
            self._waiting = []
            self._running = []
            raise
        unfinished = {group.request for group in (*self._running, *self._waiting)}
        ended = {request.id: request.result() for request in self._requests if request not in unfinished}
        self._requests = [request for request in self._requests if request in unfinished]
        return ended

    @torch.inference_mode()
    def _advance(self, between: Between) -> None:
        if self._weights.is_discarded:
            raise EngineError("no weights were loaded since the engine slept; send Load first")
        batch = self._batch
        joining = self._admit()
        if not self._running:
            return
        try:
            self._add_tokens(batch.advance(joining, self._new_decoder, partial(between, False)), batch.rows)
        except (RuntimeError, MemoryError, IndexError) as error:
            self._shrink_cache(error)
            return
        batch.rows = [row for row in batch.rows if not row.is_finished]
        for group in [group for group in self._running if all(row.is_finished for row in group.rows)]:
            group.finish()
            self._running.remove(group)
        if not batch.rows and self._shortcuts.compiles and not self._is_probing:
            batch.drop_cache(keeps_graphs=True)
        elif not batch.rows:
            self._batch = RunningBatch()
        elif not self._shortcuts.caches:
            batch.drop_cache()

    def _room(self) -> Room:
        shortcuts = self._shortcuts
        length_ratio = math.inf if shortcuts.slots else 2 if shortcuts.pads else 1
        length_unit = MIN_LENGTH if shortcuts.compiles else 1
        return Room(self.batch_tokens, self._max_rows, length_unit, length_ratio, self._state_tokens)

    def _admit(self) -> list[Row]:
        """Start the waiting groups that fit, give the cache a shape that holds them, and return their rows."""
        batch = self._batch
        room = self._room()
        may_join = self._shortcuts.slots or not self._running
        groups = self._waiting[: num_joining(self._running, len(batch.rows), self._waiting, room)] if may_join else []
        if not groups:
            return []
        del self._waiting[: len(groups)]
        self._running += groups
        joining = [row for group in groups for row in group.start()]
        num_rows = len(batch.rows) + len(joining)
        length = room.slot_length(max(group.max_length for group in self._running))
        if num_rows > batch.shape.num_slots or length > batch.shape.max_length:
            # A new shape needs new CUDA graphs, so a compiled step takes all of its room at once.
            num_slots = max(num_rows, 2, room.num_slots(length)) if self._shortcuts.compiles else num_rows
            batch.shape = CacheShape(num_slots, length)
        return joining

    def _shrink_cache(self, error: Exception) -> None:
        """Halve the cache where memory ran out, and begin the running groups again.

        Raises EngineError for any other error, and if the cache held only one group.
        """
        num_slots, length = self._batch.shape
        group_size = self._running[0].size
        if not is_out_of_memory(error) or num_slots <= max(2, group_size):
            raise EngineError(
                f"generating {len(self._running)} x {group_size} completions failed: {str(error)[:300]}; "
                "if memory ran out, free some, or run a recipe with a smaller model, group_size or max_new_tokens"
            ) from error
        self.batch_tokens = num_slots * (length + self._state_tokens) // 2
        self._waiting[:0] = [group for group in self._running if group.request.versions[0] == self.version]
        self._running = []
        self._batch = RunningBatch()

    def _add_tokens(self, logits: Tensor, rows: Sequence[Row]) -> None:
        assert self.version is not None
        uniform = torch.tensor([row.uniform[len(row.tokens)] for row in rows])
        uniform = uniform.to(self._device, non_blocking=self._device.type == "cuda")
        sampled = sample(logits, [row.slot for row in rows], uniform, self._running[0].request.sampling)
        for row, (token, logprob) in zip(rows, sampled, strict=True):
            row.tokens.append(token)
            row.logprobs.append(logprob)
            row.stamps.add(self.version)
            row.has_stopped = token in self._stop_ids or self._stops.complete(row.tokens)

    def _new_decoder(self, num_slots: int, max_length: int) -> Decoder:
        budget = PROBE_FILL_POSITIONS if self._is_probing else max(1, self._fill_positions)
        if self._shortcuts.slots:
            compiled = self._compiled if self._shortcuts.compiles else None
            shape = CacheShape(num_slots, max_length)
            return SlotDecoder(
                self._module, self._device, shape, prefill_tokens=budget, compiled=compiled, tower=self._tower
            )
        return PaddedDecoder(
            self._module,
            self._device,
            pad_id=self._pad_id,
            prefill_tokens=budget if self._shortcuts.chunks_prefill else 0,
            caches=self._shortcuts.caches,
        )


def float32_logits(head: torch.nn.Linear, hidden: Tensor) -> Tensor:
    """Run an output layer in bf16 with a float32 result, as vLLM does with `head_dtype` and the learner always."""
    if has_tensor_cores(hidden.device.type):  # This path needs no float32 copy of the weight.
        logits = float32_product(hidden.flatten(0, -2), head.weight.t()).unflatten(0, hidden.shape[:-1])
    elif hidden.is_cuda:  # An old GPU has no room for that copy.
        logits = tiled_linear(hidden.float(), head.weight)
    else:
        if not hasattr(head, FLOAT32_WEIGHT):
            setattr(head, FLOAT32_WEIGHT, head.weight.float())
        logits = torch.nn.functional.linear(hidden.float(), getattr(head, FLOAT32_WEIGHT))
    return logits if head.bias is None else logits + head.bias

"""Generation with transformers and torch: the engine that runs everywhere.

A request's prompts are batched continuously: the next group starts as soon as enough completions have ended. Shared prefixes
run once. When the weights change, the KV cache is rebuilt from all tokens so far, so that each further token is sampled from
the new version alone. transformers' own continuous batching offers neither that nor sampling by given random numbers.

Each optimisation in `Shortcuts` gives wrong results for some models. `rollout.probe` detects that, and disables it.

In float32 (the weights are bf16-valued) the log-probs agree with the trainer's, in bf16 up to its rounding; the logits are
always float32. One seed, one request, one torch version and one number of threads give one result.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from types import MethodType
from typing import Any, NamedTuple

import torch
import transformers
from torch import Tensor

from p2prl.errors import BadRecord, EngineError, StoreError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models import inverse_cdf
from p2prl.models.attention import keep_attention_fused
from p2prl.models.load import load_module, prepare
from p2prl.models.packed_attention import may_pack
from p2prl.models.stop_strings import StopStrings, load_stop_strings
from p2prl.planning.engine import Plan
from p2prl.records import Completion, Sampling, Version
from p2prl.rollout.decoding.batch import Row, RunningBatch
from p2prl.rollout.decoding.decoder import Decoder, to_device
from p2prl.rollout.decoding.padded import PaddedDecoder
from p2prl.rollout.decoding.sampling import sample
from p2prl.rollout.decoding.slots import SlotDecoder
from p2prl.rollout.engine import (
    MAX_VERSIONS,
    Between,
    Drawn,
    Engine,
    Stamps,
    check_request,
    make_completion,
    nothing_between,
    numbers_of_row,
)
from p2prl.rollout.messages import Setup
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.runtime.accelerator import is_out_of_memory
from p2prl.runtime.heap import trim_heap

BATCH_TOKENS = 2**16  # positions of the KV cache: slots x (longest prompt + longest completion)
FILL_FLOPS = {"cpu": 2**38, "cuda": 2**46}  # per prefill pass: a few seconds, so that heartbeats stay regular
FILL_POSITIONS = 2**13  # tokens per prefill pass, which bounds activation memory
FLOAT32_WEIGHT = "float32_weight"  # the attribute of an output layer that caches its conversion


class Shortcuts(NamedTuple):
    slots: bool = False  # continuous batching over a preallocated cache
    pads: bool = True  # prompts of unequal length share a batch
    splits: bool = True  # a long prompt fills the cache in several passes
    caches: bool = True  # else each token takes a pass over the whole text


CONFIGURATIONS = {  # fastest first, with what each switches off
    Shortcuts(slots=True): "",
    Shortcuts(): "continuous batching is",
    Shortcuts(splits=False): "prefill in several passes is",
    Shortcuts(pads=False): "padding is",
    Shortcuts(pads=False, splits=False): "padding and prefill in several passes are",
    Shortcuts(pads=False, splits=False, caches=False): "the key-value cache is",
}
PROBE_FILL_POSITIONS = 32  # so that the probe's short prompts are split


class Request(NamedTuple):
    """One call of `generate`. `versions` and `completions` (by prompt) fill as it proceeds."""

    prompts: Sequence[Sequence[int]]
    group_size: int
    sampling: Sampling
    uniform: Tensor  # [rows, max_new_tokens]: the random number of each token
    between: Between  # called between forward passes; with the argument True it may load new weights
    versions: list[Version]
    completions: list[list[Completion]]

    def new_rows(self, prompt: int) -> list[Row]:
        indices = range(prompt * self.group_size, (prompt + 1) * self.group_size)
        return [Row(index=index, prompt=self.prompts[prompt], stamps=Stamps(self.versions)) for index in indices]

    def is_finished(self, row: Row) -> bool:
        return row.has_stopped or len(row.tokens) == self.sampling.max_new_tokens

    def max_length(self, prompt: int) -> int:
        return len(self.prompts[prompt]) + self.sampling.max_new_tokens


def open_engine(setup: Setup, plan: Plan) -> Engine:
    """Load the model as planned, with the weights of its source."""
    torch.set_num_threads(setup.threads)
    keep_attention_fused()
    cache = Path(setup.models_cache)
    module = load_module(setup.source, cache, torch.float32 if plan.dtype == "float32" else torch.bfloat16)
    base = prepare(setup.source, cache, lambda _: None).weights if setup.lora else None
    weights = ModuleWeights(module, setup.lora, base, precision=plan.dtype, device=plan.device)
    stops = load_stop_strings(setup.stop, setup.source, cache, setup.stop_ids)
    return TransformersEngine(weights, setup.stop_ids, setup.pad_id, batch_tokens=plan.batch_tokens, stops=stops)


class TransformersEngine(Engine):
    def __init__(
        self,
        weights: ModuleWeights,
        stop_ids: Sequence[int],
        pad_id: int,
        *,
        batch_tokens: int = BATCH_TOKENS,
        stops: StopStrings | None = None,
    ) -> None:
        self._weights = weights
        self._device = weights.device
        self._module: Any = weights.module.eval().requires_grad_(False)
        head = self._head = self._module.get_output_embeddings()
        if type(head) is torch.nn.Linear and head.weight.dtype == torch.bfloat16:
            head.forward = MethodType(float32_logits, head)
        self._stop_ids = frozenset(stop_ids)
        self._pad_id = pad_id
        self._stops = stops or StopStrings((), lambda _: "", ())
        self._batch: RunningBatch | None = None
        flops = FILL_FLOPS.get(self._device.type, 2**40)
        self._fill_positions = min(FILL_POSITIONS, flops // (2 * weights.num_values))  # 2 FLOPs per parameter and token
        self.name = f"transformers {transformers.__version__} torch {torch.__version__} {weights.precision}"
        self.version = None
        self.batch_tokens = batch_tokens
        config = self._module.config.get_text_config()
        self.context = max(0, getattr(config, "max_position_embeddings", None) or 0) or self.context
        self.vocab_size = config.vocab_size
        self._shortcuts = Shortcuts(slots=may_pack(self._module))
        self._is_probing = False

    def configurations(self) -> Iterator[str]:
        """Switch to each of CONFIGURATIONS from the current one on, until the probe calls `keep_configuration`."""
        original = self._shortcuts
        self._is_probing = True
        for shortcuts in list(CONFIGURATIONS)[list(CONFIGURATIONS).index(original) :]:
            self._shortcuts = shortcuts
            yield CONFIGURATIONS[shortcuts]
        self._shortcuts = original
        self._is_probing = False

    def keep_configuration(self) -> None:
        self._is_probing = False

    def sleep(self) -> None:
        self._drop_caches()
        self._weights.move(torch.device("cpu"))
        if self._device.type == "cuda":
            torch.cuda.empty_cache()

    def load(self, weights: Path, version: Version) -> None:
        trim_heap()  # of earlier caches, before the file is mapped
        try:
            self._weights.load(weights, version.step)
        except (BadRecord, StoreError) as error:
            raise EngineError(f"can't load {version}: {error}") from error
        self._drop_caches()
        self.version = version

    def _drop_caches(self) -> None:
        """Forget what was computed from the weights."""
        vars(self._head).pop(FLOAT32_WEIGHT, None)
        if self._batch is not None:
            self._batch.drop_cache()

    def generate(
        self,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        seed: int,
        between: Between = nothing_between,
        numbers: Sequence[Numbers] = (),
    ) -> Drawn:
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
        request = Request(
            prompts=prompts,
            group_size=num_answers,
            sampling=sampling,
            uniform=self._uniform(len(prompts), num_answers, sampling.max_new_tokens, seed, numbers),
            between=between,
            versions=[version],
            completions=[[] for _ in prompts],
        )
        waiting = sorted(range(len(prompts)), key=lambda prompt: len(prompts[prompt]))
        while waiting and self.version == version:
            chosen, num_groups = self._plan_batch(request, waiting)
            try:
                self._run(request, chosen, num_groups)
            except (RuntimeError, MemoryError, IndexError) as error:
                self._shrink_cache(error, num_groups, num_answers, request.max_length(chosen[-1]))
            finally:
                self._batch = None
            waiting = [prompt for prompt in waiting if not request.completions[prompt]]
        return Drawn(request.completions, tuple(request.versions))

    def _uniform(self, num_prompts: int, group_size: int, length: int, seed: int, numbers: Sequence[Numbers]) -> Tensor:
        """Return each token's random number [rows, length]: from `numbers`, the streams of verifiable sampling, or `seed`."""
        num_rows = num_prompts * group_size
        if not numbers:
            generator = torch.Generator(self._device).manual_seed(seed)
            return torch.rand((num_rows, length), generator=generator, device=self._device)
        data = b"".join(numbers_of_row(numbers, row, group_size).take(length) for row in range(num_rows))
        return inverse_cdf.uniform(data).view(num_rows, length).to(self._device)

    def _plan_batch(self, request: Request, waiting: list[int]) -> tuple[list[int], int]:
        """Return which of the waiting prompts, shortest first, share the next cache, and how many it holds at once."""
        shortest = request.max_length(waiting[0])
        longest = 2 * shortest if self._shortcuts.pads else shortest  # every slot is as long as the longest
        similar = [prompt for prompt in waiting if request.max_length(prompt) <= longest]
        group_tokens = request.group_size * request.max_length(similar[-1])
        num_groups = max(1, min(len(similar), self.batch_tokens // group_tokens))
        return similar if self._shortcuts.slots else similar[:num_groups], num_groups

    def _shrink_cache(self, error: Exception, num_groups: int, group_size: int, length: int) -> None:
        """Halve the cache where memory ran out. Raises EngineError for any other error, and for a single group."""
        if not is_out_of_memory(error) or num_groups < 2:
            raise EngineError(
                f"generating {num_groups} x {group_size} completions failed: {str(error)[:300]}; "
                "if memory ran out, free some, or run a recipe with a smaller model, group_size or max_new_tokens"
            ) from error
        self.batch_tokens = num_groups * group_size * length // 2
        if self._device.type == "cuda":
            torch.cuda.empty_cache()

    @torch.inference_mode()
    def _run(self, request: Request, prompts: list[int], num_groups: int) -> None:
        """Complete these prompts, `num_groups` at a time. None is started after the weights have changed."""
        num_slots = num_groups * request.group_size
        new_decoder = partial(self._new_decoder, num_slots, request.max_length(prompts[-1]))
        batch = self._batch = RunningBatch(new_decoder, heartbeat=partial(request.between, False))
        waiting = deque(prompts)
        started: dict[int, list[Row]] = {}
        while batch.rows or waiting:
            joining: list[Row] = []
            while waiting and len(batch.rows) + len(joining) + request.group_size <= num_slots:
                prompt = waiting.popleft()
                started[prompt] = request.new_rows(prompt)
                joining += started[prompt]
            self._add_tokens(request, batch.advance(joining), batch.rows)
            batch.rows = [row for row in batch.rows if not request.is_finished(row)]
            for prompt in started.keys() - {row.index // request.group_size for row in batch.rows}:
                request.completions[prompt] = [
                    make_completion(row.tokens, row.logprobs, row.stamps, row.has_stopped)
                    for row in started.pop(prompt)
                ]
            if batch.rows:
                request.between(len(request.versions) < MAX_VERSIONS)
            if self.version != request.versions[0]:
                waiting.clear()
            if not self._shortcuts.caches:
                batch.drop_cache()

    def _add_tokens(self, request: Request, logits: Tensor, rows: Sequence[Row]) -> None:
        assert self.version is not None
        sampling = request.sampling
        offsets = to_device([row.index * sampling.max_new_tokens + len(row.tokens) for row in rows], self._device)
        sampled = sample(logits, [row.slot for row in rows], request.uniform.flatten()[offsets], sampling)
        for row, (token, logprob) in zip(rows, sampled, strict=True):
            row.tokens.append(token)
            row.logprobs.append(logprob)
            row.stamps.add(self.version)  # record which version sampled it
            row.has_stopped = token in self._stop_ids or self._stops.complete(row.tokens)

    def _new_decoder(self, num_slots: int, max_length: int) -> Decoder:
        budget = PROBE_FILL_POSITIONS if self._is_probing else max(1, self._fill_positions)
        if self._shortcuts.slots:
            return SlotDecoder(
                self._module, self._device, num_slots=num_slots, max_length=max_length, prefill_tokens=budget
            )
        return PaddedDecoder(
            self._module,
            self._device,
            pad_id=self._pad_id,
            prefill_tokens=budget if self._shortcuts.splits else 0,
            caches=self._shortcuts.caches,
        )


def float32_logits(head: torch.nn.Linear, hidden: Tensor) -> Tensor:
    """Run an output layer in bf16 with a float32 result, as vLLM does with `head_dtype` and the learner always."""
    # Without a float32 copy of the weight. torch refuses that for bfloat16 before NVIDIA's compute capability 8.0.
    if hidden.is_cuda and torch.cuda.is_bf16_supported(including_emulation=False):
        logits = torch.mm(hidden.flatten(0, -2), head.weight.t(), out_dtype=torch.float32).unflatten(
            0, hidden.shape[:-1]
        )
    else:
        if FLOAT32_WEIGHT not in vars(head):
            vars(head)[FLOAT32_WEIGHT] = head.weight.float()
        logits = torch.nn.functional.linear(hidden.float(), vars(head)[FLOAT32_WEIGHT])
    return logits if head.bias is None else logits + head.bias

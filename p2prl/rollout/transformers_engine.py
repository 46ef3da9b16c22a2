"""Generation with transformers and torch: the engine that always works.

In: prompts, versions as files. Out: completions with float32 log-probs of the distribution that was sampled from.

Prompts are answered in batches, token by token over a key-value cache. A prompt is run once for all of its answers, and so
are the tokens with which several of them begin; finished answers leave the batch. When the weights change, the cache is made
anew from all tokens so far, so that each further token is drawn from the new version alone.

Some models get padding, a prompt in several parts, or a cache wrong. The probe finds out, and switches that off.

In float32 (the weights are bf16-valued) the log-probs agree with the learner's, in bf16 up to its rounding; the logits are
always float32. One seed, one batch, one torch version and one number of threads give one result. Runs on the CPU and CUDA;
MPS is untested.
"""

import inspect
from collections import deque
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from types import MethodType
from typing import Any, NamedTuple

import torch
import transformers
from torch import Tensor
from transformers import DynamicCache

from p2prl.errors import BadRecord, EngineError, StoreError
from p2prl.groups.lottery import Numbers
from p2prl.models import inverse_draw
from p2prl.models.attention import keep_attention_fused
from p2prl.models.load import load_module, prepare
from p2prl.models.stop_strings import StopStrings, load_stop_strings
from p2prl.planning.engine import Plan
from p2prl.records import Completion, Sampling, Version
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

BATCH_TOKENS = 2**16  # cache positions of one batch: rows x (longest prompt + longest answer)
FILL_FLOPS = {"cpu": 2**40, "cuda": 2**46}  # of one forward over prompts: some seconds, then a sign of life
FILL_POSITIONS = 2**13  # at most in one such forward: bounds the memory of activations


class Shortcuts(NamedTuple):
    pads: bool = True  # prompts of unequal length share a batch
    splits: bool = True  # a long prompt fills the cache in several passes
    caches: bool = True  # else each token takes a pass over the whole text


CONFIGURATIONS = {  # fastest first, with what each switches off
    Shortcuts(): "",
    Shortcuts(splits=False): "prefill in several passes is",
    Shortcuts(pads=False): "padding is",
    Shortcuts(pads=False, splits=False): "padding and prefill in several passes are",
    Shortcuts(pads=False, splits=False, caches=False): "the key-value cache is",
}
PROBE_FILL_POSITIONS = 32  # so that the probe's short prompts are split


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
        head = self._module.get_output_embeddings()
        if type(head) is torch.nn.Linear and head.weight.dtype == torch.bfloat16:
            head.forward = MethodType(float32_logits, head)
        self._stop_ids = frozenset(stop_ids)
        self._pad_id = pad_id
        self._stops = stops or StopStrings((), lambda _: "", ())
        self._cache: DynamicCache | None = None  # of the batch in work
        flops = FILL_FLOPS.get(self._device.type, 2**40)
        self._fill_positions = min(FILL_POSITIONS, flops // (2 * weights.num_values))  # two for each value and position
        self.name = f"transformers {transformers.__version__} torch {torch.__version__} {weights.precision}"
        self.version = None
        self.batch_tokens = batch_tokens
        config = self._module.config.get_text_config()
        self.context = max(0, getattr(config, "max_position_embeddings", None) or 0) or self.context
        self.vocab_size = config.vocab_size
        self._arguments = inspect.signature(self._module.forward).parameters.keys()
        self._shortcuts = Shortcuts()
        self._is_probed = False

    def configurations(self) -> Iterator[str]:
        kept = self._shortcuts
        self._is_probed = True
        for shortcuts in list(CONFIGURATIONS)[list(CONFIGURATIONS).index(kept) :]:
            self._shortcuts = shortcuts
            yield CONFIGURATIONS[shortcuts]
        self._shortcuts = kept
        self._is_probed = False

    def keep_configuration(self) -> None:
        self._is_probed = False

    def sleep(self) -> None:
        self._cache = None
        self._weights.move(torch.device("cpu"))
        if self._device.type == "cuda":
            torch.cuda.empty_cache()

    def load(self, weights: Path, version: Version) -> None:
        try:
            self._weights.load(weights, version.step)
        except (BadRecord, StoreError) as error:
            raise EngineError(f"can't load {version}: {error}") from error
        self.version = version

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
                f"a prompt of {longest} tokens and an answer of {sampling.max_new_tokens} are over the {self.context} "
                "that this model was made for; run a recipe with shorter ones"
            )
        generator = torch.Generator(self._device).manual_seed(seed)
        completions: list[list[Completion]] = [[] for _ in prompts]
        versions = [version]
        left = deque(sorted(range(len(prompts)), key=lambda place: len(prompts[place])))
        with torch.inference_mode():
            while left and self.version == version:
                needed = [num_answers * (len(prompts[place]) + sampling.max_new_tokens) for place in left]  # rising
                size = sum(number * each <= self.batch_tokens for number, each in enumerate(needed, 1))
                batch = [prompts[place] for place in islice(left, max(1, size))]
                if not self._shortcuts.pads:
                    batch = [prompt for prompt in batch if len(prompt) == len(batch[0])]
                if numbers:
                    of_prompts = [numbers[place] for place in islice(left, len(batch))]
                    given = self._numbers(of_prompts, num_answers, sampling.max_new_tokens)
                else:
                    shape = len(batch) * num_answers, sampling.max_new_tokens
                    given = torch.rand(shape, generator=generator, device=self._device)
                try:
                    rows = self._draw(batch, num_answers, sampling, given, versions, between)
                except (RuntimeError, MemoryError, IndexError) as error:
                    self._give_in(error, batch, num_answers, sampling)
                    continue
                for first in range(0, len(rows), num_answers):
                    completions[left.popleft()] = rows[first : first + num_answers]
        return Drawn(completions, tuple(versions))

    def _numbers(self, numbers: Sequence[Numbers], num_answers: int, num_tokens: int) -> Tensor:
        """Return the number of each token of each row [R, T]."""
        rows = (numbers_of_row(numbers, row, num_answers) for row in range(len(numbers) * num_answers))
        data = b"".join(row.take(num_tokens) for row in rows)
        return inverse_draw.uniform(data).view(-1, num_tokens).to(self._device)

    def _give_in(self, error: Exception, batch: Sequence[Sequence[int]], num_answers: int, sampling: Sampling) -> None:
        """Lower the bound where memory ran out; raise EngineError for any other error, and for a single prompt."""
        if not is_out_of_memory(error) or len(batch) < 2:
            raise EngineError(
                f"generating {len(batch)} x {num_answers} answers failed: {str(error)[:300]}; "
                "if memory ran out, free some, or run a recipe with a smaller model, group or answer"
            ) from error
        used = len(batch) * num_answers * (max(map(len, batch)) + sampling.max_new_tokens)
        self.batch_tokens = min(self.batch_tokens, used) // 2
        if self._device.type == "cuda":
            torch.cuda.empty_cache()

    # -- one batch ----------------------------------------------------------------------------------------------------

    def _draw(
        self,
        prompts: Sequence[Sequence[int]],
        num_answers: int,
        sampling: Sampling,
        numbers: Tensor,
        versions: list[Version],
        between: Between,
    ) -> list[Completion]:
        """Return completions in the order prompt 0 answer 0, prompt 0 answer 1, ..., drawn by numbers [R, T]."""
        padded = len(set(map(len, prompts))) > 1
        mask, logits = self._fill(prompts, padded, between)
        rows = list(range(len(prompts) * num_answers))  # that go on
        line = torch.arange(len(prompts), device=self._device).repeat_interleave(num_answers)  # of the cache, by row
        answers = [list[int]() for _ in rows]
        logprobs = [list[float]() for _ in rows]
        stamps = Stamps(versions)
        stopped = set[int]()
        for number in range(sampling.max_new_tokens):
            version = self.version
            assert version is not None
            likely = filtered_logprobs(logits, sampling)[line]
            tokens = inverse_draw.draw(likely, numbers[rows, number])  # [R, 1]
            stamps.add(version)
            for row, token, value in zip(
                rows, tokens[:, 0].tolist(), likely.gather(1, tokens)[:, 0].tolist(), strict=True
            ):
                answers[row].append(token)
                logprobs[row].append(value)
                if token in self._stop_ids or self._stops.complete(answers[row]):
                    stopped.add(row)
            going = [place for place, row in enumerate(rows) if row not in stopped]
            if not going or number + 1 == sampling.max_new_tokens:
                break
            kept = torch.tensor(going, device=self._device)
            rows = [rows[place] for place in going]
            # Rows with the same text so far share a line.
            texts, line = torch.unique(line[kept] * logits.shape[1] + tokens[kept, 0], return_inverse=True)
            before = texts // logits.shape[1]
            tokens = texts[:, None] % logits.shape[1]
            if self._cache is not None and before.tolist() != list(range(len(mask))):
                self._cache.reorder_cache(before)
                mask = mask[before]
            del logits, likely  # an engine that sleeps leaves little behind
            between(len(versions) < MAX_VERSIONS)
            if self.version == version and self._cache is not None:
                mask = torch.cat([mask, mask.new_ones(len(mask), 1)], 1)
                logits = self._forward(tokens, mask, padded, self._cache)
            else:
                so_far = [[*prompts[row // num_answers], *answers[row]] for row in rows]
                mask, logits = self._fill(so_far, padded, between)
                line = torch.arange(len(rows), device=self._device)
        self._cache = None
        return [
            make_completion(token_ids, values, stamps, row in stopped)
            for row, (token_ids, values) in enumerate(zip(answers, logprobs, strict=True))
        ]

    def _fill(self, texts: Sequence[Sequence[int]], padded: bool, between: Between) -> tuple[Tensor, Tensor]:
        """Make the cache of these tokens. Return the mask [R, T] of their left padding, and the logits [R, V] after them."""
        self._cache = None  # the old one goes first
        longest = max(map(len, texts))
        cache = DynamicCache(config=self._module.config) if self._shortcuts.caches else None
        ids = torch.tensor([[self._pad_id] * (longest - len(text)) + list(text) for text in texts], device=self._device)
        mask = torch.tensor([[0] * (longest - len(text)) + [1] * len(text) for text in texts], device=self._device)
        positions = PROBE_FILL_POSITIONS if self._is_probed else self._fill_positions
        width = max(1, positions // len(ids)) if self._shortcuts.splits else longest
        logits = ids
        for begin in range(0, longest, width):
            if begin:
                between(False)
            logits = self._forward(ids[:, begin : begin + width], mask[:, : begin + width], padded, cache)
        self._cache = cache
        return mask, logits

    def _forward(self, ids: Tensor, mask: Tensor, padded: bool, cache: DynamicCache | None) -> Tensor:
        optional = {
            "position_ids": (mask.cumsum(1)[:, -ids.shape[1] :] - 1).clamp(min=0),
            "past_key_values": cache,
            "cache_params": cache,  # its name in state-space models
            "logits_to_keep": 1,
        }
        output = self._module(
            input_ids=ids,
            attention_mask=mask if padded else None,
            use_cache=cache is not None,
            **{name: value for name, value in optional.items() if name in self._arguments},
        )
        return output.logits[:, -1]


def float32_logits(head: torch.nn.Linear, hidden: Tensor) -> Tensor:
    """Run an output layer in bf16 with a float32 result, as vLLM does with `head_dtype` and the learner always."""
    # Without a float32 copy of the weight. torch refuses that for bfloat16 before NVIDIA's compute capability 8.0.
    if hidden.is_cuda and torch.cuda.is_bf16_supported(including_emulation=False):
        logits = torch.mm(hidden.flatten(0, -2), head.weight.t(), out_dtype=torch.float32).unflatten(
            0, hidden.shape[:-1]
        )
    else:
        logits = torch.nn.functional.linear(hidden.float(), head.weight.float())
    return logits if head.bias is None else logits + head.bias


def filtered_logprobs(logits: Tensor, sampling: Sampling) -> Tensor:
    """Return float32 log-probs [R, V] after temperature, top-k and top-p; -inf for what the filters exclude."""
    logprobs = torch.log_softmax(logits.float() / sampling.temperature, -1)
    if 0 < sampling.top_k < logprobs.shape[-1]:
        floor = logprobs.topk(sampling.top_k, -1).values[:, -1:]
        logprobs = torch.log_softmax(logprobs.masked_fill(logprobs < floor, float("-inf")), -1)
    if sampling.top_p < 1.0:
        ordered, order = logprobs.sort(-1, descending=True)
        before = ordered.exp().cumsum(-1) - ordered.exp()  # the most likely token has 0 before it: always kept
        excluded = torch.zeros_like(before, dtype=torch.bool).scatter(1, order, before >= sampling.top_p)
        logprobs = torch.log_softmax(logprobs.masked_fill(excluded, float("-inf")), -1)
    return logprobs

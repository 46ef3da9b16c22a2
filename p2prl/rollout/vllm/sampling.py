"""A vLLM logits processor that samples with given random numbers, so that a learner can verify the completions.

It runs in vLLM's worker process. It picks the token itself, sets that token's logit to its log-prob and masks all others.
vLLM can then sample only that token, and in the mode "processed_logits" returns its log-prob.

vLLM has two model runners, with an interface each: the newer one on GPUs, the older one on CPUs and for some models. One
applies the temperature before a logits processor, the other after it. So vLLM gets neither temperature nor filters, and both
are applied here.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor
from vllm.v1.worker.gpu.sample.logits_processor import (  # pyright: ignore[reportMissingImports]
    LogitsProcessor as NewLogitsProcessor,
)

from p2prl.groups.prompt_assignment import Numbers
from p2prl.models import inverse_cdf
from p2prl.records import Sampling
from p2prl.rollout.decoding.decoder import to_device
from p2prl.rollout.decoding.sampling import filtered_logprobs
from p2prl.rollout.vllm.internals import follow_rows, older_processor

MAX_ROWS = 64  # This many rows of logits are processed at once, which bounds the memory.
NAME = "p2prl"  # This is our key in `SamplingParams.extra_args`.


class SamplingSpec(msgspec.Struct, frozen=True):
    """One completion's random stream, sampling settings and prompt length, as sent to vLLM's worker."""

    numbers: Numbers
    sampling: Sampling
    num_prompt: int

    def params(self) -> dict[str, Any]:
        """Return the arguments of `SamplingParams` that replace vLLM's own sampling."""
        return {"temperature": 1.0, "extra_args": {NAME: msgspec.msgpack.encode(self)}}


class SamplingState(NamedTuple):
    numbers: list[float]  # Each token has one uniform random number.
    sampling: Sampling
    num_prompt: int
    token_ids: list[int]  # These are the tokens sampled so far. The newer runner gives none.


class VerifiableSampling(older_processor(), NewLogitsProcessor):
    def __init__(self, *_: object) -> None:
        self._states: dict[int, SamplingState] = {}  # The key is the row, or the newer runner's slot.

    def is_argmax_invariant(self) -> bool:
        return True  # vLLM then calls this processor only where tokens are sampled at random.

    def update_state(self, batch_update: Any) -> None:
        """Follow the older runner's rows."""
        follow_rows(self._states, batch_update, lambda params, _, sampled: _state_of(params, sampled))

    def add_request(self, req_idx: int, sampling_params: Any) -> bool:
        """Follow the newer runner's slots."""
        state = _state_of(sampling_params, [])
        self._states.pop(req_idx, None)
        if state is not None:
            self._states[req_idx] = state
        return state is not None

    def apply(self, logits: Tensor, ctx: Any = None) -> Tensor:
        """Sample the next token of each completion; `ctx`: the newer runner's batch."""
        if ctx is None:
            rows = ((row, state, len(state.token_ids)) for row, state in self._states.items())
        else:
            slots = enumerate(ctx.idx_mapping_np.tolist())
            row_states = ((row, self._states[slot]) for row, slot in slots if slot in self._states)
            rows = ((row, state, int(ctx.seq_lens_upper_bound_np[row]) - state.num_prompt) for row, state in row_states)
        sample_rows(logits, rows)
        return logits


def _state_of(params: Any, token_ids: list[int]) -> SamplingState | None:
    """Return None for a request of vLLM's own, as when it warms up."""
    if NAME not in (params.extra_args or {}):
        return None
    spec = msgspec.msgpack.decode(params.extra_args[NAME], type=SamplingSpec)
    numbers = inverse_cdf.uniform(spec.numbers.take(spec.sampling.max_new_tokens)).tolist()
    return SamplingState(numbers, spec.sampling, spec.num_prompt, token_ids)


def sample_rows(logits: Tensor, rows: Iterable[tuple[int, SamplingState, int]]) -> None:
    """Mask all but the sampled token of each row, in place. `rows` are (row index, state, tokens generated so far)."""
    by_sampling = defaultdict[Sampling, list[tuple[int, float]]](list)
    # `num_sampled` is negative during chunked prefill, when vLLM discards the sampled token.
    for row, state, num_sampled in rows:
        by_sampling[state.sampling].append((row, state.numbers[max(0, num_sampled)]))
    for sampling, entries in by_sampling.items():
        for first in range(0, len(entries), MAX_ROWS):
            row_indices, numbers = zip(*entries[first : first + MAX_ROWS], strict=True)
            picked = to_device(row_indices, logits.device)
            logprobs = filtered_logprobs(logits[picked], sampling)
            # A blocking copy would wait for the GPU, and keep vLLM from preparing its next step meanwhile.
            uniform = torch.tensor(numbers).to(logits.device, non_blocking=logits.is_cuda)
            tokens = inverse_cdf.sample(logprobs, uniform)
            token_logprobs = logprobs.gather(1, tokens)
            logits[picked] = logprobs.fill_(float("-inf")).scatter_(1, tokens, token_logprobs)

"""Generation with vLLM: many completions at once, in processes of its own (`AsyncLLM`, no HTTP server).

`admission` decides when a group begins. Weights change in mid-completion: generation is paused with its requests kept and
the cache cleared, the weights are read in place, then generation goes on and makes keys and values again from them.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Coroutine, Iterable, Mapping, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any, Self

import psutil
from blake3 import blake3

from p2prl.errors import EngineError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.images.processor import as_picture
from p2prl.models.stop_strings import StopStrings
from p2prl.planning.engine import MIN_PROMPT, STATE_COPIES, Plan
from p2prl.records import Completion, Sampling, Version
from p2prl.rollout.engine import MAX_VERSIONS, Drawn, Images, Stamps, check_request, make_completion, numbers_of_row
from p2prl.rollout.vllm.admission import CacheLayout, Slot, Slots, UsualLength
from p2prl.rollout.vllm.first_error import take_first_error
from p2prl.rollout.vllm.internals import has_queued_outputs
from p2prl.rollout.vllm.settings import Randomness, engine_args, sampling_params
from p2prl.rollout.vllm.weights import Folders
from p2prl.runtime.failure import is_device_error

MAX_COMPLETIONS = {"cpu": 64, "cuda": 512}  # This many completions may be in flight at once.
LOGITS_BYTES = 4 * 2**20  # One completion needs four float32 copies of the logits, for a vocabulary of 256k.
LOGITS_SHARE = 0.1  # Logits take at most this share of the free GPU memory.
MAX_PADDING = 128  # vLLM rounds the block of a recurrent state up by at most so many tokens.
KILL_S = 5.0  # A killed process is gone at once, unless it waits for the disk.
SEED_STRIDE = 0x9E3779B97F4A7C15  # The stride is odd, so that different numbers give different seeds modulo 2**63.


def max_sequences(plan: Plan) -> int:
    """Return how many completions may be in flight at once. On a GPU their logits must fit in what the plan leaves free."""
    max_num_seqs = MAX_COMPLETIONS[plan.device]
    while (
        plan.device == "cuda"
        and max_num_seqs > MAX_COMPLETIONS["cpu"]
        and max_num_seqs * LOGITS_BYTES > LOGITS_SHARE * plan.free_bytes
    ):
        max_num_seqs //= 2
    # With recurrent layers, vLLM refuses more sequences than it has blocks, and a block may hold all of a sequence's states.
    while plan.state_tokens and max_num_seqs * (plan.state_tokens // STATE_COPIES + MAX_PADDING) > plan.batch_tokens:
        max_num_seqs //= 2
    return max_num_seqs


class VllmEngine:
    """`version` changes only in `load`, which may run beside any number of `generate`s.

    `verifiable`: tokens are sampled with reproducible random streams (`Numbers`). If a request has none, they are derived
    from its seed.
    """

    def __init__(
        self,
        llm: Any,
        name: str,
        vocab_size: int,
        stop_ids: Sequence[int],
        stops: StopStrings,
        slots: Slots,
        weights: Folders,
        verifiable: bool,
        layout: CacheLayout,
    ) -> None:
        self._llm = llm
        self.name = name
        self.vocab_size = vocab_size
        self._stop_ids = list(stop_ids)
        self._stops = stops
        self._slots = slots
        self._weights = weights
        self._verifiable = verifiable
        self.context: int = llm.vllm_config.model_config.max_model_len
        self._layout = layout
        self._usual_length = UsualLength()
        self._versions_by_request: dict[int, list[Version]] = {}
        self._loading = asyncio.Lock()
        self._ended = asyncio.Event()
        self._asleep: contextlib.AsyncExitStack | None = None  # This keeps `_slots` paused during sleep.
        self._num_requests = 0
        self.version: Version | None = None
        self.num_tokens = 0  # This count of sampled tokens rises while vLLM is at work.

    @classmethod
    def start(
        cls,
        plan: Plan,
        group_size: int,
        stop_ids: Sequence[int],
        stops: StopStrings,
        weights: Folders,
        sleeps: bool,
        verifiable: bool,
    ) -> Self:
        """Start vLLM's processes, which blocks. Needs a running event loop, and `set_environment` before."""
        if plan.device == "cpu" and weights.processor and weights.processor.family.looks_ahead:
            raise EngineError(
                "vLLM on a CPU lacks the attention of this model's images; set rollout.engine = transformers"
            )
        from vllm import __version__ as vllm_version  # pyright: ignore[reportMissingImports, reportAttributeAccessIssue]
        from vllm.v1.engine.async_llm import AsyncLLM  # pyright: ignore[reportMissingImports]

        max_num_seqs = max(max_sequences(plan), group_size)  # A group is handed over together.
        args = engine_args(plan, max_num_seqs, weights, sleeps, verifiable)
        try:
            llm = AsyncLLM.from_engine_args(args)
        except (RuntimeError, ValueError) as error:
            raise start_failure(error, take_first_error()) from None
        cache = llm.vllm_config.cache_config
        num_positions = ((cache.num_gpu_blocks or 1) - 1) * cache.block_size  # One block is vLLM's own.
        name = f"vllm {vllm_version} {plan.device} {plan.dtype}"
        slots = Slots(num_positions, max_num_seqs)
        model = llm.model_config
        is_plain = not (model.is_hybrid or model.is_attention_free or model.get_sliding_window())
        layout = CacheLayout(cache.block_size, plan.state_tokens, is_plain and cache.enable_prefix_caching)
        return cls(llm, name, model.get_vocab_size(), stop_ids, stops, slots, weights, verifiable, layout)

    def stop(self) -> None:
        """Kill vLLM's processes, since a clean end would take seconds and save nothing."""
        killed = []
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                # Spare multiprocessing's tracker, which clears up after vLLM's processes.
                if process.name().startswith("VLLM"):
                    process.kill()
                    killed.append(process)
        psutil.wait_procs(killed, timeout=KILL_S)
        self._llm.shutdown(timeout=0)

    def max_completions(self, max_new_tokens: int) -> int:
        """Return how many completions of short prompts are in flight at once, at the lengths that occur now."""
        length = self._usual_length.of(max_new_tokens) + MIN_PROMPT + self._layout.state_tokens
        return max(1, min(self._slots.num_completions, self._slots.num_positions // length))

    async def load(self, weights: Path, version: Version) -> None:
        """Switch to other weights. Raises EngineError and keeps the old ones when it can't."""
        async with self._loading:
            # This prepares the folder that vLLM reads.
            folder = await asyncio.to_thread(self._weights, weights, version)
            if self._asleep is not None:
                await self._llm.wake_up(["weights"])
                await self._weights.put(self._llm, folder)
                self.version = version
                await self._llm.wake_up(["kv_cache"])  # This also resumes generation.
                await self._asleep.aclose()
                self._asleep = None
                return
            await self._wait_below_version_limit()
            async with self._slots.pause():
                await self._llm.pause_generation(mode="keep", clear_cache=True)
                await self._weights.put(self._llm, folder)
                await self._drain_outputs()
                self.version = version
                await self._llm.resume_generation()

    async def sleep(self) -> None:
        """Free the GPU's memory until the next `load`. Completions in flight are kept."""
        async with self._loading:
            if self._asleep is not None:
                return
            await self._wait_below_version_limit()
            async with contextlib.AsyncExitStack() as stack:
                await stack.enter_async_context(self._slots.pause())
                await self._llm.sleep(level=2, mode="keep")  # vLLM discards its weights, and reloads them on waking.
                await self._drain_outputs()
                self._asleep = stack.pop_all()

    @property
    def is_asleep(self) -> bool:
        return self._asleep is not None

    async def _wait_below_version_limit(self) -> None:
        """Wait for the requests that have already used `MAX_VERSIONS` versions to finish."""
        while any(len(versions) >= MAX_VERSIONS for versions in self._versions_by_request.values()):
            self._ended.clear()
            await self._ended.wait()

    async def _drain_outputs(self) -> None:
        """Wait until all tokens sampled before the pause are consumed, since they get the version that is current then."""
        before = -1
        while before != self.num_tokens or has_queued_outputs(self._llm):
            before = self.num_tokens
            for _ in range(10):  # Let outputs travel from vLLM's queue through its collector to `_complete`.
                await asyncio.sleep(0)

    async def generate(
        self,
        version: Version,
        prompts: Sequence[Sequence[int]],
        num_completions: int,
        sampling: Sampling,
        seed: int,
        numbers: Sequence[Numbers] = (),
        images: Sequence[Images] = (),
    ) -> Drawn:
        """Complete prompts that were chosen for `version`, as `engine.Engine.generate` does."""
        check_request(prompts, num_completions, sampling, self._stops.strings)
        for prompt in prompts:
            self._check_room(len(prompt), num_completions, sampling)
        if self._verifiable and not numbers:
            numbers = [Numbers(blake3(b"%d %d" % (seed, row)).digest()) for row in range(len(prompts))]
        self._num_requests += 1
        request_id = self._num_requests
        versions = [version]
        self._versions_by_request[request_id] = versions
        try:
            rows = range(len(prompts) * num_completions)
            row_randomness = [
                numbers_of_row(numbers, row, num_completions) if numbers else completion_seed(seed, row) for row in rows
            ]
            groups = (
                self._group(
                    f"{request_id}-{row}",
                    versions,
                    prompt,
                    self._image_inputs(prompt, images[row] if images else ()),
                    sampling,
                    row_randomness[row * num_completions :][:num_completions],
                )
                for row, prompt in enumerate(prompts)
            )
            return Drawn(await _gather(groups), tuple(versions))
        finally:
            del self._versions_by_request[request_id]
            self._ended.set()

    def _image_inputs(self, prompt: Sequence[int], images: Images) -> dict[str, Any]:
        """vLLM expands the placeholder of each image itself, and would expand those that it finds expanded again."""
        if not images:
            return {}
        assert self._weights.processor is not None, "only a recipe with images has some"
        return {
            "prompt_token_ids": self._weights.processor.collapse(prompt, images),
            "multi_modal_data": {"image": [*map(as_picture, images)]},
            "multi_modal_uuids": {"image": [image.hash.hex() for image in images]},
        }

    def _check_room(self, num_prompt: int, num_completions: int, sampling: Sampling) -> None:
        if num_prompt + sampling.max_new_tokens > self.context:
            raise EngineError(
                f"a prompt of {num_prompt} tokens and a completion of {sampling.max_new_tokens} are over the context of "
                f"{self.context} that memory gives here; run a recipe with shorter ones, or free memory and restart"
            )
        positions = self._layout.positions(num_prompt, num_completions, sampling.max_new_tokens)
        if positions > self._slots.num_positions or num_completions > self._slots.num_completions:
            raise EngineError(
                f"a group of {num_completions} completions needs {positions} tokens of cache, and there is room for "
                f"{self._slots.num_positions}; free memory and restart"
            )

    async def _group(
        self,
        name: str,
        versions: list[Version],
        prompt: Sequence[int],
        image_inputs: dict[str, Any],
        sampling: Sampling,
        row_randomness: Sequence[Randomness],
    ) -> list[Completion]:
        """Return the group's completions, or none where another version was loaded before there was room."""
        positions = self._layout.positions(
            len(prompt), len(row_randomness), self._usual_length.of(sampling.max_new_tokens)
        )
        async with self._slots.take(positions, len(row_randomness)) as slot:
            if self.version != versions[0]:
                return []
            completions = (
                self._complete(f"{name}-{number}", versions, prompt, image_inputs, sampling, randomness, slot)
                for number, randomness in enumerate(row_randomness)
            )
            group = await _gather(completions)
            self._usual_length.add([len(completion.token_ids) for completion in group], sampling.max_new_tokens)
            return group

    async def _complete(
        self,
        name: str,
        versions: list[Version],
        prompt: Sequence[int],
        image_inputs: dict[str, Any],
        sampling: Sampling,
        randomness: Randomness,
        slot: Slot,
    ) -> Completion:
        from vllm.v1.engine.exceptions import EngineDeadError, EngineGenerateError  # pyright: ignore[reportMissingImports]

        stamps = Stamps(versions)
        token_ids = list[int]()
        logprobs = list[float]()
        reason = None
        hit_stop_string = False
        try:
            async with aclosing(self.parts(name, prompt, sampling, randomness, image_inputs)) as parts:
                async for part in parts:
                    assert self.version is not None
                    if part.token_ids and not token_ids:
                        slot.started()
                    before = len(token_ids)
                    reason = part.finish_reason
                    hit_stop_string = self._append_tokens(part, token_ids, logprobs)
                    stamps.add(self.version, len(token_ids) - before)
                    self.num_tokens += len(token_ids) - before
                    if hit_stop_string:
                        break
        except EngineDeadError as error:
            reason = f"{take_first_error()} {str(error)[:300]}".strip()
            raise EngineDead(f"vLLM's processes ended: {reason}; what they said is in logs/children.log") from None
        except (EngineGenerateError, ValueError) as error:
            raise EngineError(f"vLLM can't complete a prompt of {len(prompt)} tokens: {str(error)[:300]}") from error
        if not hit_stop_string and reason not in ("stop", "length"):
            raise EngineError(f"vLLM ended a completion with {reason!r}; what it said is in logs/children.log")
        return make_completion(token_ids, logprobs, stamps, hit_stop_string or token_ids[-1] in self._stop_ids)

    def _append_tokens(self, part: Any, token_ids: list[int], logprobs: list[float]) -> bool:
        """Append new tokens; returns whether a stop string ends the completion here, whatever vLLM sampled beyond it."""
        for token, values in zip(part.token_ids, part.logprobs, strict=True):
            token_ids.append(token)
            logprobs.append(values[token].logprob)
            if token not in self._stop_ids and self._stops.complete(token_ids):
                return True
        return False

    async def parts(
        self,
        name: str,
        prompt: Sequence[int],
        sampling: Sampling,
        randomness: Randomness,
        image_inputs: Mapping[str, Any] = {},
    ) -> AsyncGenerator[Any]:
        """Yield one completion's tokens as vLLM samples them; closing the generator ends the completion in vLLM too."""
        request = {"prompt_token_ids": list(prompt), **image_inputs}
        params = sampling_params(sampling, randomness, len(prompt), self._stop_ids)
        sampled = self._llm.generate(request, params, request_id=name)
        async with aclosing(sampled) as outputs:
            async for output in outputs:
                if image_inputs and list(output.prompt_token_ids) != list(prompt):
                    raise EngineError(
                        "vLLM gives an image other tokens than the trainer; set rollout.engine = transformers"
                    )
                yield output.outputs[0]


def completion_seed(seed: int, number: int) -> int:
    """Return the seed of a prompt's completion `number`."""
    return (seed + number) * SEED_STRIDE % 2**63


def start_failure(error: Exception, cause: str) -> EngineError:
    """`cause`: what vLLM's own processes logged, if anything. It decides whether a later start may find more memory."""
    # A full card makes its libraries fail in many ways, so after those vLLM's own words stay, which count as a shortage.
    is_open = not cause or is_device_error(RuntimeError(cause))
    reason = f"{cause} {str(error)[:300]}".strip() if is_open else cause
    return EngineError(
        f"vLLM does not start with this model: {reason}; what it said is in logs/children.log. "
        "Set rollout.engine to auto or transformers"
    )


class EngineDead(EngineError):
    """vLLM's processes are gone: restart the engine process."""


async def _gather[T](work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Return results in order; the first failure cancels the rest and is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in work]
    except BaseExceptionGroup as failures:
        failure: BaseException = failures
        while isinstance(failure, BaseExceptionGroup):
            failure = failure.exceptions[0]
        raise failure from None
    return [task.result() for task in tasks]

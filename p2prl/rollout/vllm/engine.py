"""Generation with vLLM: many completions at once, in processes of its own (`AsyncLLM`, no HTTP server).

`admission` decides when a group begins. Weights change in mid-completion: generation is paused with its requests kept, the
weights are read in place, and generation goes on. vLLM reports which version sampled each token.

Running completions keep the keys and values of the older weights, since making them again would cost more than a step's
gradient. Their log-probs are those that they were sampled from, which is all that training needs. An audit computes a token's
distribution from one version alone, so with verifiable sampling the cache is made again. New requests never see an old cache.
"""

import asyncio
import contextlib
from collections.abc import Coroutine, Iterable, Iterator, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any, NamedTuple, Self

import msgspec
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


class _Sampled(NamedTuple):
    """A completion before its request has ended. Each span is a version, and how many tokens it sampled."""

    token_ids: list[int]
    logprobs: list[float]
    spans: list[tuple[Version, int]]
    has_ended: bool

    def stamped(self, versions: list[Version]) -> Completion:
        stamps = Stamps(versions)
        for span in self.spans:
            stamps.add(*span)
        return make_completion(self.token_ids, self.logprobs, stamps, self.has_ended)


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
        self._versions_by_request: dict[int, list[Version]] = {}  # These were loaded while the request ran.
        self._num_loads = 0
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
        # With sliding windows, the layers form groups that each take blocks of their own.
        num_positions = min(num_positions, plan.batch_tokens or num_positions)
        name = f"vllm {vllm_version} {plan.device} {plan.dtype}"
        slots = Slots(num_positions, max_num_seqs)
        model = llm.model_config
        is_plain = not (model.is_hybrid or model.is_attention_free or model.get_sliding_window())
        layout = CacheLayout(cache.block_size, plan.state_tokens, is_plain and cache.enable_prefix_caching)
        return cls(llm, name, model.get_vocab_size(), stop_ids, stops, slots, weights, verifiable, layout)

    async def prepare(self) -> None:
        """Call this once, before the first `load`."""
        await self._weights.prepare(self._llm)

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
                await self._put(folder, version)
                await self._llm.wake_up(["kv_cache"])  # This also resumes generation.
                await self._asleep.aclose()
                self._asleep = None
                return
            await self._wait_below_version_limit()
            async with self._slots.pause():
                await self._llm.pause_generation(mode="keep", clear_cache=self._verifiable)
                await self._put(folder, version)
                await self._llm.resume_generation()

    async def _put(self, folder: Path, version: Version) -> None:
        await self._weights.put(self._llm, folder)
        await self._llm.update_weight_version(msgspec.json.encode(version).decode())
        self.version = version
        self._num_loads += 1
        for versions in self._versions_by_request.values():
            if version not in versions:
                versions.append(version)

    async def sleep(self) -> None:
        """Free the GPU's memory until the next `load`. Completions in flight are kept."""
        async with self._loading:
            if self._asleep is not None:
                return
            await self._wait_below_version_limit()
            async with contextlib.AsyncExitStack() as stack:
                await stack.enter_async_context(self._slots.pause())
                await self._llm.sleep(level=2, mode="keep")  # vLLM discards its weights, and reloads them on waking.
                self._asleep = stack.pop_all()

    @property
    def is_asleep(self) -> bool:
        return self._asleep is not None

    async def _wait_below_version_limit(self) -> None:
        """Wait for the requests that have already used `MAX_VERSIONS` versions to finish."""
        while any(len(versions) >= MAX_VERSIONS for versions in self._versions_by_request.values()):
            self._ended.clear()
            await self._ended.wait()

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
            groups = await _gather(
                self._group(
                    f"{request_id}-{row}",
                    version,
                    prompt,
                    images[row] if images else (),
                    sampling,
                    row_randomness[row * num_completions :][:num_completions],
                )
                for row, prompt in enumerate(prompts)
            )
            sampling_versions = {version, *(span[0] for group in groups for each in group for span in each.spans)}
            used = [each for each in versions if each in sampling_versions]
            return Drawn([[each.stamped(used) for each in group] for group in groups], tuple(used))
        finally:
            del self._versions_by_request[request_id]
            self._ended.set()

    async def _render(self, prompt: Sequence[int], images: Images) -> dict[str, Any]:
        """Return vLLM's input for all completions of a prompt, so that its images are processed once."""
        request: dict[str, Any] = {"prompt_token_ids": list(prompt), "cache_salt": str(self._num_loads)}
        if images:
            assert self._weights.processor is not None, "only a recipe with images has some"
            request |= {  # vLLM expands each placeholder itself, and would expand those that it finds expanded again.
                "prompt_token_ids": self._weights.processor.collapse(prompt, images),
                "multi_modal_data": {"image": [*map(as_picture, images)]},
                "multi_modal_uuids": {"image": [image.hash.hex() for image in images]},
            }
        (rendered,) = await self._llm.renderer.render_cmpl_async([request])
        if list(rendered["prompt_token_ids"]) != list(prompt):
            raise EngineError("vLLM gives an image other tokens than the trainer; set rollout.engine = transformers")
        return rendered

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
        version: Version,
        prompt: Sequence[int],
        images: Images,
        sampling: Sampling,
        row_randomness: Sequence[Randomness],
    ) -> list[_Sampled]:
        """Return the group's completions, or none where another version was loaded before there was room."""
        positions = self._layout.positions(
            len(prompt), len(row_randomness), self._usual_length.of(sampling.max_new_tokens)
        )
        async with self._slots.take(positions, len(row_randomness)) as slot:
            if self.version != version:
                return []
            with _as_engine_errors(len(prompt)):
                request = await self._render(prompt, images)
                group = await _gather(
                    self._complete(f"{name}-{number}", request, sampling, randomness, slot)
                    for number, randomness in enumerate(row_randomness)
                )
            self._usual_length.add([len(completion.token_ids) for completion in group], sampling.max_new_tokens)
            return group

    async def _complete(
        self, name: str, request: dict[str, Any], sampling: Sampling, randomness: Randomness, slot: Slot
    ) -> _Sampled:
        params = sampling_params(sampling, randomness, len(request["prompt_token_ids"]), self._stop_ids)
        token_ids = list[int]()
        logprobs = list[float]()
        hit_stop_string = False
        part: Any = None
        # Closing the generator ends the completion in vLLM too.
        async with aclosing(self._llm.generate(request, params, request_id=name)) as outputs:
            async for output in outputs:
                part = output.outputs[0]
                if part.token_ids and not token_ids:
                    slot.started()
                self.num_tokens += len(part.token_ids)
                if not hit_stop_string and (hit_stop_string := self._append_tokens(part, token_ids, logprobs)):
                    await self._llm.abort(name)  # A last output follows, with the versions.
        if not hit_stop_string and part.finish_reason not in ("stop", "length"):
            raise EngineError(
                f"vLLM ended a completion with {part.finish_reason!r}; what it said is in logs/children.log"
            )
        spans = [
            (msgspec.json.decode(span.version, type=Version), min(span.end, len(token_ids)) - span.start)
            for span in part.weight_versions
            if span.start < len(token_ids)
        ]
        return _Sampled(token_ids, logprobs, spans, hit_stop_string or token_ids[-1] in self._stop_ids)

    def _append_tokens(self, part: Any, token_ids: list[int], logprobs: list[float]) -> bool:
        """Append new tokens; returns whether a stop string ends the completion here, whatever vLLM sampled beyond it."""
        for token, values in zip(part.token_ids, part.logprobs, strict=True):
            token_ids.append(token)
            logprobs.append(values[token].logprob)
            if self._stops.strings and token not in self._stop_ids and self._stops.complete(token_ids):
                return True
        return False


@contextlib.contextmanager
def _as_engine_errors(num_prompt: int) -> Iterator[None]:
    """A request that vLLM refuses fails alone."""
    from vllm.exceptions import VLLMClientError  # pyright: ignore[reportMissingImports]
    from vllm.v1.engine.exceptions import EngineDeadError, EngineGenerateError  # pyright: ignore[reportMissingImports]

    try:
        yield
    except EngineDeadError as error:
        reason = f"{take_first_error()} {str(error)[:300]}".strip()
        raise EngineDead(f"vLLM's processes ended: {reason}; what they said is in logs/children.log") from None
    except (EngineGenerateError, VLLMClientError, ValueError) as error:
        raise EngineError(f"vLLM can't complete a prompt of {num_prompt} tokens: {str(error)[:300]}") from error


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

"""Settings of vLLM: its environment, and the arguments of its engine and of requests."""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2prl.groups.prompt_assignment import Numbers
from p2prl.planning.engine import Plan
from p2prl.records import Sampling
from p2prl.rollout.vllm.weights import Folders

ONE_PROCESS = "p2prl.rollout.vllm.executor.OneProcess"
LOGITS_PROCESSOR = "p2prl.rollout.vllm.sampling:VerifiableSampling"
STREAM_TOKENS = 64  # vLLM reports a completion's first token at once, and then this many at a time.
KEPT_COMPILED = 6  # This many compiled models stay in vLLM's cache.
Randomness = int | Numbers  # An int seeds vLLM's own sampler, and `Numbers` are for verifiable sampling.


def set_environment(threads: int, cache: Path, device: str) -> None:
    """Call before vllm is imported: loopback only, no telemetry, files in our cache, our number of threads."""
    # Even with enforce_eager, vLLM compiles a function at the first token, which takes minutes on a busy CPU.
    if device == "cpu":
        os.environ["TORCH_COMPILE_DISABLE"] = "1"
    os.environ.update(
        VLLM_HOST_IP="127.0.0.1",
        VLLM_NO_USAGE_STATS="1",
        DO_NOT_TRACK="1",
        VLLM_LOGGING_LEVEL=os.environ.get("VLLM_LOGGING_LEVEL", "WARNING"),
        VLLM_WORKER_MULTIPROC_METHOD="spawn",
        VLLM_CPU_OMP_THREADS_BIND="nobind",
        VLLM_RELOAD_MODE="auto" if reloads_in_place(device) else "layerwise",
        VLLM_WSL2_ENABLE_PIN_MEMORY="1",
        VLLM_CACHE_ROOT=str(cache / ".vllm"),
        VLLM_CONFIG_ROOT=str(cache / ".vllm"),
        HF_HUB_OFFLINE="1",
        OMP_NUM_THREADS=str(threads),
    )


def reloads_in_place(device: str) -> bool:
    """The layers of CPUs repack their weights. vLLM then makes a second copy of each layer, and loses tied weights."""
    return device != "cpu"


def prune_compiled(cache: Path) -> None:
    """Remove all but the newest of vLLM's compiled models, which it keeps for ever."""
    compiled = cache / ".vllm" / "torch_compile_cache"
    ahead_of_time = compiled / "torch_aot_compile"
    for parent in (compiled, ahead_of_time):
        folders = sorted((path for path in parent.glob("*/") if path != ahead_of_time), key=os.path.getmtime)
        for folder in folders[:-KEPT_COMPILED]:
            shutil.rmtree(folder, ignore_errors=True)


def engine_args(plan: Plan, max_num_seqs: int, weights: Folders, sleeps: bool, verifiable: bool) -> Any:
    """Return vLLM's `AsyncEngineArgs`.

    `sleeps`: the engine will free the GPU for the trainer's steps. `verifiable`: sample with our logits processor.
    """
    from vllm.engine.arg_utils import AsyncEngineArgs  # pyright: ignore[reportMissingImports]

    return AsyncEngineArgs(
        model=str(weights.first()),  # vLLM starts from the base model's folder.
        dtype=plan.dtype,  # pyright: ignore[reportArgumentType]
        enforce_eager=plan.device == "cpu",
        distributed_executor_backend=ONE_PROCESS if plan.num_gpus == 1 else None,
        # Chunked prefill samples and discards a token after a partial prompt. Rewinding the generator for that crashes vLLM
        # on a CPU ("CPU Generator does not use offset").
        enable_chunked_prefill=False if plan.device == "cpu" else None,
        max_model_len=plan.context,
        max_num_seqs=max_num_seqs,
        tensor_parallel_size=plan.num_gpus,
        kv_cache_memory_bytes=plan.cache_bytes,
        # By default, vLLM wants 92 % of the memory to be free.
        **({"gpu_memory_utilization": plan.device_share} if plan.device_share else {}),
        logprobs_mode="processed_logits" if verifiable else "processed_logprobs",
        logits_processors=[LOGITS_PROCESSOR] if verifiable else None,
        generation_config="vllm",  # A model folder's defaults are not the recipe's.
        enable_sleep_mode=sleeps and plan.device == "cuda",
        disable_log_stats=True,
        **weights.loader_args(),
    )


def sampling_params(sampling: Sampling, randomness: Randomness, num_prompt: int, stop_ids: Sequence[int]) -> Any:
    """Return the arguments of one completion to a prompt of `num_prompt` tokens."""
    from vllm import SamplingParams  # pyright: ignore[reportMissingImports, reportAttributeAccessIssue]
    from vllm.sampling_params import RequestOutputKind  # pyright: ignore[reportMissingImports]

    if isinstance(randomness, Numbers):
        from p2prl.rollout.vllm.sampling import SamplingSpec

        options = SamplingSpec(randomness, sampling, num_prompt).params()
    else:
        filters = {"top_p": sampling.top_p, "top_k": sampling.top_k}
        options = {"temperature": sampling.temperature, "seed": randomness, **filters}
    return SamplingParams(
        max_tokens=sampling.max_new_tokens,
        stop_token_ids=list(stop_ids),
        logprobs=0,  # Return only the sampled token's log-prob.
        detokenize=False,
        output_kind=RequestOutputKind.DELTA,
        stream_interval=1 if sampling.stop else STREAM_TOKENS,  # We look for stop strings ourselves.
        **options,
    )

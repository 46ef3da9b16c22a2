"""What a node is measured against: TRL with vLLM in its process, bare vLLM, and transformers' continuous batching."""

import os
import socket
import tempfile
import time
from functools import partialmethod
from statistics import fmean
from typing import Any

import torch

from benchmarks.gpu.arm import Arm, Figures
from benchmarks.gpu.workload import ALPHA, END, GROUP_SIZE, LEARNING_RATE, PAD, RANK, REWARD, Workload

TRL_STEPS = 3  # The first one is not counted.
START_S = 60.0
BARE_BATCHES = 12  # So many steps' prompts keep an engine full for most of the time.


def _cache_bytes(work: Workload, num_groups: int) -> int:
    """Return the size of a cache for so many groups of full length."""
    num_tokens = num_groups * GROUP_SIZE * (work.prompt_tokens + work.max_tokens)
    return num_tokens * 4 * work.layers * work.kv_heads * work.head_dim


def trl(arm: Arm) -> Figures:
    """Time `GRPOTrainer`, without checkpointing. The options are numbers of completions in a micro-batch, 8 by default.

    One process times them all, and the fastest counts. A size for which memory runs out is left out.
    """
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import TrainerCallback
    from trl import GRPOConfig, GRPOTrainer

    work = arm.workload
    has_gpu = torch.cuda.is_available()
    num_completions = work.num_groups * GROUP_SIZE
    sizes = [int(option) for option in arm.options] or [8]
    if has_gpu and arm.memory_share:  # vLLM's own measurement of the memory would count the other arms.
        import vllm

        vllm.LLM.__init__ = partialmethod(vllm.LLM.__init__, kv_cache_memory_bytes=_cache_bytes(work, work.num_groups))
    with socket.create_server(("127.0.0.1", 0)) as free:
        os.environ |= {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(free.getsockname()[1]),
            "VLLM_HOST_IP": "127.0.0.1",
        }
    steps: list[dict[str, float]] = []
    generating: list[float] = []

    class Clock(TrainerCallback):
        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
            if "reward" in logs:
                steps.append({"at": time.monotonic(), "length": logs["completions/mean_length"]})

    class Timed(GRPOTrainer):
        def _generate(self, *args: Any, **kwargs: Any) -> Any:
            began = time.monotonic()
            result = super()._generate(*args, **kwargs)
            generating.append(time.monotonic() - began)
            return result

    reward: dict[str, Any] = {}
    exec(REWARD, reward)
    config = GRPOConfig(
        output_dir=tempfile.mkdtemp(dir=arm.folder), max_steps=TRL_STEPS, num_generations=GROUP_SIZE,
        max_completion_length=work.max_tokens, per_device_train_batch_size=sizes[0],
        gradient_accumulation_steps=num_completions // sizes[0], learning_rate=LEARNING_RATE, gradient_checkpointing=False,
        bf16=has_gpu, use_cpu=not has_gpu, model_init_kwargs={"dtype": "bfloat16" if has_gpu else "float32"},
        use_vllm=has_gpu, vllm_max_model_length=2048, vllm_gpu_memory_utilization=0.1 if arm.memory_share else 0.3,
        logging_steps=1, save_strategy="no", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    began = time.monotonic()
    trainer = Timed(
        model=str(arm.model),
        reward_funcs=reward["coin"],
        args=config,
        train_dataset=Dataset.from_dict({"prompt": work.texts()}),
        peft_config=LoraConfig(r=RANK, lora_alpha=ALPHA, target_modules="all-linear", task_type="CAUSAL_LM"),
        callbacks=[Clock()],
    )
    start_s = time.monotonic() - began
    by_size = {}
    with arm.turn():
        for size in sizes:
            config.per_device_train_batch_size = trainer._train_batch_size = size
            config.gradient_accumulation_steps = config.steps_per_generation = num_completions // size
            trainer._step, trainer._buffered_inputs, trainer._last_loaded_step = 0, None, -1
            steps.clear()
            generating.clear()
            try:
                trainer.train()
            except torch.OutOfMemoryError:
                continue
            assert len(generating) == len(steps) == TRL_STEPS, "each step has one batch"
            step_s = (steps[-1]["at"] - steps[0]["at"]) / (TRL_STEPS - 1)
            mean_length = fmean(step["length"] for step in steps[1:])
            by_size[size] = {
                "tokens_s": num_completions * mean_length / step_s,
                "step_s": step_s,
                "generate_s": fmean(generating[1:]),
                "train_s": step_s - fmean(generating[1:]),
                "mean_length": mean_length,
                "micro_batch": size,
            }
        torch.cuda.empty_cache()
    if not by_size:
        raise MemoryError("no size of micro-batches fits this card")
    best = max(by_size.values(), key=lambda figures: figures["tokens_s"])
    return best | {"start_s": start_s} | {f"at {size}": each for size, each in by_size.items() if each is not best}


def bare_vllm(arm: Arm) -> Figures:
    """Time vLLM's own interface on many prompts at once, with log-probs and without text, as training needs it."""
    os.environ["VLLM_HOST_IP"] = "127.0.0.1"
    from vllm import LLM, SamplingParams

    work = arm.workload
    model = str(arm.model)
    os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "spawn"
    memory = (
        {"gpu_memory_utilization": 0.1, "kv_cache_memory_bytes": _cache_bytes(work, 32)} if arm.memory_share else {}
    )
    began = time.monotonic()
    llm = LLM(model, max_model_len=2048, max_num_seqs=512, **memory)
    sampling = SamplingParams(n=GROUP_SIZE, max_tokens=work.max_tokens, logprobs=0, detokenize=False)
    prompts = [{"prompt_token_ids": prompt} for prompt in work.prompts()]
    llm.generate(prompts[-2:], SamplingParams(n=GROUP_SIZE, max_tokens=8, logprobs=0, detokenize=False), use_tqdm=False)
    start_s = time.monotonic() - began

    def generate(first: int, num_batches: int) -> tuple[int, float]:
        began = time.monotonic()
        groups = llm.generate(prompts[first:][: num_batches * work.num_groups], sampling, use_tqdm=False)
        return sum(len(each.token_ids) for group in groups for each in group.outputs), time.monotonic() - began

    with arm.turn():  # Both runs fill and drain the engine once, so their difference is the work of a full one.
        few, few_s = generate(0, BARE_BATCHES // 2)
        many, many_s = generate(len(prompts) // 2, 3 * BARE_BATCHES // 2)
    return {"tokens_s": (many - few) / (many_s - few_s), "with_drain_tokens_s": many / many_s, "start_s": start_s}


def transformers_batching(arm: Arm) -> Figures:
    """Time transformers' continuous batching, with the attention that needs no further package."""
    from transformers import AutoModelForCausalLM, ContinuousBatchingConfig, GenerationConfig

    work = arm.workload
    device = "cuda" if torch.cuda.is_available() else "cpu"
    module = AutoModelForCausalLM.from_pretrained(arm.model, dtype=torch.bfloat16).to(device)
    sampling = GenerationConfig(
        do_sample=True, top_k=0, eos_token_id=END, pad_token_id=PAD, max_new_tokens=work.max_tokens
    )
    num_prompts = BARE_BATCHES * work.num_groups
    batching = ContinuousBatchingConfig(
        return_logprobs=True, max_requests_per_batch=512, max_memory_percent=arm.memory_share or 0.5
    )
    prompts = [prompt for prompt in work.prompts()[:num_prompts] for _ in range(GROUP_SIZE)]
    with arm.turn():
        manager = module.init_continuous_batching(generation_config=sampling, continuous_batching_config=batching)
        manager.start()
        manager.add_requests(prompts, max_new_tokens=work.max_tokens, streaming=True)
        lengths: dict[str, int] = {}
        manager.get_result(timeout=START_S)
        began = time.monotonic()
        while (took_s := time.monotonic() - began) < arm.seconds / 2:
            if output := manager.get_result(timeout=1.0):
                lengths[output.request_id] = len(output.generated_tokens)
        manager.stop(block=False)
    return {"tokens_s": sum(lengths.values()) / took_s}

"""Warm start of the built-in policy: supervised steps until its *sampled* reward reaches a target.

In: a task (index -> prompt, answer, reward), a seed, a target reward. Out: a module whose bf16 rounding, sampled at
temperature 1, has that reward.

The supervised loss says little about the sampled reward, which jumps; so the reward itself is measured, and after a
jump over the target training goes back to the last state below it, with half the learning rate. The same seed, number
of threads and torch version give the same file.
"""

import copy
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

import msgspec
import torch

from p2prl.errors import LearnerError
from p2prl.models.builtin import make_builtin
from p2prl.models.chat.char_tokenizer import END_ID, PAD_ID, CharTokenizer

if TYPE_CHECKING:
    from transformers import LlamaForCausalLM


class Task(Protocol):
    """A verifiable task with known answers; all prompts have the same number of characters."""

    def prompt(self, index: int) -> str: ...
    def answer(self, index: int) -> str: ...
    def reward(self, index: int, answer: str) -> tuple[float, str]: ...


class WarmStart(msgspec.Struct, frozen=True):
    """Hyperparameters. The reward is measured on `num_prompts` prompts from `measure_from` on.

    `label_smoothing` limits the policy's certainty, not its knowledge: with 0.08 on every token, an answer of 3.5 tokens
    is right with a probability of about .76 once the task is learnt. Reinforcement learning then improves it at once:
    .73 to .90 in 30 steps of 32 groups (two seeds), while a policy stopped early at .77 had .85 after 240.
    """

    seed: int = 0
    target: float = 0.75
    tolerance: float = 0.02
    num_prompts: int = 4096
    measure_from: int = 2**40
    label_smoothing: float = 0.08
    batch: int = 128
    lr: float = 1e-3
    max_steps: int = 6000
    measure_each: int = 10


def sampled_reward(model: LlamaForCausalLM, task: Task, first: int, num_prompts: int, seed: int) -> float:
    """Mean reward of one answer a prompt at temperature 1, prompts `first`, `first + 1`, ..."""
    tokenizer = CharTokenizer()
    generator = torch.Generator().manual_seed(seed)
    total = 0.0
    for begin in range(first, first + num_prompts, 1024):
        indices = range(begin, min(begin + 1024, first + num_prompts))
        ids = torch.tensor([tokenizer.encode_prompt(task.prompt(index)) for index in indices])  # [B, T]
        longest = max(len(task.answer(index)) for index in indices) + 1
        answers = _sample(model, ids, longest, generator)
        total += sum(task.reward(index, tokenizer.decode(row))[0] for index, row in zip(indices, answers, strict=True))
    return total / num_prompts


@torch.no_grad()
def _sample(model: LlamaForCausalLM, ids: torch.Tensor, longest: int, generator: torch.Generator) -> list[list[int]]:
    ended = torch.zeros(len(ids), dtype=torch.bool)
    start = ids.shape[1]
    for _ in range(longest):  # prompts are a few tokens long: without a cache it is as fast
        probabilities = model(input_ids=ids, use_cache=False).logits[:, -1].softmax(-1)
        drawn = torch.multinomial(probabilities, 1, generator=generator)[:, 0]
        drawn = torch.where(ended, PAD_ID, drawn)
        ids = torch.cat([ids, drawn[:, None]], 1)
        ended |= drawn == END_ID
    return ids[:, start:].tolist()


def rounded(model: LlamaForCausalLM) -> LlamaForCausalLM:
    """Return a copy with bf16-rounded weights that still computes in float32, as samplers do."""
    result = copy.deepcopy(model)
    with torch.no_grad():
        for parameter in result.parameters():
            parameter.copy_(parameter.bfloat16())
    return result


def _loss(model: LlamaForCausalLM, task: Task, indices: range, label_smoothing: float) -> torch.Tensor:
    tokenizer = CharTokenizer()
    prompts = [tokenizer.encode_prompt(task.prompt(index)) for index in indices]
    answers = [[*tokenizer.encode_prompt(task.answer(index)), END_ID] for index in indices]
    rows = [prompt + answer for prompt, answer in zip(prompts, answers, strict=True)]
    longest = max(map(len, rows))
    ids = torch.tensor([row + [PAD_ID] * (longest - len(row)) for row in rows])  # [B, T]
    start = len(prompts[0])
    targets = ids[:, start:]
    logits = model(input_ids=ids, use_cache=False).logits[:, start - 1 : -1]  # [B, T', V]
    return torch.nn.functional.cross_entropy(
        logits.flatten(0, 1), targets.flatten(), ignore_index=PAD_ID, label_smoothing=label_smoothing
    )


def make_warm_start(task: Task, plan: WarmStart, progress: Callable[[str], None]) -> LlamaForCausalLM:
    """Train until the measured reward is within `tolerance` of the target."""
    torch.manual_seed(plan.seed)
    model = make_builtin()
    optimiser = torch.optim.AdamW(model.parameters(), lr=plan.lr, betas=(0.9, 0.99), weight_decay=0.0)
    below = copy.deepcopy((model.state_dict(), optimiser.state_dict()))
    lr = plan.lr
    for step in range(1, plan.max_steps + 1):
        optimiser.param_groups[0]["lr"] = lr * min(1.0, step / 50)
        loss = _loss(model, task, range(step * plan.batch, (step + 1) * plan.batch), plan.label_smoothing)
        optimiser.zero_grad()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimiser.step()
        if step % plan.measure_each:
            continue
        candidate = rounded(model)
        num_prompts = min(512, plan.num_prompts)
        reward = sampled_reward(candidate, task, plan.measure_from, num_prompts, plan.seed)
        if abs(reward - plan.target) < 0.1:
            reward = sampled_reward(candidate, task, plan.measure_from, plan.num_prompts, plan.seed)
        progress(f"step {step}: loss {loss.item():.3f}, sampled reward {reward:.3f}")
        if abs(reward - plan.target) <= plan.tolerance:
            return candidate
        if reward > plan.target:
            model.load_state_dict(below[0])
            optimiser.load_state_dict(below[1])
            lr /= 2
        else:
            below = copy.deepcopy((model.state_dict(), optimiser.state_dict()))
    raise LearnerError(
        f"no warm start within {plan.tolerance} of {plan.target} in {plan.max_steps} steps; "
        "try another --seed or --target"
    )

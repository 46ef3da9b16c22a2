import pytest
import torch

from p2prl.trainer import shared_prompt
from p2prl.trainer.collate import micro_batches
from p2prl.trainer.model.policy import Policy

VOCABULARY = 16  # the built-in policy's alphabet is larger


@pytest.fixture
def policy(policy):
    policy.packs_sequences = False
    return policy


@pytest.fixture
def answers():
    """Three prompts of 40, 41 and 44 tokens with four answers each: ids [B, T], rows and positions of the answers."""
    source = torch.Generator().manual_seed(4)
    rows = []
    for length in (40, 41, 44):
        prompt = torch.randint(1, VOCABULARY, (length,), generator=source)
        for number in range(4):
            answer = torch.randint(1, VOCABULARY, (2 + number,), generator=source)
            rows.append((length, torch.cat([prompt, answer])))
    ids = torch.zeros(len(rows), max(len(row) for _, row in rows), dtype=torch.long)
    places = []
    for number, (length, row) in enumerate(rows):
        ids[number, : len(row)] = row
        places += [(number, position) for position in range(length, len(row))]
    row, position = torch.tensor(places).T
    return ids, row, position


def _loss_and_gradient(policy: Policy, answers) -> tuple[torch.Tensor, torch.Tensor]:
    ids, rows, positions = answers
    policy.zero_gradient()
    logits = policy.completion_states(ids, rows, positions) @ policy.head.layer.weight.float().t()
    logp = torch.log_softmax(logits, -1).gather(1, ids[rows, positions, None])
    (logp * torch.linspace(-1, 1, len(logp))[:, None]).sum().backward()
    return logits.detach(), torch.cat([value.flatten() for value in policy.take_gradient()])


def test_values_and_gradients_are_those_of_whole_rows(policy, answers) -> None:
    logits, gradient = _loss_and_gradient(policy, answers)
    policy.shares_prompts = False
    whole, expected = _loss_and_gradient(policy, answers)
    torch.testing.assert_close(logits, whole, rtol=1e-4, atol=1e-4)
    assert (gradient - expected).norm() < 1e-4 * expected.norm()
    assert expected.norm() > 0


def test_a_prompt_is_run_once(policy, answers) -> None:
    seen: list[int] = []
    policy.module.register_forward_pre_hook(
        lambda _, args, kwargs: seen.append(kwargs["input_ids"].numel()), with_kwargs=True
    )
    _loss_and_gradient(policy, answers)
    whole = answers[0].numel()
    assert sum(seen) < whole / 2
    seen.clear()
    policy.shares_prompts = False
    _loss_and_gradient(policy, answers)
    assert len(seen) == 1


def test_short_or_different_prompts_are_not_shared() -> None:
    assert shared_prompt.distinct_prompts(torch.ones(8, 20, dtype=torch.long), 5) is None
    different = torch.arange(8 * 40).reshape(8, 40)
    assert shared_prompt.distinct_prompts(different, 30) is None
    distinct, number = shared_prompt.distinct_prompts(torch.ones(8, 40, dtype=torch.long), 30) or pytest.fail("shared")
    assert (len(distinct), number.tolist()) == (1, [0] * 8)


def test_equal_answers_are_run_once(policy, answers) -> None:
    ids, row, position = answers
    seen: list[int] = []
    policy.module.register_forward_pre_hook(
        lambda _, args, kwargs: seen.append(len(kwargs["input_ids"])), with_kwargs=True
    )
    twice = torch.cat([ids, ids]), torch.cat([row, row + len(ids)]), torch.cat([position, position])
    states = policy.completion_states(*twice)
    assert max(seen) == len(ids)
    torch.testing.assert_close(states[: len(row)], states[len(row) :], rtol=0, atol=0)
    torch.testing.assert_close(states[: len(row)], policy.completion_states(*answers))


def test_small_passes_keep_the_answers_to_a_long_prompt_together() -> None:
    """Sorted by length, each of these passes would have four rows with four prompts."""
    group, length = [row // 8 for row in range(64)], [70 + row % 8 for row in range(64)]
    by_length = micro_batches(length, 310)
    passes = shared_prompt.cheaper_micro_batches(by_length, 310, group, [50] * 64, length)
    assert [sorted(rows) for rows in passes] == [list(range(first, first + 8)) for first in range(0, 64, 8)]
    assert shared_prompt.cheaper_micro_batches(by_length, 310, group, [17] * 64, length) == by_length

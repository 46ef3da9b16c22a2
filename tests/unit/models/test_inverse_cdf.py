"""Tokens follow from their numbers, with the right frequencies, and a look at them tells which number they came from."""

import torch
from hypothesis import given
from hypothesis import strategies as st

from p2prl.models.inverse_cdf import interval, sample, uniform

MOST = 1 - 2**-24


@given(st.lists(st.floats(0, 1), min_size=2, max_size=40), st.integers(0, 2**32 - 1), st.integers(0, 99))
def test_any_number_gives_a_token_that_can_be_drawn(chances: list[float], number: int, seed: int) -> None:
    logits = torch.tensor([*chances, 1.0]).log()[
        torch.randperm(len(chances) + 1, generator=torch.Generator().manual_seed(seed))
    ]
    logprobs = torch.log_softmax(logits, 0)[None]
    numbers = torch.stack([*uniform(number.to_bytes(4, "little")), torch.tensor(0.0), torch.tensor(MOST)])
    tokens = sample(logprobs.expand(3, -1), numbers)[:, 0]
    assert (logprobs[0, tokens].exp() > 0).all()
    low, high = interval(logprobs.expand(3, -1), tokens)
    assert (low - 1e-6 < numbers).all() and (numbers < high + 1e-6).all()


def test_frequencies_are_the_probabilities() -> None:
    logprobs = torch.tensor([0.5, 0.0, 0.2, 0.3, 0.0]).log()
    numbers = uniform(torch.arange(0, 2**32, 2**20, dtype=torch.int64).to(torch.uint32).numpy().tobytes())
    counts = torch.bincount(sample(logprobs.expand(len(numbers), -1), numbers)[:, 0], minlength=5)
    assert (counts / len(numbers) - logprobs.exp()).abs().max() < 1e-3


def test_the_interval_of_a_token_lies_between_those_of_its_neighbours() -> None:
    low, high = interval(torch.tensor([0.5, 0.2, 0.3]).log().expand(3, -1), torch.tensor([0, 1, 2]))
    torch.testing.assert_close(low, torch.tensor([0.0, 0.5, 0.7]))
    torch.testing.assert_close(high, torch.tensor([0.5, 0.7, 1.0]))

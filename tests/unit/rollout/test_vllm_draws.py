"""Dictated draws for vLLM's newer model runner, which needs a GPU: its own interface, without the runner.

tests/e2e/test_vllm.py has the older one, in vLLM itself.
"""

import runpy
import sys
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from p2prl.groups.prompt_assignment import Numbers
from p2prl.models import inverse_cdf
from p2prl.records import Sampling

pytestmark = [pytest.mark.slow, pytest.mark.needs("vllm")]
PLAIN, FILTERED = Sampling(1.0, 1.0, 0, 6), Sampling(0.7, 0.9, 5, 6)


def test_a_release_without_the_older_runner_takes_the_processor(monkeypatch) -> None:
    from vllm.v1.worker.gpu.sample.logits_processor import LogitsProcessor  # pyright: ignore[reportMissingImports]

    from p2prl.rollout.vllm import internals, sampling

    monkeypatch.setitem(sys.modules, internals.OLDER_RUNNER, None)
    processor = runpy.run_path(sampling.__file__)["VerifiableSampling"](None, None)
    assert isinstance(processor, LogitsProcessor)


def test_each_row_has_the_token_of_its_answers_next_number_and_its_logprob() -> None:
    from vllm.v1.worker.gpu.sample.logits_processor import (  # pyright: ignore[reportMissingImports]
        LogitsContext,
        LogitsProcessor,
    )

    from p2prl.rollout.decoding.sampling import filtered_logprobs
    from p2prl.rollout.vllm.sampling import SamplingSpec, VerifiableSampling

    draws = VerifiableSampling(None, None)
    assert isinstance(draws, LogitsProcessor)
    orders = {
        5: SamplingSpec(Numbers(bytes(32), 3, first=2), PLAIN, 4),
        2: SamplingSpec(Numbers(bytes(32), 1), FILTERED, 7),
    }
    for slot, order in orders.items():
        assert draws.add_request(slot, SimpleNamespace(**order.params()))
    assert not draws.add_request(0, SimpleNamespace(extra_args=None))  # vLLM's own, to warm up
    logits = torch.randn(3, 64, generator=torch.Generator().manual_seed(1))
    lengths = np.array([7 + 3, 9, 4])  # slot 2 has drawn three tokens, slot 5 none
    none = torch.empty(0)
    context = LogitsContext(none, none, np.array([2, 0, 5]), none, none, none, lengths)
    found = draws.apply(logits.clone(), context)
    assert torch.equal(found[1], logits[1])
    for row, slot, num_drawn in ((0, 2, 3), (2, 5, 0)):
        order = orders[slot]
        likely = filtered_logprobs(logits[row : row + 1], order.sampling)
        number = inverse_cdf.uniform(order.numbers.take(6))[num_drawn : num_drawn + 1]
        token = inverse_cdf.sample(likely, number).item()
        assert found[row].isfinite().nonzero().flatten().tolist() == [token]
        assert found[row, token] == likely[0, token]

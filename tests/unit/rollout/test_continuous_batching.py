"""Groups join a running batch, and neither that nor the cache's layout changes a completion."""

import numpy as np
import pytest
import torch

from p2prl.models.tensors import write_state
from p2prl.records import Sampling
from p2prl.rollout.decoding.batch import assign_slots
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import Shortcuts, TransformersEngine
from tests import factories
from tests.unit.trainer.test_packing import branching, model

pytestmark = pytest.mark.usefixtures("one_thread")
SAMPLING = Sampling(2.0, 1.0, 0, 45)


def engine_of(module, **options):
    engine = TransformersEngine(ModuleWeights(module), (1,), 0, **options)
    engine.version = factories.BASE
    return engine


@pytest.mark.parametrize("window", [None, 5])
def test_a_small_cache_is_refilled_and_gives_the_completions_of_padded_batches(monkeypatch, window):
    monkeypatch.setattr(torch.Tensor, "new_empty", lambda like, *shape: like.new_full(shape, float("nan")))
    results, steps = [], []
    for slots in (True, False):
        engine = engine_of(model(window), batch_tokens=800)
        engine._shortcuts = Shortcuts(slots=slots)
        steps.append([])
        groups = engine.generate(branching(0), 3, SAMPLING, 0, steps[-1].append).completions
        results.append([completion for group in groups for completion in group])
    assert len(results[0]) == 33 and len(steps[0]) < len(steps[1])
    for ours, padded in zip(*results, strict=True):
        assert ours.token_ids == padded.token_ids
        np.testing.assert_allclose(
            np.frombuffer(ours.logprobs, "<f4"), np.frombuffer(padded.logprobs, "<f4"), atol=1e-4
        )


def test_decoding_reads_from_the_device_once_a_token(monkeypatch):
    engine = engine_of(model())
    reads = []
    tolist = torch.Tensor.tolist
    monkeypatch.setattr(torch.Tensor, "tolist", lambda tensor: reads.append(1) or tolist(tensor))
    with torch.autograd.profiler.profile() as profile:
        groups = engine.generate([[2, 3], [2, 4, 5]], 4, Sampling(1.0, 0.9, 5, 4), 0).completions
    assert len(reads) == max(len(each.token_ids) for group in groups for each in group)
    assert not {event.name for event in profile.function_events} & {"aten::item", "aten::nonzero", "aten::_unique2"}


def test_only_forks_and_the_last_slots_move():
    assert assign_slots([(3, 7), (0, 5), (2, 6), (2, 6)]) == [(0, 5), (3, 7), (2, 6)]
    assert assign_slots([(0, 5), (0, 6), (1, 7)])[1] == (1, 7)


def test_a_bfloat16_output_layer_follows_new_weights(tmp_path):
    engine = engine_of(model().bfloat16())
    before = engine.generate([[2, 3]], 2, SAMPLING, 0).completions
    changed = model().bfloat16()
    changed.lm_head.weight.data.neg_()
    write_state(changed, tmp_path / "weights")
    engine.load(tmp_path / "weights", factories.version(1))
    after = engine.generate([[2, 3]], 2, SAMPLING, 0).completions
    assert before != after == engine_of(changed).generate([[2, 3]], 2, SAMPLING, 0).completions


def test_a_later_request_joins_the_batch_and_overtakes_a_longer_one(monkeypatch):
    monkeypatch.setattr(torch.Tensor, "new_empty", lambda like, *shape: like.new_full(shape, float("nan")))
    engine = engine_of(model())
    requests = {0: ([[2, 3]], 30), 1: ([[4] * 60], 1)}  # the second needs a longer cache
    engine.submit(0, *requests[0], SAMPLING, 0)
    ended = engine.step(lambda _: None)
    engine.submit(1, *requests[1], SAMPLING, 0)
    while len(ended) < 2:
        ended |= engine.step(lambda _: None)
    assert list(ended) == [1, 0]
    for id, request in requests.items():
        (alone,) = engine.generate(*request, SAMPLING, 0).completions
        assert [each.token_ids for each in ended[id].completions[0]] == [each.token_ids for each in alone]

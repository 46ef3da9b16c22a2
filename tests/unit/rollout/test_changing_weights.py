"""Weights that change while the engine of transformers writes an answer."""

from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

from p2prl.errors import EngineError
from p2prl.groups.prompt_assignment import Numbers
from p2prl.models.builtin import WEIGHTS
from p2prl.models.chat.char_tokenizer import PAD_ID
from p2prl.models.inverse_cdf import interval, uniform
from p2prl.models.load import load_module
from p2prl.models.tensors import load_into, write_state, write_tensors
from p2prl.records import Sampling
from p2prl.rollout.decoding.sampling import filtered_logprobs
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import Shortcuts, TransformersEngine
from tests import factories
from tests.unit.rollout.answers import EVEN, FREE, LORA, TOKENIZER, adapters, plain_logprobs

pytestmark = pytest.mark.usefixtures("one_thread")


def random_llama(seed: int) -> torch.nn.Module:
    torch.manual_seed(seed)
    config = LlamaConfig(
        vocab_size=300, hidden_size=32, intermediate_size=64, num_hidden_layers=3, num_attention_heads=4,
        num_key_value_heads=2, pad_token_id=0, bos_token_id=None, eos_token_id=1,
    )  # fmt: skip
    return LlamaForCausalLM(config).eval()


class Changes:
    """A `Between` that loads the next of three versions at the asked steps."""

    def __init__(self, folder: Path, at: dict[int, int]) -> None:
        self.engine = TransformersEngine(ModuleWeights(random_llama(0)), (1, 7), 0)
        self.modules = [random_llama(step) for step in range(3)]
        self._paths = [folder / f"{step}.safetensors" for step in range(3)]
        for module, path in zip(self.modules, self._paths, strict=True):
            write_state(module, path)
            load_into(module, path)  # bf16 values, as the engine has them
        self._at, self._calls = at, 0
        self.load(0)

    def load(self, step: int) -> None:
        self.engine.load(self._paths[step], factories.version(step))

    def __call__(self, may_load: bool) -> None:
        self._calls += may_load
        if may_load and self._calls in self._at:
            self.load(self._at[self._calls])


PROMPTS = [list(range(5, 5 + length)) for length in (3, 9, 4)]


@pytest.mark.slow
@pytest.mark.parametrize("prompts", [PROMPTS, PROMPTS[:1]], ids=["padded", "even"])
@pytest.mark.parametrize("fill", [1, 8192], ids=["in pieces", "at once"])
@pytest.mark.parametrize("slots", [True, False])
def test_each_token_is_drawn_from_the_version_it_is_stamped_with(tmp_path: Path, prompts, fill: int, slots) -> None:
    changes = Changes(tmp_path, {3: 1, 9: 2, 14: 0, 15: 1})
    changes.engine._shortcuts = Shortcuts(slots=slots)
    changes.engine._fill_positions = fill
    sampling = Sampling(0.8, 0.95, 200, 20)
    completions, versions = changes.engine.generate(prompts, 5, sampling, 1, changes)
    assert versions == (factories.version(0), factories.version(1), factories.version(2))
    longest = 0
    for prompt, group in zip(prompts, completions, strict=True):
        assert len(group) == 5  # none was lost
        for answer in group:
            expected = [plain_logprobs(module, prompt, answer, sampling) for module in changes.modules]
            drawn, first = np.frombuffer(answer.logprobs, "<f4"), 0
            assert sum(part.num_tokens for part in answer.segments) == len(answer.token_ids)
            for part in answer.segments:
                own = slice(first, first + part.num_tokens)
                np.testing.assert_allclose(drawn[own], expected[part.version][own], atol=1e-4, rtol=0)
                first += part.num_tokens
            longest = max(longest, len(answer.token_ids))
            stamped = [part.version for part in answer.segments for _ in range(part.num_tokens)]
            assert stamped == ([0] * 3 + [1] * 6 + [2] * 5 + [0] + [1] * 5)[: len(stamped)]
    assert longest == 20
    other = plain_logprobs(changes.modules[0], prompts[0], completions[0][0], sampling)
    assert not np.allclose(other, np.frombuffer(completions[0][0].logprobs, "<f4"), atol=1e-2)


def test_adapters_change_in_mid_answer_too(tmp_path: Path) -> None:
    module = load_module("builtin:addition", tmp_path, torch.float32)
    engine = TransformersEngine(ModuleWeights(module, LORA, WEIGHTS), TOKENIZER.stop_ids, PAD_ID)
    engine.load(WEIGHTS, factories.BASE)
    write_tensors(adapters(module), tmp_path / "adapters")

    def change(may_load: bool) -> None:
        if may_load and engine.version == factories.BASE:
            engine.load(tmp_path / "adapters", factories.version(1))

    completions, versions = engine.generate(EVEN, 4, FREE, 0, change)
    assert versions == (factories.BASE, factories.version(1))
    longer = [(p, a) for p, group in zip(EVEN, completions, strict=True) for a in group if len(a.token_ids) > 1]
    assert longer
    for prompt, answer in longer:
        expected = plain_logprobs(module, prompt, answer, FREE)  # the module has the adapted weights now
        np.testing.assert_allclose(np.frombuffer(answer.logprobs, "<f4")[1:], expected[1:], atol=1e-4, rtol=0)


def test_prompts_that_were_not_begun_before_a_change_are_left(tmp_path: Path) -> None:
    changes = Changes(tmp_path, {2: 1})
    changes.engine.batch_tokens = 1  # a prompt at a time, the shortest first
    completions, versions = changes.engine.generate(PROMPTS, 3, Sampling(1.0, 1.0, 0, 12), 1, changes)
    assert [len(group) for group in completions] == [3, 0, 0]
    assert versions == (factories.version(0), factories.version(1))


@pytest.mark.slow
def test_no_change_is_taken_in_beyond_what_a_group_can_name(tmp_path: Path) -> None:
    changes = Changes(tmp_path, {})
    asked: list[bool] = []

    def change(may_load: bool) -> None:
        asked.append(may_load)
        if may_load:
            changes.engine.load(tmp_path / "1.safetensors", factories.version(1 + len(asked)))

    completions, versions = changes.engine.generate(PROMPTS[:1], 40, Sampling(1.0, 1.0, 0, 80), 1, change)
    assert len(versions) == 64 and max(len(answer.token_ids) for answer in completions[0]) == 80
    assert asked == [True] * 63 + [False] * 16


def test_where_memory_runs_out_smaller_batches_follow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    engine = Changes(tmp_path, {}).engine
    new_decoder, sizes = engine._new_decoder, []

    def starved(num_slots, max_length):
        sizes.append(num_slots)
        if num_slots > 2:
            raise RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 9 bytes")
        return new_decoder(num_slots, max_length)

    monkeypatch.setattr(engine, "_new_decoder", starved)
    before = engine.batch_tokens
    completions, _ = engine.generate(PROMPTS, 2, FREE, 1)
    for prompt, group in zip(PROMPTS, completions, strict=True):
        assert len(group) == 2
        for answer in group:
            expected = plain_logprobs(engine._module, prompt, answer, FREE)
            np.testing.assert_allclose(np.frombuffer(answer.logprobs, "<f4"), expected, atol=1e-4, rtol=0)
    assert engine.batch_tokens < before
    assert (sizes[0], sizes[-1]) == (6, 2)
    with pytest.raises(EngineError, match="1 x 2 completions failed"):
        engine.generate([[99999]], 2, FREE, 1)


def test_dictated_answers_follow_from_their_numbers_alone_over_changes_of_weights(tmp_path: Path) -> None:
    sampling, keys = Sampling(0.8, 1.0, 0, 20), [bytes([row]) * 32 for row in range(3)]
    changes = Changes(tmp_path, {6: 1})
    completions, _ = changes.engine.generate(PROMPTS, 4, sampling, 1, changes, [Numbers(key) for key in keys])
    alone = Changes(tmp_path, {6: 1})
    again, _ = alone.engine.generate(PROMPTS[1:2], 1, sampling, 2, alone, [Numbers(keys[1], answer=2)])
    assert again[0][0].token_ids == completions[1][2].token_ids
    first = len(again[0][0].token_ids) - 3
    alone.load(1)
    turn = [*PROMPTS[1], *again[0][0].token_ids[:first]]
    ends, _ = alone.engine.generate([turn], 1, sampling, 3, numbers=[Numbers(keys[1], 2, first)])
    assert first > 6 and ends[0][0].token_ids[:3] == again[0][0].token_ids[first:]
    for prompt, key, group in zip(PROMPTS, keys, completions, strict=True):
        for place, answer in enumerate(group):
            ids, numbers = torch.tensor(answer.token_ids), uniform(Numbers(key, place).take(20))
            for part, own in ((0, slice(0, 6)), (1, slice(6, 20))):
                with torch.no_grad():
                    whole = changes.modules[part](input_ids=torch.tensor([[*prompt, *ids.tolist()]]), use_cache=False)
                logprobs = filtered_logprobs(whole.logits[0, len(prompt) - 1 : -1], sampling)
                low, high = interval(logprobs[own], ids[own])
                given = numbers[: len(ids)][own]
                assert (low - 1e-3 < given).all() and (given < high + 1e-3).all()
